//! The fields of each event, as they appear in JSON and in log lines.

use ipsec::ike::{ChildName, IkeName};

use super::Event;

pub type Fields = Vec<(&'static str, serde_json::Value)>;

/// Builds `Fields` that are named after variables. Each is written as `name`, `name.method()` or `name = value`.
macro_rules! fields {
    (@value $name:ident = $value:expr) => { serde_json::json!($value) };
    (@value $value:expr) => { serde_json::json!($value) };
    ($($name:ident $(.$method:ident())? $(= $value:expr)?),+) => {
        vec![$((stringify!($name), fields!(@value $name $(.$method())? $(= $value)?))),+]
    };
}
pub(crate) use fields;

impl Event {
    /// Returns the fields in display order.
    pub fn fields(&self) -> Fields {
        match self {
            Event::Handover { from, to, segments, cause, detect_ms, commit_ms, resume_ms } => {
                fields![from, to, segments, cause.name(), detect_ms, commit_ms, resume_ms]
            }
            Event::Exchanged { segment, from, to, returned, from_percent, to_percent } => {
                fields![segment, from, to, returned, from_percent, to_percent]
            }
            Event::IkeUp { ike, peer_address, suite, initiator, index, inner } => {
                of_ike(ike, fields![peer_address, suite, initiator, index, inner_addresses = inner])
            }
            Event::IkeStartFailed { connection, notify, why, again_ms, details } => {
                details.after(fields![connection, notify, why, again_ms])
            }
            Event::IkeRekeyed { spi_i, spi_r, new_spi_i, new_spi_r, connection, peer_id } => fields![
                spi_i.to_string(),
                spi_r.to_string(),
                new_spi_i.to_string(),
                new_spi_r.to_string(),
                connection,
                peer_id
            ],
            Event::IkeRecovered { ike } => of_ike(ike, Vec::new()),
            Event::RekeyFailed { ike, child, notify, why, details } => {
                let (child, spi_in) = child.as_ref().map(|(name, spi)| (name, spi.to_string())).unzip();
                details.after(of_ike(ike, fields![child, spi_in, notify, why]))
            }
            Event::IkeDown { spi_i, spi_r, connection, peer_id, why, totals } => {
                let own = fields![spi_i.to_string(), spi_r.to_string(), connection, peer_id, why];
                [own, totals.fields()].concat()
            }
            Event::IkeRecoveryFailed { ike, why } => of_ike(ike, fields![why]),
            Event::IkeMoved { spi_i, spi_r, peer_id, old_address, new_address } => {
                fields![spi_i.to_string(), spi_r.to_string(), peer_id, old_address, new_address]
            }
            Event::ChildUp { child: ChildName { name, spi_in, spi_out }, peer_id, suite } => {
                fields![name, spi_in.to_string(), spi_out.to_string(), peer_id, suite]
            }
            Event::ChildRekeyed { name, old_spi_in, spi_in, spi_out, peer_id } => {
                fields![name, old_spi_in.to_string(), spi_in.to_string(), spi_out.to_string(), peer_id]
            }
            Event::ChildDown { child: ChildName { name, spi_in, spi_out }, peer_id, why } => {
                fields![name, spi_in.to_string(), spi_out.to_string(), peer_id, why]
            }
            Event::IkeFailed { peer_address, peer_id, notify, why, details } => {
                details.after(fields![peer_address, peer_id, notify, why])
            }
            Event::Leader { leader, term } => fields![leader, term],
            Event::Incarnation { node, incarnation } => {
                fields![node, incarnation = format!("{incarnation:016x}")]
            }
            Event::MemberAdded { node, id } | Event::MemberRemoved { node, id } => fields![node, id],
            Event::MemberState { node, .. } => fields![node],
            Event::Initialized { cluster } => fields![cluster],
            Event::ConfigApplied { revision, node, comment, rollback_of } => {
                fields![revision, node, comment, rollback_of]
            }
            Event::User { user, closed, .. } => fields![user, closed],
            Event::UsersImported { added, updated, closed } => fields![added, updated, closed],
            Event::Admin(event) => event.fields(),
            Event::ConfigExported { revision } => fields![revision],
            Event::Revocations { authority, entries, until, from } => {
                fields![authority, entries, until, from]
            }
            Event::RevocationsFailed { authority, url, why, again_s } => {
                fields![authority, url, why, again_s]
            }
            Event::HealthRaised { code, text } => {
                fields![code.name(), severity = code.severity(), text, fix = code.fix()]
            }
            Event::HealthCleared { code } => fields![code.name(), severity = code.severity()],
        }
    }
}

/// Returns the fields that identify an IKE SA, followed by `rest`.
fn of_ike(IkeName { spi_i, spi_r, connection, peer }: &IkeName, rest: Fields) -> Fields {
    [fields![spi_i.to_string(), spi_r.to_string(), connection, peer_id = peer.to_string()], rest].concat()
}
