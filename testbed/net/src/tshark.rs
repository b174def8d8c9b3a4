//! Independent verification with tshark (TV-5): it decodes the gateway's IKE and ESP with the client's keys and
//! verifies every ICV.
//!
//! tshark 4.0 supports neither ChaCha20-Poly1305 nor extended sequence numbers. An unsupported suite is an error here,
//! so that a test cannot pass without checking anything.

use std::path::Path;
use std::process::Command;

use testbed_checkers::Report;
use testbed_support::exec;
use testbed_support::outcome::{Context, Result};

use crate::keys::{EspKeys, IkeKeys, Keys};

/// The result of tshark's verification of a capture.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TsharkReport {
    /// Reports on encrypted IKE messages and ESP packets: `checked` counts valid ICVs, and the rest are violations.
    pub ike: Report,
    pub esp: Report,
}

/// Decodes the capture with the keys. Everything encrypted in it must be decodable with them.
pub fn verify(capture: &Path, keys: &Keys) -> Result<TsharkReport> {
    exec::require("tshark")?;
    Ok(TsharkReport { ike: verify_ike(capture, &keys.ike)?, esp: verify_esp(capture, &keys.esp)? })
}

fn verify_ike(capture: &Path, keys: &[IkeKeys]) -> Result<Report> {
    let mut command = tshark(capture);
    for key in keys {
        let (encryption, integrity) = ike_algorithms(&key.suite)?;
        command.arg("-o").arg(format!(
            "uat:ikev2_decryption_table:{},{},{},{},\"{encryption}\",{},{},\"{integrity}\"",
            key.spi_i,
            key.spi_r,
            key.sk_ei,
            key.sk_er,
            quoted_or_bare(&key.sk_ai),
            quoted_or_bare(&key.sk_ar),
        ));
    }
    command.args(["-Y", "isakmp.enc.data", "-T", "fields", "-E", "separator=|"]);
    for field in ["frame.number", "isakmp.enc.decrypted", "_ws.expert.message"] {
        command.args(["-e", field]);
    }
    let mut report = Report::default();
    for line in exec::run(&mut command)?.lines() {
        let mut fields = line.split('|');
        let (frame, decrypted, expert) =
            (fields.next().unwrap_or(""), fields.next().unwrap_or(""), fields.next().unwrap_or(""));
        if decrypted.is_empty() {
            report.violations.push(format!("IKE message in frame {frame} could not be decoded"));
        } else if expert.contains("incorrect") {
            report.violations.push(format!("IKE message in frame {frame}: {expert}"));
        } else {
            report.checked += 1;
        }
    }
    Ok(report)
}

fn verify_esp(capture: &Path, keys: &[EspKeys]) -> Result<Report> {
    let mut command = tshark(capture);
    command.args(["-o", "esp.enable_encryption_decode:TRUE", "-o", "esp.enable_authentication_check:TRUE"]);
    for key in keys {
        let (encryption, integrity) = esp_algorithms(&key.suite)?;
        let integrity_key =
            if key.integrity.is_empty() { String::new() } else { format!("0x{}", key.integrity) };
        command.arg("-o").arg(format!(
            "uat:esp_sa:\"IPv4\",\"*\",\"*\",\"0x{}\",\"{encryption}\",\"0x{}\",\"{integrity}\",\"{integrity_key}\"",
            key.spi, key.encryption,
        ));
    }
    command.args(["-Y", "esp", "-T", "fields", "-E", "separator=|"]);
    for field in ["frame.number", "esp.spi", "esp.icv_good", "esp.protocol"] {
        command.args(["-e", field]);
    }
    let mut report = Report::default();
    for line in exec::run(&mut command)?.lines() {
        let fields: Vec<&str> = line.split('|').collect();
        match fields.as_slice() {
            // Next header 4 and 41: tunnelled IPv4 and IPv6; 59 is a dummy (RFC 4303, 2.6).
            [_, _, "1", "0x04" | "0x29" | "0x3b" | "4" | "41" | "59"] => report.checked += 1,
            [frame, spi, "1", protocol] => {
                report.violations.push(format!("ESP frame {frame} of {spi}: next header {protocol}"));
            }
            [frame, spi, good, _] => {
                report
                    .violations
                    .push(format!("ESP frame {frame} of {spi}: integrity value good = {good:?}"));
            }
            _ => report.violations.push(format!("unexpected tshark output {line:?}")),
        }
    }
    Ok(report)
}

fn tshark(capture: &Path) -> Command {
    let mut command = Command::new("tshark");
    // Disable name resolution and the user's settings. Disable TCP, because a reassembly failure would abort dissection
    // before the ICV is checked.
    command.args(["-n", "-C", "Default", "--disable-protocol", "tcp", "-r"]).arg(capture);
    command
}

fn quoted_or_bare(key: &str) -> &str {
    if key.is_empty() { "\"\"" } else { key }
}

/// Returns tshark's names for the encryption and integrity algorithms of an IKE suite.
fn ike_algorithms(suite: &str) -> Result<(String, &'static str)> {
    Ok(match suite.split_once('-') {
        None => {
            let bits = suite.strip_prefix("aes").and_then(|rest| rest.strip_suffix("gcm16"));
            let bits = bits.context(format!("tshark does not support {suite} in IKE"))?;
            (format!("AES-GCM-{bits} with 16 octet ICV [RFC5282]"), "NONE [RFC4306]")
        }
        Some((cipher, integrity)) => {
            let bits =
                cipher.strip_prefix("aes").context(format!("tshark does not support {suite} in IKE"))?;
            let integrity = match integrity {
                "sha256" => "HMAC_SHA2_256_128 [RFC4868]",
                "sha384" => "HMAC_SHA2_384_192 [RFC4868]",
                "sha512" => "HMAC_SHA2_512_256 [RFC4868]",
                "sha1" => "HMAC_SHA1_96 [RFC2404]",
                other => return Err(format!("tshark does not support {other} in IKE").into()),
            };
            (format!("AES-CBC-{bits} [RFC3602]"), integrity)
        }
    })
}

/// Returns tshark's names for the encryption and integrity algorithms of an ESP suite.
fn esp_algorithms(suite: &str) -> Result<(&'static str, &'static str)> {
    Ok(match suite {
        "aes128gcm16" | "aes256gcm16" => ("AES-GCM with 16 octet ICV [RFC4106]", "NULL"),
        "aes128-sha256" | "aes256-sha256" => ("AES-CBC [RFC3602]", "HMAC-SHA-256-128 [RFC4868]"),
        "aes128-sha384" | "aes256-sha384" => ("AES-CBC [RFC3602]", "HMAC-SHA-384-192 [RFC4868]"),
        "aes128-sha512" | "aes256-sha512" => ("AES-CBC [RFC3602]", "HMAC-SHA-512-256 [RFC4868]"),
        "aes128-sha1" | "aes256-sha1" => ("AES-CBC [RFC3602]", "HMAC-SHA-1-96 [RFC2404]"),
        other => return Err(format!("tshark does not support {other} in ESP").into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_suite_is_refused() {
        assert!(ike_algorithms("chacha20poly1305").is_err());
        assert!(esp_algorithms("chacha20poly1305").is_err());
        assert_eq!(ike_algorithms("aes256gcm16").unwrap().0, "AES-GCM-256 with 16 octet ICV [RFC5282]");
        assert_eq!(ike_algorithms("aes128-sha384").unwrap().0, "AES-CBC-128 [RFC3602]");
    }
}
