//! Additional key exchanges (RFC 9370): up to seven, each with its own transform type.

use crypto::kex::Group;

/// The method of each additional key exchange, ADDKE1 to ADDKE7. Methods must be distinct (RFC 9370, 2.2.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct AdditionalKe([Option<Group>; AdditionalKe::MAX]);

impl AdditionalKe {
    pub const MAX: usize = 7;
    pub const NONE: AdditionalKe = AdditionalKe([None; AdditionalKe::MAX]);

    /// ADDKE1 alone.
    pub const fn first(group: Group) -> AdditionalKe {
        AdditionalKe([Some(group), None, None, None, None, None, None])
    }

    /// Adds `group` as ADDKE`number`. Returns `None` if the number is out of range or in use, or the method is a
    /// duplicate.
    //= KE-3
    pub fn with(mut self, number: usize, group: Group) -> Option<AdditionalKe> {
        let known = self.groups().any(|known| known == group);
        let place = self.0.get_mut(number.checked_sub(1)?)?;
        if known || place.is_some() {
            return None;
        }
        *place = Some(group);
        Some(self)
    }

    /// Iterates over numbers and methods in the order of execution.
    pub fn iter(self) -> impl Iterator<Item = (usize, Group)> {
        (1..).zip(self.0).filter_map(|(number, group)| Some((number, group?)))
    }

    pub fn groups(self) -> impl Iterator<Item = Group> {
        self.iter().map(|(_, group)| group)
    }

    pub fn is_none(self) -> bool {
        self == AdditionalKe::NONE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    //= test KE-3
    #[test]
    fn with_rejects_invalid_number_and_duplicate_method() {
        let two =
            AdditionalKe::NONE.with(5, Group::MlKem768).and_then(|one| one.with(2, Group::Ecp384)).unwrap();
        assert_eq!(
            two.iter().collect::<Vec<_>>(),
            [(2, Group::Ecp384), (5, Group::MlKem768)],
            "sorted by number"
        );
        for (number, group) in
            [(0, Group::Ecp256), (8, Group::Ecp256), (2, Group::Ecp256), (1, Group::MlKem768)]
        {
            assert_eq!(two.with(number, group), None, "{number} {group:?}");
        }
        assert_eq!(AdditionalKe::first(Group::Ecp256), AdditionalKe::NONE.with(1, Group::Ecp256).unwrap());
    }
}
