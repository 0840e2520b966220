//! A user and its permissions.

use std::sync::Arc;
use std::time::Instant;

use broky_host::permission::{Entry, Permission};
use broky_net::log_limit::LogLimit;
use broky_net::tls::sha256;
use broky_net::tls::short_hash;
use broky_proto::id::UserId;
use broky_proto::request::SEALED_INBOX_PREFIX;
use broky_proto::v1::{ErrorCode, Rights};
use broky_proto::wire::{Push, Rejected};

use super::limit::{Limit, Meter};
use super::mosquitto::Password;
use super::topics::{CLIENT, Rule, USER};

/// A user and its permissions.
#[derive(Clone, Debug, Default)]
pub struct User {
    /// The name for logs and errors.
    pub name: String,
    /// The subject of a signed token, with its table.
    pub(super) subject_name: Option<String>,
    /// Identifies the user to the leaders that apply its limit for retained values. Zero without an access file.
    pub id: UserId,
    /// Tells the users of one table apart. Each has its own MQTT sessions.
    pub(super) subject: Option<UserId>,
    pub(super) push: Permission,
    pub(super) subscribe: Permission,
    pub(super) groups: Permission,
    /// The patterns of an ACL file that need the client id, and so apply only to MQTT.
    pub(super) client_patterns: Vec<Rule>,
    /// `None` unless the user has shown a password.
    pub(super) password: Option<Password>,
    /// Whether the user may use all pages of the admin port.
    pub is_admin: bool,
    /// Counts the user's connections and pushed bytes. `None` when the user has no limit.
    pub meter: Option<Arc<Meter>>,
    /// Allows one log line per minute about this user's forbidden requests or excess connections.
    pub(crate) complaints: Arc<LogLimit>,
    /// `None` unless the user has shown a signed token.
    pub(crate) grant: Option<Grant>,
}

/// How long a signed token is valid.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant {
    pub(crate) expires: Instant,
    /// The hash of the key and of its table's settings. The token is valid while the rules have this hash.
    pub(super) fingerprint: [u8; 32],
}

impl PartialEq for User {
    fn eq(&self, other: &Self) -> bool {
        let permissions = |user: &Self| (user.push.clone(), user.subscribe.clone(), user.groups.clone(), user.is_admin);
        self.name == other.name
            && permissions(self) == permissions(other)
            && self.limit() == other.limit()
            && (&self.client_patterns, &self.password) == (&other.client_patterns, &other.password)
    }
}

impl User {
    /// Whether the user has a signed token that has expired.
    pub(crate) fn has_expired(&self) -> bool {
        self.grant.is_some_and(|grant| grant.expires <= Instant::now())
    }

    /// The name for the reports of operators. Unlike `name`, it tells the subjects of signed tokens apart.
    pub(crate) fn full_name(&self) -> &str {
        self.subject_name.as_ref().unwrap_or(&self.name)
    }

    /// Whether an operator means this user: by the name, the full name, or the subject of a signed token.
    pub(crate) fn is_called(&self, name: &str) -> bool {
        let is_subject = |full: &String| full.rsplit_once(" of signed.").is_some_and(|(subject, _)| subject == name);
        name == self.name || name == self.full_name() || self.subject_name.as_ref().is_some_and(is_subject)
    }

    /// A hash of the subject of a signed token. Zero for each other user.
    pub(crate) fn signed_subject(&self) -> u64 {
        self.subject.filter(|_| self.grant.is_some()).map_or(0, |subject| subject.0)
    }

    pub(super) fn all_powerful(name: &str) -> Self {
        let [push, subscribe, groups] = [(); 3].map(|()| Permission::all());
        Self { name: name.to_owned(), push, subscribe, groups, is_admin: true, ..Self::default() }
    }

    pub(super) fn add_rules(&mut self, rules: impl IntoIterator<Item = Rule>) {
        rules.into_iter().for_each(|rule| rule.apply(&mut self.push, &mut self.subscribe));
    }

