//! Names the users that may have written a value.

use std::collections::BTreeMap;

use broky_host::permission::Permission;

use super::User;

const NAMES_MAX: usize = 3;

/// The keys that each user may push, by the user's name.
pub(crate) struct Writers(BTreeMap<String, Permission>);

impl Writers {
    /// Omits the users that may push any key, because they would appear beside every value.
    pub(super) fn new<'a>(users: impl Iterator<Item = &'a User>) -> Self {
        Self(users.map(|user| (user.name.clone(), user.counted_keys())).filter(|(_, keys)| !keys.allows(b"")).collect())
    }

    /// The first names of the users that may push a key, with commas between them.
    pub(crate) fn of(&self, key: &[u8]) -> String {
        let mut names = self.0.iter().filter(|(_, keys)| keys.allows(key)).map(|(name, _)| name.as_str());
        let first: Vec<_> = names.by_ref().take(NAMES_MAX).collect();
        first.join(", ") + if names.next().is_some() { " and others" } else { "" }
    }
}
