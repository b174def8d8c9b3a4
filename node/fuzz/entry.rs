//! Fuzz entry points for the input that `node` parses: from administrators, and from other nodes outside Raft. Checks
//! that nothing panics and that accepted input round-trips.
//!
//! Organized like `raft/fuzz/entry.rs`.
#![allow(missing_docs, clippy::missing_panics_doc, reason = "fuzz targets report failures by panicking")]

use std::path::Path;

use crypto::Secret;
use crypto::rng::{OsRng, Rng as _};
use futures_util::FutureExt as _;
use ipsec::esp::replay::Window;
use ipsec::radius::StatusType;
use ipsec::types::{EspSeq, Millis};
use node_config::url::{HttpUrl, LdapUrl};
use node_config::{Diagnostic, GatewaySource, NodeConfig, Report, examine, ipsec_conf, swanctl};
use node_control::Call;
use node_datapath::relay::frame::{self, Header};
use prost::Message;

use crate::cluster::stats;
use crate::failover::probe::Probe;
use crate::failover::replay_checkpoint;
use crate::failover::replay_checkpoint::wire::Format;
use crate::proto::FenceRequest;
use crate::revocation::ldap;
use crate::segment::accounting::AccountingUpdate;
use crate::segment::half_open_sync;
use crate::segment::migration::wire::{Kind, MigrateRequest, Part, Segments};

