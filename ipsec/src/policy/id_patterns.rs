//! `remote.id` and `remote.eap_id`: one or more patterns, of which an identity must match one.

use super::typed::Rank;
use super::{IdPattern, Identity, Matching};

/// Alternative patterns, in the order written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdPatterns(pub Vec<IdPattern>);

impl IdPatterns {
    pub fn is_any(&self, matching: Matching) -> bool {
        self.0.iter().any(|pattern| matching.is_any(pattern))
    }

    pub fn matches(&self, matching: Matching, id: &Identity) -> bool {
        self.0.iter().any(|pattern| matching.matches(pattern, id))
    }

    /// Returns the pattern, unless there are several.
    pub fn only(&self) -> Option<&IdPattern> {
        self.0.first().filter(|_| self.0.len() == 1)
    }

    /// Returns the rank of the pattern that matches best.
    pub(super) fn rank(&self, matching: Matching, id: &Identity) -> Option<Rank> {
        self.0.iter().filter_map(|pattern| matching.rank(pattern, id)).max()
    }

    /// Like `Matching::has_type`. The type of one pattern does not count for the text of another.
    pub(super) fn has_type(&self, matching: Matching, id: &Identity) -> bool {
        match self.only() {
            Some(pattern) => matching.has_type(pattern, id),
            None => self.0.iter().any(|it| matching.matches(it, id) && matching.has_type(it, id)),
        }
    }
}

impl From<IdPattern> for IdPatterns {
    fn from(pattern: IdPattern) -> IdPatterns {
        IdPatterns(vec![pattern])
    }
}
