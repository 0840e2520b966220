//! Shows a user to the crate `mqtt`.

use std::sync::Arc;

use broky_mqtt::Rights;
use broky_proto::id::UserId;

use super::permission::Permission;
use super::{Access, User};

pub(crate) struct MqttUser {
    pub(crate) user: Arc<User>,
    /// Counts the denied requests.
    pub(crate) access: Option<Arc<Access>>,
}

impl MqttUser {
    /// An invalid list allows nothing.
    pub(crate) fn with(rights: &Rights) -> Self {
        let [subscribe, groups] =
            [&rights.subscribe, &rights.groups].map(|it| Permission::parse(it).unwrap_or_default());
        Self { user: Arc::new(User { subscribe, groups, ..User::default() }), access: None }
    }
}

impl broky_mqtt::User for MqttUser {
    fn identity(&self) -> (UserId, &str) {
        (self.user.id, &self.user.name)
    }

    fn subject(&self) -> Option<UserId> {
        self.user.grant.map(|grant| grant.subject)
    }

    fn may_push(&self, key: &[u8]) -> bool {
        self.user.may_push(key)
    }

    fn may_subscribe(&self, pattern: &[u8]) -> bool {
        self.user.subscribe.allows_pattern(pattern)
    }

    fn may_join(&self, group: &str) -> bool {
        self.user.may_join(group)
    }

    fn rights(&self) -> Rights {
        Rights { subscribe: self.user.subscribe.to_texts(), groups: self.user.groups.to_texts() }
    }

    fn note_denied(&self, what: &str) {
        self.access.iter().for_each(|access| access.note_denied(&self.user, 1, what));
    }
}
