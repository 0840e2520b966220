//! Shows a user to the crate `mqtt`.

use std::sync::Arc;

use broky_mqtt::Rights;
use broky_proto::id::UserId;

use super::{Access, Credential, User};

pub(crate) struct MqttUser {
    user: Arc<User>,
    /// `None` without an access file.
    login: Option<Box<Login>>,
    /// Counts the denied requests.
    access: Arc<Access>,
    observer: Option<Box<Observer>>,
}

/// Gets the name of the user, and the topic and the size of a publish.
type Observer = dyn Fn(&str, &str, usize) + Send + Sync;

/// How a connection finds its user in a later access file.
struct Login {
    credential: Credential,
    client_id: Box<str>,
}

impl MqttUser {
    pub(crate) fn new(access: Arc<Access>, credential: Credential, user: &Arc<User>, client_id: &str) -> Self {
        let login = access.can_change().then(|| Box::new(Login { credential, client_id: client_id.into() }));
        Self { user: user.as_client(client_id), login, access, observer: None }
    }

    pub(crate) fn observed_by(self, observer: impl Fn(&str, &str, usize) + Send + Sync + 'static) -> Self {
        Self { observer: Some(Box::new(observer)), ..self }
    }
}

impl broky_mqtt::User for MqttUser {
    fn identity(&self) -> (UserId, &str) {
        (self.user.id, &self.user.name)
    }

    fn subject(&self) -> Option<UserId> {
        self.user.subject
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

    fn has_topic_rules(&self) -> bool {
        self.user.subscribe.has_topic_rules()
    }

    fn may_read_some(&self, filter: &str) -> bool {
        self.user.subscribe.may_allow_part(filter)
    }

    fn may_read_all(&self, filter: &str) -> bool {
        self.user.subscribe.allows_filter(filter)
    }

    fn may_still_push(&self, key: &[u8]) -> bool {
        let Some(login) = &self.login else { return true };
        if self.access.removed_for((self.user.subject.unwrap_or(self.user.id), &self.user.name)).is_some() {
            return false;
        }
        // A replaced or signed token finds no user. Its will keeps the permission from the login.
        match self.access.rules().identify(&login.credential) {
            Ok(present) => present.as_client(&login.client_id).may_push(key),
            Err(_) => matches!(login.credential, Credential::Token(_)),
        }
    }

    fn drops_denied(&self) -> bool {
        self.access.rules().drops_denied
    }

    fn rights(&self) -> Rights {
        Rights { subscribe: self.user.subscribe.to_texts(), groups: self.user.groups.to_texts() }
    }

    fn note_published(&self, topic: &str, bytes: usize) {
        self.observer.iter().for_each(|observer| observer(&self.user.name, topic, bytes));
    }

    fn note_denied(&self, what: &str) {
        self.access.note_denied(&self.user, 1, what);
    }
}
