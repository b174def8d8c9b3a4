//! The gateway as a client sees it: the address to connect to, its identity, and the CA to trust.

use std::net::IpAddr;

use crypto::certificate::{Certificate, Credential};
use crypto::signature::KeyType;
use ipsec::policy::{Connection, IdKind, Identity};
use node_api::error::UserError;
use node_api::profile::ClientKind;

use super::{Request, Sources};

/// The longest host name (RFC 1035, 2.3.4).
const HOST_LEN_MAX: usize = 253;

#[derive(Debug)]
pub(super) struct Server {
    /// An IP address or a host name.
    pub address: String,
    pub id: Identity,
    /// `None` if it authenticates with a pre-shared key.
    pub certificate: Option<Certificate>,
    /// The self-signed certificate at the end of its chain, if that is known.
    pub root: Option<Certificate>,
    /// It may authenticate by EAP-TLS alone.
    pub eap_only: bool,
    /// Each node has its own address, so the client may have to detect a failure and reconnect.
    pub has_own_addresses: bool,
}

impl Server {
    pub fn new(
        request: &Request,
        sources: Sources<'_>,
        connection: &Connection,
        warnings: &mut Vec<String>,
    ) -> Result<Server, UserError> {
        let (client, credential) = (request.client, connection.credential());
        let has_own_addresses = sources.has_own_addresses;
        let service = if has_own_addresses { &[] } else { connection.service_addresses(sources.gateway) };
        let address = address(request, service, connection)?;
        if has_own_addresses && address.parse::<IpAddr>().is_ok() {
            warnings
                .push(format!("{address} reaches only one node; give --server a DNS name that lists all"));
        }
        warnings.extend(has_own_addresses.then(|| outage(client)));
        let is_any = connection.local_id == Identity::ANY;
        let id = if is_any { Identity::parse(&address) } else { connection.local_id.clone() };
        if client == ClientKind::Apple && matches!(id.kind, IdKind::Dn | IdKind::KeyId) {
            return Err(UserError::usage(format!("Apple's client cannot ask for the identity {id}"))
                .hint(format!("set local.id of connection {} to a host name", connection.name)));
        }
        let root = match credential {
            Some(credential) => {
                check_key(client, credential.key.kind(), warnings)?;
                root(request, sources, credential, warnings)?
            }
            None if request.ca.is_empty() => None,
            None => return Err(UserError::usage("--ca: the gateway has no certificate in this connection")),
        };
        let certificate = credential.map(|credential| credential.certificate().clone());
        Ok(Server {
            address,
            id,
            certificate,
            root,
            has_own_addresses,
            eap_only: connection.allows_eap_only(),
        })
    }
}

/// Returns `--server`, or else a public service address, the gateway's host name, or any service address. A private
/// address suggests a NAT in front of the gateway. Windows can use only what the certificate names.
fn address(request: &Request, service: &[IpAddr], connection: &Connection) -> Result<String, UserError> {
    let names = connection.credential().map(|it| Identity::all_of(it.certificate())).unwrap_or_default();
    let is_usable = |address: &String| {
        request.client != ClientKind::Windows
            || names.iter().any(|it| it.to_string().eq_ignore_ascii_case(address))
    };
    let unnamed = |what: String| {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        UserError::usage(what)
            .why(format!("Windows checks the certificate against the address; it names {}", names.join(", ")))
    };
    if let Some(server) = &request.server {
        return match server.parse::<IpAddr>().is_ok() || is_host_name(server) {
            false => {
                Err(UserError::usage(format!("--server {server:?} is not a host name or an IP address")))
            }
            true if is_usable(server) => Ok(server.clone()),
            true => Err(unnamed(format!("the gateway's certificate does not name {server}"))),
        };
    }
    let mut service = service.to_vec();
    service.sort_by_key(IpAddr::is_ipv6);
    let (private, public): (Vec<IpAddr>, Vec<IpAddr>) = service.into_iter().partition(|ip| is_private(*ip));
    let own = std::iter::once(&connection.local_id).chain(&names);
    let own = own
        .filter(|id| matches!(id.kind, IdKind::Fqdn | IdKind::Ipv4 | IdKind::Ipv6))
        .map(ToString::to_string);
    let own = own.filter(|name| name.parse::<IpAddr>().is_ok() || (name.contains('.') && is_host_name(name)));
    let mut all =
        public.iter().map(ToString::to_string).chain(own).chain(private.iter().map(ToString::to_string));
    all.find(is_usable).ok_or_else(|| {
        let what = "cannot tell at which address clients reach the gateway".to_owned();
        let error =
            if request.client == ClientKind::Windows { unnamed(what) } else { UserError::usage(what) };
        error.hint("--server HOST")
    })
}

