//! Keeps a session within the permissions of its user.
//!
//! Usually a filter is granted as a whole. A user with rules for topics can have a wider filter, and its session checks each
//! message. A host stores these rules, because it also queues messages while the client is offline.

use super::Common;
use super::queue::Entry;
use super::session::MqttSession;
use crate::codec::{Options, Retained};
use crate::driver::{Context, Rights, User};
use crate::records::Kind;
use crate::report::Loss;
use crate::table::stable_hash;
use crate::topic::{GAPS, grant, may_read};

/// The memory of an entry of a permission, besides its text.
const ENTRY_BYTES: usize = 64;
const USER_BYTES: usize = 256;

/// A user with rules for topics, and its memory.
pub(super) struct TopicRules {
    user: Box<dyn User>,
    bytes: usize,
}

impl TopicRules {
    pub(super) fn of(cx: &Context<'_>, rights: &Rights) -> Option<Box<Self>> {
        let user = cx.node.user(rights);
        let entries: usize = rights.subscribe.iter().chain(&rights.groups).map(|text| text.len() + ENTRY_BYTES).sum();
        user.has_topic_rules().then(|| Box::new(Self { user, bytes: USER_BYTES + entries }))
    }
}

impl MqttSession {
    /// Whether the user may get a message that a granted filter matches.
    pub(super) fn may_read(&self, topic: &[u8]) -> bool {
        self.topic_rules.as_ref().is_none_or(|rules| may_read(&*rules.user, topic))
    }

    /// Removes the filters and the messages for which the user has lost the permission.
    pub(super) fn check_rights(&mut self, cx: &mut Context<'_>, hub: &mut Common, rights: &Rights) {
        let hash = stable_hash(rights);
        if std::mem::replace(&mut self.rights_hash, hash) == hash {
            return;
        }
        self.set_topic_rules(hub, TopicRules::of(cx, rights));
        if self.topic_rules.is_some() {
            hub.changes.put(Kind::Rights, self.number, rights);
        }
        let user = cx.node.user(rights);
        let stored: Vec<_> = self.filters.all.iter().map(|(_, filter)| (filter.text.clone(), filter.options)).collect();
        for (text, options) in stored {
            match grant(&*user, &text, options) {
                Ok(granted) if granted == options => {}
                Ok(granted) => _ = self.add_filter(cx, hub, &text, Options { retained: Retained::Never, ..granted }),
                Err(_) => {
                    self.unsubscribe(cx, hub, &text);
                    self.lose(cx, hub, Loss::Denied, 0);
                }
            }
        }
        let is_denied = |hub: &Common, entry: &Entry| {
            let topic = hub.pool.of(entry).message.topic();
            topic != GAPS.as_bytes() && !may_read(&*user, topic)
        };
        self.extract(hub, is_denied).into_iter().for_each(|entry| self.drop_entry(cx, hub, entry, Loss::Denied));
    }

    /// Removes the record of the earlier rules, if there is one.
    pub(super) fn set_topic_rules(&mut self, hub: &mut Common, rules: Option<Box<TopicRules>>) {
        hub.fixed_bytes += rules.as_ref().map_or(0, |rules| rules.bytes);
        if let Some(earlier) = std::mem::replace(&mut self.topic_rules, rules) {
            hub.fixed_bytes -= earlier.bytes;
            hub.changes.remove(Kind::Rights, self.number);
        }
    }
}
