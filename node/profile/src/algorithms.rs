//! Chooses the gateway's best proposals that a client supports. Each writer knows what its client supports.

use crypto::cipher::Protection;
use crypto::kex::Group;
use crypto::prf::Prf;
use ipsec::policy::{Child, Connection, EspProposal, IkeProposal};
use ipsec::record::EspSuite;
use node_api::error::UserError;
use node_api::profile::ClientKind;
use node_config::{suite_names, suites};

use super::{Request, android, apple, windows};

/// Proposals that all four clients support.
const COMMON_IKE: &str = "aes256gcm16-prfsha384-ecp384";
const COMMON_ESP: &str = "aes256gcm16";

/// Legacy algorithms come last. So do post-quantum ones, because only recent clients support them.
pub(super) fn ike(client: ClientKind, connection: &Connection) -> Result<IkeProposal, UserError> {
    let is_classic = |it: &IkeProposal| it.additional.is_none() && !is_post_quantum(it.group);
    let supported = connection.ike.iter().filter(|it| match client {
        ClientKind::Swanctl => true,
        ClientKind::Android => is_classic(it) && android::supports(it.protection, Some(it.prf)),
        ClientKind::Apple => has_one_hash(it) && apple::ike(it).is_some(),
        ClientKind::Windows => is_classic(it) && has_one_hash(it) && windows::ike(it).is_some(),
    });
    let best = supported.min_by_key(|it| (it.is_legacy(), !is_classic(it)));
    best.copied()
        .ok_or_else(|| unsupported(client, "ike", &format!("connections.{}", connection.name), COMMON_IKE))
}

/// Returns `ike` with the gateway's best additional key exchanges, if the profile can make them optional. That for swanctl
/// has them only on request, because strongSwan 5 cannot load it then.
pub(super) fn with_post_quantum(
    &Request { client, post_quantum, .. }: &Request,
    connection: &Connection,
    ike: &IkeProposal,
) -> Option<IkeProposal> {
    let extends = |it: &&IkeProposal| {
        !it.additional.is_none()
            && IkeProposal::new(it.protection, it.prf, it.group) == *ike
            && match client {
                ClientKind::Apple => apple::ike(it).is_some(),
                ClientKind::Swanctl => post_quantum,
                ClientKind::Android | ClientKind::Windows => false,
            }
    };
    connection.ike.iter().find(extends).copied()
}

/// Where the gateway leaves the group for rekeys to the peer, that of `ike` gives perfect forward secrecy.
pub(super) fn esp(
    client: ClientKind,
    connection: &Connection,
    child: &Child,
    ike: &IkeProposal,
) -> Result<EspProposal, UserError> {
    // The gateway accepts these two groups only where a proposal names them.
    let open_group = Some(ike.group).filter(|group| !matches!(group, Group::Modp1024 | Group::Ecp521));
    let is_classic = |it: &EspProposal| it.additional.is_none() && !it.group.is_some_and(is_post_quantum);
    let proposals = child.esp.iter().map(|it| EspProposal { group: it.group.or(open_group), ..*it });
    let supported = proposals.filter(|it| match client {
        ClientKind::Swanctl => true,
        ClientKind::Apple => it.esn != Some(true) && apple::esp(it).is_some(),
        _ if !is_classic(it) || it.esn == Some(true) => false,
        ClientKind::Android => android::supports(it.protection, None),
        ClientKind::Windows => windows::esp(it).is_some(),
    });
    let best = supported.min_by_key(|it| (it.is_legacy(), !is_classic(it), it.esn == Some(true)));
    let table = format!("connections.{}.children.{}", connection.name, child.name);
    best.ok_or_else(|| unsupported(client, "esp", &table, COMMON_ESP))
}

pub(super) fn ike_text(proposal: &IkeProposal) -> String {
    suite_names::ike(&(*proposal).into())
}

pub(super) fn esp_text(proposal: &EspProposal) -> String {
    let EspProposal { protection, group, additional, esn } = *proposal;
    suite_names::esp(&EspSuite { protection, group, additional, esn: esn == Some(true) })
}

/// Returns the PRF with the hash of the integrity algorithm, or `None` for an AEAD.
pub(super) fn hash_of(protection: Protection) -> Option<Prf> {
    protection.integ().map(suites::prf_of)
}

/// Apple and Windows have one setting for both the integrity algorithm and the PRF.
fn has_one_hash(proposal: &IkeProposal) -> bool {
    hash_of(proposal.protection).is_none_or(|hash| hash == proposal.prf)
}

fn is_post_quantum(group: Group) -> bool {
    matches!(group, Group::MlKem512 | Group::MlKem768 | Group::MlKem1024)
}

fn unsupported(client: ClientKind, key: &str, table: &str, common: &str) -> UserError {
    UserError::usage(format!("{} supports none of the {key} proposals of [{table}]", client.product()))
        .hint(format!("add \"{common}\" to its {key}, and run pontoon config apply"))
}