    /// Adds the patterns of an ACL file. As in mosquitto, those with `%u` do not apply to a client without a name.
    pub(super) fn add_patterns(&mut self, patterns: &[Rule], name: Option<&str>) {
        for pattern in patterns.iter().filter(|pattern| name.is_some() || !pattern.filter.contains(USER)) {
            if pattern.filter.contains(CLIENT) {
                self.client_patterns.push(pattern.clone());
            } else {
                self.add_rules(pattern.filled(name, None));
            }
        }
    }

    /// The keys that count towards the limit of retained values: those that the user may push under any client id.
    pub(super) fn counted_keys(&self) -> Permission {
        let mut keys = self.push.clone();
        self.client_patterns.iter().for_each(|it| it.widest().apply(&mut keys, &mut Permission::default()));
        keys.0.retain(|entry| !matches!(entry, Entry::Denied(_)));
        keys
    }

    /// This user on an MQTT connection with a client id.
    pub(super) fn as_client(self: &Arc<Self>, client_id: &str) -> Arc<Self> {
        if self.client_patterns.is_empty() {
            return self.clone();
        }
        let mut user = Self::clone(self);
        user.add_rules(self.client_patterns.iter().filter_map(|it| it.filled(Some(&self.name), Some(client_id))));
        Arc::new(user)
    }

    fn limit(&self) -> Option<Limit> {
        self.meter.as_ref().map(|meter| meter.limit)
    }

    /// Rejects those messages in `push` that have a key forbidden to this user. Returns how many messages this call
    /// rejected.
    #[inline]
    pub fn reject_forbidden(&self, request: &[u8], push: &mut Push) -> usize {
        if self.push.is_all() {
            return 0;
        }
        let before = push.rejected.len();
        // Cache the result for the previous key, because consecutive messages often have the same key.
        let mut last: Option<(&[u8], bool)> = None;
        push.entries.retain(|entry| {
            let key = entry.key.of(entry.message.of(request));
            let is_allowed = match last {
                Some((known, is_allowed)) if known == key => is_allowed,
                _ => self.push.allows_push(key),
            };
            last = Some((key, is_allowed));
            if !is_allowed {
                let reason = format!("{} may not push to {:?}", self.name, key.escape_ascii().to_string());
                push.rejected.push(Rejected { index: entry.index, code: ErrorCode::Denied, reason });
            }
            is_allowed
        });
        let rejected = push.rejected.len() - before;
        if rejected > 0 {
            push.rejected.sort_unstable_by_key(|rejected| rejected.index);
        }
        rejected
    }

    /// The first of these patterns that the user may not subscribe to.
    pub fn forbidden_pattern<'a, T: AsRef<[u8]>>(&self, patterns: &'a [T]) -> Option<&'a T> {
        let is_unsealed = |pattern: &[u8]| {
            let hash = pattern.strip_prefix(SEALED_INBOX_PREFIX.as_bytes()).filter(|_| patterns.len() == 2);
            hash.is_some_and(|hash| patterns.iter().any(|other| short_hash(other.as_ref()).as_bytes() == hash))
        };
        patterns
            .iter()
            .find(|pattern| !self.subscribe.allows_pattern(pattern.as_ref()) && !is_unsealed(pattern.as_ref()))
    }

    /// Whether the user may push messages with this key.
    pub fn may_push(&self, key: &[u8]) -> bool {
        self.push.allows_push(key)
    }

    /// The user's permissions for keys, for the coordinator of a group ([`broky_host::permission::check_rights`]).
    pub fn rights(&self) -> Rights {
        Rights { subscribe: self.subscribe.to_texts(), push: self.push.to_texts() }
    }

    /// Like [`User::rights`], but `None` for a user with all keys, whose calls on jobs need no check.
    pub fn limited_rights(&self) -> Option<Rights> {
        (!self.subscribe.is_all() || !self.push.is_all()).then(|| self.rights())
    }

    /// Whether the user may join the consumer group with this name.
    pub fn may_join(&self, group: &str) -> bool {
        self.groups.allows(group.as_bytes())
    }
}

/// The id of the users of a table in the access file, such as `users.alice`.
pub(super) fn id_of(table: &str) -> UserId {
    UserId(sha256(table.as_bytes()).first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)))
}
