//! `pontoon pki`: creates a CA, and issues, renews, lists and revokes certificates.

pub(super) mod comparison;
pub(super) mod handover;
mod missed;
pub(super) mod outputs;
mod store;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use crypto::certificate::name_text;
use crypto::rng::{OsRng, Rng as _};
use node_api::error::{Exit, UserError};
use node_api::output::Rows;
use node_api::{CertificateKind, CertificateRecord, CertificateRequest, Unanswered, rows, variant_name};
use node_io::clock::{Clock as _, SystemClock};
use node_pki::directory::{CERTIFICATE, CRL, Directory, KEY};
use node_pki::{CA_DAYS, DAYS, check_request, record};
use outputs::Outputs;
use raft_state::IssuedCertificate;
use serde::Serialize;
use store::{DEFAULT_DIR, Purpose, Source, Store};

use super::Context;

#[derive(Debug, Args)]
pub struct PkiArgs {
    /// The directory of the CA [default: the cluster's authority that has a key, or else ./pki]
    #[arg(long, global = true, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    #[command(subcommand)]
    pub command: PkiCommand,
}

#[derive(Debug, Subcommand)]
pub enum PkiCommand {
    /// Create a CA in a directory; needs no daemon
    Init {
        /// The name that devices show for the CA [default: "pontoon CA" and a random suffix]
        #[arg(long)]
        name: Option<String>,
        /// The lifetime of the CA
        #[arg(long, default_value_t = CA_DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
    /// Issue a certificate for a user or a gateway
    Issue {
        /// The identity, such as alice@example.org; for a gateway, the name or address to which clients connect
        name: String,
        /// Issue a gateway's certificate instead of a user's
        #[arg(long)]
        gateway: bool,
        /// A further name or address; repeat for more
        #[arg(long, value_name = "NAME")]
        san: Vec<String>,
        #[command(flatten)]
        options: IssueOptions,
    },
    /// Issue a new key and certificate with the same names, and replace the files; the old certificate stays valid
    Renew {
        /// The name, as listed by `pki list`
        name: String,
        #[command(flatten)]
        options: IssueOptions,
    },
    /// Revoke the certificates of a name, and close their tunnels
    Revoke {
        /// The name, as listed by `pki list`
        name: String,
        /// Revoke only the certificate with this serial number
        #[arg(long, value_name = "HEX")]
        serial: Option<String>,
        /// Keep only the newest certificate that is not revoked, even if other devices use the others
        #[arg(long, conflicts_with = "serial")]
        superseded: bool,
    },
    /// List the issued certificates, oldest first
    List {
        /// List only the certificates of this name
        name: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct IssueOptions {
    /// The lifetime; at most 824 for a gateway, and 3650 for a user
    #[arg(long, default_value_t = DAYS)]
    pub days: u32,
    /// The directory for the new files [default: that of the CA, or else the working directory]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// A file whose first line protects a user's PKCS #12 file [default: a random passphrase, written to NAME.pass]
    #[arg(long, value_name = "F")]
    pub passphrase_file: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Created {
    subject: String,
    certificate: String,
    key: String,
    crl: String,
    expires_at: String,
}

#[derive(Debug, Serialize)]
struct Written {
    #[serde(flatten)]
    source: Source,
    #[serde(flatten)]
    certificate: CertificateRecord,
    files: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Listed {
    #[serde(flatten)]
    source: Source,
    certificates: Vec<Entry>,
    /// The nodes that have not confirmed a revocation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unanswered: Vec<Unanswered>,
}

#[derive(Debug, Serialize)]
struct Entry {
    #[serde(flatten)]
    record: CertificateRecord,
    state: &'static str,
    /// The identity with which a certificate without a record has logged in.
    #[serde(skip_serializing_if = "Option::is_none")]
    peer_id: Option<String>,
}

pub fn execute(PkiArgs { dir, command }: PkiArgs, context: &Context) -> Result<Exit, UserError> {
    let dir = dir.as_deref();
    match command {
        PkiCommand::Init { name, days } => init(dir.unwrap_or(Path::new(DEFAULT_DIR)), name, days, context),
        PkiCommand::Issue { name, gateway, san, options } => {
            let kind = if gateway { CertificateKind::Gateway } else { CertificateKind::User };
            let request = CertificateRequest { name, kind, alternative_names: san, days: options.days };
            check_request(&request)?;
            issue(
                Store::open(dir, Some(&request.name), Purpose::Issue, context)?,
                &request,
                &options,
                false,
                context,
            )
        }
        PkiCommand::Renew { name, options } => {
            let store = Store::open(dir, Some(&name), Purpose::Issue, context)?;
            let newest = store.named(&name)?.iter().rfind(|it| it.revoked_at.is_none()).ok_or_else(|| {
                UserError::failed(format!("every certificate of {name} is revoked"))
                    .hint(format!("pontoon pki issue {name}   (admits the name again)"))
            })?;
            store.check_renewal(newest)?;
            let request = CertificateRequest { days: options.days, ..record::renewal(newest) };
            issue(store, &request, &options, true, context)
        }
        PkiCommand::Revoke { name, serial, superseded } => revoke(
            Store::open(dir, Some(&name), Purpose::Revoke, context)?,
            &name,
            serial,
            superseded,
            context,
        ),
        PkiCommand::List { name } => {
            let mut store = Store::open(dir, name.as_deref(), Purpose::List, context)?;
            store.include_presented(name.as_deref());
            let records = name.as_ref().map_or(Ok(store.records.as_slice()), |name| store.named(name))?;
            context.finish(&listed(&store, records), list_text, rows)
        }
    }
}

pub(super) fn now_s() -> u64 {
    SystemClock.utc().0 / 1_000
}

/// Returns a name that tells this CA from others in a device's trust store.
pub(super) fn default_ca_name() -> String {
    format!("pontoon CA {:08x}", OsRng.u32())
}

fn init(dir: &Path, name: Option<String>, days: u32, context: &Context) -> Result<Exit, UserError> {
    let directory = Directory::create(dir, &name.unwrap_or_else(default_ca_name), days, now_s())?;
    let (ca, path) = (directory.authority.certificate(), |file: &str| dir.join(file).display().to_string());
    let created = Created {
        subject: name_text(&ca.subject).unwrap_or_default(),
        certificate: path(CERTIFICATE),
        key: path(KEY),
        crl: path(CRL),
        expires_at: record::format_time(ca.valid.1),
    };
    let flag =
        if dir == Path::new(DEFAULT_DIR) { String::new() } else { format!(" --dir {}", dir.display()) };
    let text = |Created { subject, certificate, key, expires_at, .. }: &Created| {
        format!(
            "created the CA {subject}, valid until {expires_at}\n\
             To issue and revoke on any node, add this to gateway.toml and apply it:\n\
             \x20 [authorities.vpn]\n  file = {certificate:?}\n  key  = {key:?}\n\
             next:  pontoon pki issue vpn.example.org --gateway{flag}\n\
             \x20      pontoon pki issue alice@example.org{flag}\n\
             undo:  remove the files in {}\n",
            dir.display()
        )
    };
    context.finish(&created, text, |it| rows!(it => subject, certificate, key, crl, expires_at))
}

fn issue(
    mut store: Store,
    request: &CertificateRequest,
    options: &IssueOptions,
    is_renewal: bool,
    context: &Context,
) -> Result<Exit, UserError> {
    let out = options.out.clone().unwrap_or_else(|| store.out_dir());
    let outputs = Outputs::prepare(&out, request, options.passphrase_file.as_deref(), is_renewal)?;
    let issued = store.issue(request, context)?;
    let certificate = record::to_json(&issued.record);
    let undo = format!("pontoon pki revoke {} --serial {}", certificate.name, certificate.serial);
    let files =
        outputs.write(&issued.contents).map_err(|error| error.hint(format!("{undo}   (it was issued)")))?;
    let text = |Written { source, certificate, files }: &Written| {
        let CertificateRecord { name, kind, serial, expires_at, .. } = certificate;
        let next = match (kind, is_renewal) {
            (CertificateKind::Gateway, true) => {
                format!("pontoon config certificate --cert {name}.pem --key {name}.key, in that directory")
            }
            (CertificateKind::Gateway, false) => {
                "set local.cert and local.key in gateway.toml, and apply it".to_owned()
            }
            (CertificateKind::User, true) => {
                // The name's other certificates may be those of other devices.
                format!(
                    "install it, then find the old one with  pontoon pki list {name}\n       \
                     and revoke that with  pontoon pki revoke {name} --serial HEX"
                )
            }
            (CertificateKind::User, false) => {
                format!("import {name}.p12 on the device (for a gateway's certificate, use --gateway)")
            }
        };
        format!(
            "issued a {} certificate for {name} from {source}\nserial {serial}, valid until {expires_at}\n\
             wrote {}\nnext:  {next}\nundo:  {undo}\n",
            variant_name(kind),
            files.join(", ")
        )
    };
    let written = Written { source: store.source(), certificate, files };
    context.finish(&written, text, |_| rows(&listed(&store, std::slice::from_ref(&issued.record))))
}

fn revoke(
    mut store: Store,
    name: &str,
    serial: Option<String>,
    superseded: bool,
    context: &Context,
) -> Result<Exit, UserError> {
    if !superseded {
        store.include_presented(Some(name));
    }
    let mut chosen = store.named(name)?.to_vec();
    if let Some(serial) = serial {
        chosen.retain(|it| hex::encode(&it.serial).eq_ignore_ascii_case(&serial.replace(':', "")));
        if chosen.is_empty() {
            return Err(UserError::not_found(format!(
                "{name} has no certificate with the serial number {serial:?}"
            ))
            .hint(format!("pontoon pki list {name}")));
        }
    }
    let is_chosen = |it: &&(IssuedCertificate, String)| chosen.iter().any(|own| own.serial == it.0.serial);
    let subjects = store.presented.iter().filter(is_chosen).map(|(_, id)| id).filter(|id| id.contains('='));
    if BTreeSet::from_iter(subjects).len() > 1 {
        return Err(UserError::usage(format!("{name} stands for several subjects; nothing was revoked"))
            .hint(format!("pontoon pki list {name}, and then repeat this command with each --serial")));
    }
    // A newer certificate does not supersede that of another device.
    chosen.retain(|it| it.revoked_at.is_none() && (!superseded || it.name.eq_ignore_ascii_case(name)));
    let at = now_s();
    if superseded
        && let Some(newest) = chosen.pop()
        && chosen.iter().any(|it| it.expires_at >= at)
    {
        check_supersedes(&newest, at)?;
    }
    chosen.iter_mut().for_each(|it| it.revoked_at = Some(at));
    let unanswered = store.revoke(&chosen, context)?;
    store.warn_of_presented(&chosen, context);
    let text = |revoked: &Listed| {
        if revoked.certificates.is_empty() {
            return format!("{name} has nothing left to revoke\n");
        }
        let effect = if store.is_in_cluster() {
            "Their tunnels close within seconds."
        } else {
            "next:  pontoon config apply, with ca.crl in the authority's `crl`   (no gateway knows of the revocation yet)"
        };
        let table = rows(revoked).table();
        format!(
            "{table}revoked by {}\n{effect}\nundo:  not possible; issue a new certificate\n",
            revoked.source
        )
    };
    let revoked = Listed { unanswered, ..listed(&store, &chosen) };
    let text = |it: &Listed| text(it) + &crate::user::text::unanswered(&it.unanswered);
    context.finish_change((&revoked, &revoked.unanswered), text, rows)
}

/// Refuses to revoke the other certificates in favour of one that has expired, or that a wrong clock has made the newest.
fn check_supersedes(newest: &IssuedCertificate, now_s: u64) -> Result<(), UserError> {
    let name = &newest.name;
    if newest.expires_at < now_s {
        let what = format!("the newest certificate of {name} has expired; nothing was revoked");
        return Err(
            UserError::failed(what).hint(format!("pontoon pki renew {name}, or revoke with --serial"))
        );
    }
    if !record::is_postdated(newest, now_s) {
        return Ok(());
    }
    Err(UserError::failed(format!(
        "the newest certificate of {name} is dated in the future; nothing was revoked"
    ))
    .why(format!("its date is {}, so a clock is or was wrong", record::format_time(newest.issued_at)))
    .hint(format!(
        "check this host's clock, or revoke that certificate first with --serial {}",
        hex::encode(&newest.serial)
    )))
}

fn list_text(listed: &Listed) -> String {
    let note = |it: &Entry| {
        let (name, peer_id) = (&it.record.name, it.peer_id.as_ref()?);
        Some(format!(
            "note:  the cluster has no record of {name}'s certificate {}; {peer_id:?} has logged in with it\n",
            it.record.serial
        ))
    };
    let notes = String::from_iter(listed.certificates.iter().filter_map(note));
    format!("{}issued by {}\n{notes}", rows(listed).table(), listed.source)
}

fn listed(store: &Store, records: &[IssuedCertificate]) -> Listed {
    let now_s = now_s();
    let entry = |it: &IssuedCertificate| Entry {
        record: record::to_json(it),
        state: match it.revoked_at {
            Some(_) => "revoked",
            None if it.expires_at < now_s => "expired",
            None => "valid",
        },
        peer_id: store
            .presented
            .iter()
            .find(|(other, _)| other.serial == it.serial)
            .map(|(_, id)| id.clone()),
    };
    Listed {
        source: store.source(),
        certificates: records.iter().map(entry).collect(),
        unanswered: Vec::new(),
    }
}

fn rows(listed: &Listed) -> Rows {
    rows!(for it in &listed.certificates =>
        name = it.record.name, kind = it.record.kind, serial = it.record.serial, state,
        expires_at = it.record.expires_at, revoked_at = it.record.revoked_at
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postdated_or_expired_certificate_supersedes_no_other() {
        let newest = IssuedCertificate {
            issuer: [7; 32],
            serial: vec![1],
            name: "alice".into(),
            alternative_names: Vec::new(),
            is_gateway: false,
            issued_at: 9_000,
            expires_at: 10_000,
            revoked_at: None,
        };
        assert!(check_supersedes(&newest, 8_999).is_ok());
        assert!(check_supersedes(&newest, 1_000).is_err());
        assert!(check_supersedes(&newest, 10_001).is_err());
    }
}
