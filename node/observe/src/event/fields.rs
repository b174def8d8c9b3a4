//! The fields of each event, as they appear in JSON and in log lines.

use std::fmt;

use serde_json::{Value, json};

use super::Event;

impl Event {
    /// Returns the fields in display order.
    pub fn fields(&self) -> Vec<(&'static str, Value)> {
        let mut fields = self.own_fields();
        if let Event::IkeDown { totals, .. } = self {
            fields.extend(totals.fields());
        }
        fields
    }

    fn own_fields(&self) -> Vec<(&'static str, Value)> {
        match self {
            Event::Handover { from, to, segments, cause, detect_ms, commit_ms, resume_ms } => vec![
                ("from", json!(from)),
                ("to", json!(to)),
                ("segments", json!(segments)),
                ("cause", json!(cause.name())),
                ("detect_ms", json!(detect_ms)),
                ("commit_ms", json!(commit_ms)),
                ("resume_ms", json!(resume_ms)),
            ],
            Event::Exchanged { segment, from, to, returned, from_percent, to_percent } => vec![
                ("segment", json!(segment)),
                ("from", json!(from)),
                ("to", json!(to)),
                ("returned", json!(returned)),
                ("from_percent", json!(from_percent)),
                ("to_percent", json!(to_percent)),
            ],
            Event::IkeUp {
                spi_i,
                spi_r,
                connection,
                peer_id,
                peer_address,
                suite,
                initiator,
                index,
                inner,
            } => {
                vec![
                    ("spi_i", display_value(spi_i)),
                    ("spi_r", display_value(spi_r)),
                    ("connection", json!(connection)),
                    ("peer_id", json!(peer_id)),
                    ("peer_address", display_value(peer_address)),
                    ("suite", json!(suite)),
                    ("initiator", json!(initiator)),
                    ("index", json!(index)),
                    ("inner_addresses", json!(inner)),
                ]
            }
            Event::IkeStartFailed { connection, notify, why, again_ms, details } => details.after(vec![
                ("connection", json!(connection)),
                ("notify", json!(notify)),
                ("why", json!(why)),
                ("again_ms", json!(again_ms)),
            ]),
            Event::IkeRekeyed { spi_i, spi_r, new_spi_i, new_spi_r, connection, peer_id } => vec![
                ("spi_i", display_value(spi_i)),
                ("spi_r", display_value(spi_r)),
                ("new_spi_i", display_value(new_spi_i)),
                ("new_spi_r", display_value(new_spi_r)),
                ("connection", json!(connection)),
                ("peer_id", json!(peer_id)),
            ],
            Event::IkeRecovered { spi_i, spi_r, connection, peer_id } => vec![
                ("spi_i", display_value(spi_i)),
                ("spi_r", display_value(spi_r)),
                ("connection", json!(connection)),
                ("peer_id", json!(peer_id)),
            ],
            Event::RekeyFailed { spi_i, spi_r, connection, peer_id, child, notify, why, details } => details
                .after(vec![
                    ("spi_i", display_value(spi_i)),
                    ("spi_r", display_value(spi_r)),
                    ("connection", json!(connection)),
                    ("peer_id", json!(peer_id)),
                    ("child", json!(child.as_ref().map(|(name, _)| name))),
                    ("spi_in", json!(child.as_ref().map(|(_, spi)| spi.to_string()))),
                    ("notify", json!(notify)),
                    ("why", json!(why)),
                ]),
            Event::IkeDown { spi_i, spi_r, connection, peer_id, why, .. }
            | Event::IkeRecoveryFailed { spi_i, spi_r, connection, peer_id, why } => vec![
                ("spi_i", display_value(spi_i)),
                ("spi_r", display_value(spi_r)),
                ("connection", json!(connection)),
                ("peer_id", json!(peer_id)),
                ("why", json!(why)),
            ],
            Event::IkeMoved { spi_i, spi_r, peer_id, old_address, new_address } => vec![
                ("spi_i", display_value(spi_i)),
                ("spi_r", display_value(spi_r)),
                ("peer_id", json!(peer_id)),
                ("old_address", display_value(old_address)),
                ("new_address", display_value(new_address)),
            ],
            Event::ChildUp { name, spi_in, spi_out, peer_id, suite } => vec![
                ("name", json!(name)),
                ("spi_in", display_value(spi_in)),
                ("spi_out", display_value(spi_out)),
                ("peer_id", json!(peer_id)),
                ("suite", json!(suite)),
            ],
            Event::ChildRekeyed { name, old_spi_in, spi_in, spi_out, peer_id } => vec![
                ("name", json!(name)),
                ("old_spi_in", display_value(old_spi_in)),
                ("spi_in", display_value(spi_in)),
                ("spi_out", display_value(spi_out)),
                ("peer_id", json!(peer_id)),
            ],
            Event::ChildDown { name, spi_in, spi_out, peer_id, why } => vec![
                ("name", json!(name)),
                ("spi_in", display_value(spi_in)),
                ("spi_out", display_value(spi_out)),
                ("peer_id", json!(peer_id)),
                ("why", json!(why)),
            ],
            Event::IkeFailed { peer_address, peer_id, notify, why, details } => details.after(vec![
                ("peer_address", display_value(peer_address)),
                ("peer_id", json!(peer_id)),
                ("notify", json!(notify)),
                ("why", json!(why)),
            ]),
            Event::Leader { leader, term } => vec![("leader", json!(leader)), ("term", json!(term))],
            Event::Incarnation { node, incarnation } => {
                vec![("node", json!(node)), ("incarnation", json!(format!("{incarnation:016x}")))]
            }
            Event::MemberAdded { node, id } | Event::MemberRemoved { node, id } => {
                vec![("node", json!(node)), ("id", json!(id))]
            }
            Event::MemberState { node, .. } => vec![("node", json!(node))],
            Event::Initialized { cluster } => vec![("cluster", json!(cluster))],
            Event::ConfigApplied { revision, node, comment, rollback_of } => vec![
                ("revision", json!(revision)),
                ("node", json!(node)),
                ("comment", json!(comment)),
                ("rollback_of", json!(rollback_of)),
            ],
            Event::User { user, closed, .. } => vec![("user", json!(user)), ("closed", json!(closed))],
            Event::Admin(event) => event.fields(),
            Event::ConfigExported { revision } => vec![("revision", json!(revision))],
            Event::Revocations { authority, entries, until, from } => vec![
                ("authority", json!(authority)),
                ("entries", json!(entries)),
                ("until", json!(until)),
                ("from", json!(from)),
            ],
            Event::RevocationsFailed { authority, url, why, again_s } => vec![
                ("authority", json!(authority)),
                ("url", json!(url)),
                ("why", json!(why)),
                ("again_s", json!(again_s)),
            ],
            Event::HealthRaised { code, text } => vec![
                ("code", json!(code.name())),
                ("severity", json!(code.severity())),
                ("text", json!(text)),
                ("fix", json!(code.fix())),
            ],
            Event::HealthCleared { code } => {
                vec![("code", json!(code.name())), ("severity", json!(code.severity()))]
            }
        }
    }
}

fn display_value(value: &impl fmt::Display) -> Value {
    Value::String(value.to_string())
}