/// Says how long a client stays without traffic after its node has failed, if each node has its own address.
fn outage(client: ClientKind) -> String {
    let notices = match client {
        ClientKind::Swanctl => {
            "after about 11 s with the settings in the profile's comment, or else after 3 minutes"
        }
        ClientKind::Apple => "after up to a minute",
        ClientKind::Android => {
            "only at its next rekey, after up to two hours, or when the device changes its network"
        }
        ClientKind::Windows => "after an unknown time",
    };
    format!(
        "with steering = \"own\", {} notices the failure of its node {notices}; see docs/deploy/own-addresses.md",
        client.product()
    )
}

fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
    };
    text.len() <= HOST_LEN_MAX && text.split('.').all(is_label)
}

/// RFC 1918, RFC 6598 and RFC 4193.
fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..=127, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

fn check_key(client: ClientKind, key: KeyType, warnings: &mut Vec<String>) -> Result<(), UserError> {
    let product = client.product();
    match (client, key) {
        (ClientKind::Swanctl | ClientKind::Android, _) | (_, KeyType::Rsa) => {}
        (_, KeyType::Ed25519) => {
            return Err(UserError::usage(format!("{product} does not support the gateway's Ed25519 key"))
                .hint("give the gateway a certificate with an RSA key"));
        }
        _ => warnings
            .push(format!("{product} may reject the gateway's ECDSA key; an RSA key works everywhere")),
    }
    Ok(())
}

/// Finds the root in `--ca`, or else in any file of the configuration. `Credential` has dropped it from the chain.
///
/// Only strongSwan on Linux gets a public root. The other clients have their own, and so also follow a change of the root.
fn root(
    request: &Request,
    sources: Sources<'_>,
    credential: &Credential,
    warnings: &mut Vec<String>,
) -> Result<Option<Certificate>, UserError> {
    // strongSwan follows only the first certificate of each issuer.
    let sent = Vec::from_iter(credential.chain_at(node_config::crl_cache::local_time_s()));
    let issuer_of = |it: &&Certificate| sent.iter().skip(1).copied().find(|ca| it.is_issued_by(ca));
    let path = Vec::from_iter(std::iter::successors(sent.first().copied(), issuer_of).take(sent.len()));
    let top = path.last().copied().unwrap_or(credential.certificate());
    let issuer = Identity { kind: IdKind::Dn, data: top.issuer.clone() };
    // A chain may continue past a root, with a cross-certificate from an older one.
    let is_root_of = |chain: &[&Certificate], ca: &Certificate| {
        ca.is_self_issued() && chain.iter().any(|it| it.is_issued_by(ca))
    };
    let is_root = |ca: &Certificate| is_root_of(&path, ca);
    if !request.ca.is_empty() {
        let found = request.ca.iter().find(|ca| is_root_of(&sent, ca)).cloned();
        return found.map(Some).ok_or_else(|| {
            UserError::usage("--ca has no root CA that issued the gateway's certificate chain")
                .why(format!("the chain in local.cert ends with a certificate from {issuer}"))
        });
    }
    let known =
        sources.files.values().filter_map(|file| Certificate::from_pem(file.as_bytes()).ok()).flatten();
    if let Some(found) = known.filter(is_root).max_by_key(|ca| ca.valid.1) {
        return Ok(Some(found));
    }
    let public = sources
        .system_cas
        .iter()
        .filter(|ca| is_root(ca))
        .max_by_key(|ca| (top.is_issued_by(ca), ca.valid.1));
    match (request.client, public) {
        (ClientKind::Swanctl, Some(public)) => Ok(Some(public.clone())),
        (_, Some(_)) => Ok(None),
        (client, None) => {
            let effect = match client {
                ClientKind::Swanctl => {
                    "the profile trusts only the gateway's current certificate, until its renewal"
                }
                _ => "the device must trust it already",
            };
            warnings.push(format!(
                "the configuration has no root CA {issuer}, so {effect}; include it with --ca FILE"
            ));
            Ok(None)
        }
    }
}
