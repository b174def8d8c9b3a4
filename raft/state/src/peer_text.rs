//! Matches an identity that an administrator has typed against IKE SAs.

use ipsec::policy::{IdPattern, Identity, Matching, UserName};
use ipsec::record::IkeRecord;

/// The readings of the argument of `--peer`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerText {
    text: String,
    /// In lower case: the text itself, and the identity that it spells, as `sas` shows it.
    shown: Vec<String>,
    user: UserName,
}

impl PeerText {
    pub fn new(text: &str) -> PeerText {
        let spelled = Matching::First.identity(&IdPattern(text.to_owned())).map(|id| shown(&id));
        PeerText {
            shown: spelled.into_iter().chain([text.to_lowercase()]).collect(),
            user: UserName::of_login(text.as_bytes()),
            text: text.to_owned(),
        }
    }

    /// Returns true if the two differ only in letter case.
    pub fn is_same(&self, other: &PeerText) -> bool {
        self.text.eq_ignore_ascii_case(&other.text)
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn matches(&self, record: &IkeRecord) -> bool {
        self.shown.contains(&shown(&record.peer_id)) || record.managed_user().as_ref() == Some(&self.user)
    }
}

fn shown(id: &Identity) -> String {
    id.to_string().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_the_whole_identity_in_any_case() {
        for (typed, id, selected) in [
            ("Anna@example.org", "anna@Example.org", true),
            ("anna", "anna@example.org", false),
            ("*", "anna", false),
            ("JÜRGEN", "jürgen", true),
            ("@gw.example.org", "gw.example.org", true),
            ("2001:db8:0:0::1", "2001:db8::1", true),
            ("192.0.2.0/24", "192.0.2.7", false),
            ("O=Example,CN=dora", "O=Example, CN=Dora", true),
            ("O=Example, CN=*", "O=Example, CN=Dora", false),
        ] {
            let id = Matching::Best.identity(&IdPattern(id.into())).unwrap();
            assert_eq!(PeerText::new(typed).shown.contains(&shown(&id)), selected, "{typed} {id}");
        }
    }
}