/// A target's name and its function.
pub type EntryPoint = (&'static str, fn(&[u8]));

/// Every entry point with the name of its target and corpus.
pub const ALL: [EntryPoint; 12] = [
    ("node_toml", node_toml),
    ("gateway_toml", gateway_toml),
    ("swanctl_conf", swanctl_conf),
    ("ipsec_conf", ipsec_conf),
    ("list_address", list_address),
    ("ldap", ldap),
    ("control", control),
    ("api", api),
    ("mesh", mesh),
    ("bundle", crate::cluster::mesh::bundle::fuzz::run),
    ("rpc_request", rpc_request),
    ("marks", marks),
];

/// Parses `node.toml` and renders its diagnostics.
pub fn node_toml(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let (config, report) = NodeConfig::parse("node.toml", text, Path::new("/etc/pontoon"));
    assert_eq!(config.is_none(), report.has_errors(), "{}", report.render(false));
    render(&report);
}

/// Compiles `gateway.toml`, then redacts and diffs it.
pub fn gateway_toml(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let source = GatewaySource { toml: text.into(), ..GatewaySource::default() };
    let (gateway, diagnostics) = examine(&source, 7);
    assert_eq!(gateway.is_none(), diagnostics.iter().any(Diagnostic::is_error));
    render(&Report::new("gateway.toml", text, diagnostics));
    let key = Secret::from([7; 32]);
    let shown = GatewaySource { toml: source.redacted(&key), ..GatewaySource::default() };
    assert!(source.diff(&source, &key).is_empty());
    let _ = (source.diff(&shown, &key), source.files_shown(&key));
}

/// Parses `swanctl.conf`, skipping input with paths that could name other files on this machine.
pub fn swanctl_conf(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let is_of_network = |(at, _): (usize, &str)| text[..at].ends_with(|c: char| c.is_ascii_digit());
    if text.match_indices('/').all(is_of_network) {
        let _ = swanctl::is_swanctl(text);
        let loaded = swanctl::load(
            Path::new("/nonexistent/swanctl.conf"),
            text.into(),
            ipsec::policy::Dialect::LATEST,
            &[],
        );
        assert_eq!(loaded.gateway.is_none(), loaded.report.has_errors());
        render(&loaded.report);
    }
}

/// Parses `ipsec.conf` and, after a zero byte, `ipsec.secrets`. Skips input that could name files outside their directory.
pub fn ipsec_conf(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    if !text.match_indices('/').all(|(at, _)| text[..at].ends_with(|c: char| c.is_ascii_alphanumeric())) {
        return;
    }
    let (conf, secrets) = text.split_once('\0').unwrap_or((&text, ""));
    let dir = std::env::temp_dir().join(format!("pontoon-fuzz-{:x}", OsRng.u64()));
    let path = dir.join("ipsec.conf");
    std::fs::create_dir(&dir).expect("a temporary directory");
    for (name, content) in [("ipsec.conf", conf), ("ipsec.secrets", secrets)] {
        std::fs::write(dir.join(name), content).expect("a temporary file");
    }
    let _ = (ipsec_conf::is_ipsec_conf(&path, conf), ipsec_conf::refuse_secrets(&path, secrets));
    let own = [std::net::IpAddr::from([192, 0, 2, 1])];
    let loaded = ipsec_conf::load(&path, conf, ipsec::policy::Dialect::LATEST, own.into(), &own);
    std::fs::remove_dir_all(&dir).expect("the directory exists");
    assert_eq!(loaded.gateway.is_none(), loaded.report.has_errors());
    render(&loaded.report);
}

/// Parses the input as an LDAP URL, and as a server's response.
pub fn ldap(data: &[u8]) {
    let _ = std::str::from_utf8(data).map(LdapUrl::parse);
    if let Ok(message) = ldap::read_message(data, 1 << 16).now_or_never().expect("a slice never blocks") {
        assert!(ldap::first_value(&message).unwrap_or_default().len() < data.len());
    }
}

/// Parses a CRL URL. The server's response is parsed by `hyper`.
pub fn list_address(data: &[u8]) {
    let _ = std::str::from_utf8(data).map(HttpUrl::parse);
}

fn render(report: &Report) {
    for diagnostic in &report.diagnostics {
        let (line, column) = report.position(diagnostic);
        assert!(line > 0 && column > 0);
    }
    // Drawing one takes longer than parsing the input, which may have dozens.
    let mut last = report.clone();
    last.diagnostics.drain(..report.diagnostics.len().saturating_sub(1));
    let _ = (last.render(false), report.summary());
}

/// Parses a control call from the CLI, or one forwarded by another node.
pub fn control(data: &[u8]) {
    if let Ok(call) = serde_json::from_slice::<Call>(data) {
        let octets = serde_json::to_vec(&call).expect("a parsed call serializes");
        serde_json::from_slice::<Call>(&octets).expect("a serialized call parses");
    }
}

/// Parses an API request: its path after `/v1/`, a space, and its body. The role is checked by the path, so no body may
/// select another call.
pub fn api(data: &[u8]) {
    let (path, body) = data.split_at(data.iter().position(|byte| *byte == b' ').unwrap_or(data.len()));
    let path = String::from_utf8_lossy(path);
    if let Ok(call) = node_control::https::decode(&path, body) {
        assert_eq!(call.row().path(), path);
        let _ = call.audited();
    }
}

/// Parses an opened datagram from another node. The first byte selects its kind.
pub fn mesh(data: &[u8]) {
    let Some((&kind, text)) = data.split_first() else { return };
    match kind % 3 {
        0 => {
            if let Some(probe) = Probe::decode(text) {
                assert_eq!(Probe::decode(&probe.encode()), Some(probe));
            }
        }
        1 => {
            for format in Format::ALL {
                let marks: Vec<_> = format.decode(text).collect();
                assert_eq!(format.encode(&marks), text[..text.len() - text.len() % format.checkpoint_len()]);
            }
        }
        _ => {
            let Some(header) = Header::parse(text) else { return };
            let mut octets = vec![0; header.emitted_len()];
            header.emit(&mut octets);
            assert_eq!(Header::parse(&octets), Some(header));
            let _ = frame::parse_path_mtu(&text[header.emitted_len()..]);
        }
    }
}

/// Parses an RPC request from another node. The first byte selects the method.
pub fn rpc_request(data: &[u8]) {
    let Some((&method, request)) = data.split_first() else { return };
    match method % 5 {
        0 => drop(FenceRequest::decode(request)),
        1 => drop(half_open_sync::HalfOpen::decode(request)),
        2 => drop(stats::StatsRequest::decode(request)),
        4 => accounts(request),
        _ => match MigrateRequest::decode(request).ok().and_then(|request| request.kind) {
            Some(Kind::Give(give)) => drop(give.segments.as_ref().and_then(Segments::read)),
            Some(Kind::Open(segments) | Kind::Abandon(segments)) => drop(segments.read()),
            Some(Kind::Take(take)) => take.parts.into_iter().for_each(migrated_part),
            None => {}
        },
    }
}

/// Decodes a session's accounting state and, if it is valid, builds its Stop request.
fn accounts(encoded: &[u8]) {
    for account in AccountingUpdate::decode(encoded).unwrap_or_default().accounts {
        let record = account.to_accounting(StatusType::Stop(None), None, Millis(u64::MAX));
        drop(record.map(|record| record.request(1, 0, &Secret::from([7; 8]))));
    }
}

/// Exercises the anti-replay windows of a migrated segment, which are used as the previous owner sent them.
fn migrated_part(part: Part) {
    let Some((_, _, migrated)) = part.read() else { return };
    for carried in migrated.children.values() {
        for esn in [false, true] {
            let Some(mut window) = Window::import(&carried.window, esn) else { continue };
            for low in [0, 1, carried.window.edge.0 as u32, u32::MAX] {
                let number = window.infer(low);
                if window.check(number).is_ok() {
                    window.update(number);
                    assert!(window.check(number).is_err(), "{number:?} twice in {:?}", carried.window);
                }
            }
            window.raise(EspSeq(u64::MAX));
        }
    }
}

/// Parses the replay checkpoint file, which has no checksum.
pub fn marks(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    replay_checkpoint::file::parse(text);
}

#[cfg(test)]
#[path = "../../ipsec/fuzz/replay.rs"]
mod replay;

#[cfg(test)]
#[path = "samples.rs"]
mod samples;

#[cfg(test)]
#[test]
fn stored_corpus_passes() {
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz");
    if std::env::var_os("PONTOON_WRITE_CORPUS").is_some() {
        samples::write(&fuzz);
    }
    replay::all(&fuzz, &ALL);
}
