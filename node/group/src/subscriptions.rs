//! The shared subscriptions of MQTT sessions that a group serves.
//!
//! A session is a member only while it is connected, but its subscription lasts until it ends. The group lists the lasting ones,
//! and so can end with the last of them (section 4.8.2 of MQTT 5).
//!
//! The list counts only while it is *complete*: such a join has created the group, and each later member has named its
//! subscription. Otherwise the option `idle_ms` decides, which is at least as long.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::topic;
use broky_proto::v1::SharedSubscription;

/// Each join stores the list again. With more entries, it is no longer complete.
const LASTING_MAX: usize = 1_024;
/// A group of clean sessions outlasts a failover, in which it has no members.
const CLEAN_IDLE: Duration = Duration::from_secs(5);

/// The shared subscriptions of a group, in the form of its roster.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Subscriptions {
    /// Empty for a group that takes all keys of its patterns.
    #[prost(string, tag = "1")]
    filter: String,
    #[prost(bool, tag = "2")]
    is_complete: bool,
    /// By the id of the session.
    #[prost(btree_map = "fixed64, message", tag = "3")]
    lasting: BTreeMap<u64, Lasting>,
    /// Whether the last subscription has ended.
    #[prost(bool, tag = "4")]
    have_ended: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Lasting {
    #[prost(uint64, tag = "1")]
    serial: u64,
    #[prost(uint64, tag = "2")]
    idle_ms: u64,
}

impl Subscriptions {
    /// Whether the group skips a key that its patterns match.
    pub(crate) fn skips(&self, key: &[u8]) -> bool {
        !self.filter.is_empty() && !topic::matches(&self.filter, key)
    }

    /// How long the group lasts without members, if its option is `stated`.
    pub(crate) fn idle_max(&self, stated: Duration) -> Duration {
        if !self.is_complete {
            return stated;
        }
        let longest = self.lasting.values().map(|it| Duration::from_millis(it.idle_ms)).max();
        longest.unwrap_or(if self.have_ended { Duration::ZERO } else { CLEAN_IDLE })
    }

    /// Notes the subscription of a new member, which lasts for `idle`.
    pub(crate) fn add(&mut self, subscription: &SharedSubscription, idle: Duration, creates_group: bool) {
        self.filter.clone_from(&subscription.filter);
        self.is_complete |= creates_group;
        self.have_ended = false;
        if self.is_complete && subscription.is_persistent {
            let known = self.lasting.entry(subscription.id).or_default();
            known.serial = known.serial.max(subscription.serial);
            known.idle_ms = known.idle_ms.max(idle.as_millis().try_into().unwrap_or(u64::MAX));
        }
        if self.lasting.len() > LASTING_MAX {
            self.give_up();
        }
    }

    /// Ignores an end that a later SUBSCRIBE of the session has overtaken.
    pub(crate) fn end(&mut self, subscription: &SharedSubscription, has_other_members: bool) {
        if self.lasting.get(&subscription.id).is_some_and(|known| known.serial <= subscription.serial) {
            self.lasting.remove(&subscription.id);
        }
        self.have_ended = self.is_complete && self.lasting.is_empty() && !has_other_members;
    }

    /// Leaves the end of the group to `idle_ms`.
    pub(crate) fn give_up(&mut self) {
        *self = Self { filter: std::mem::take(&mut self.filter), ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn lasting(id: u64, serial: u64) -> SharedSubscription {
        SharedSubscription { id, serial, filter: "door/+".to_owned(), is_persistent: true, has_ended: false }
    }

    #[test]
    fn group_lasts_as_long_as_its_remaining_subscriptions() {
        let mut all = Subscriptions::default();
        all.add(&lasting(1, 10), 2 * HOUR, true);
        all.add(&lasting(2, 10), HOUR, false);
        all.end(&lasting(1, 10), false);
        all.end(&lasting(2, 9), false);
        assert_eq!(all.idle_max(2 * HOUR), HOUR);
        all.end(&lasting(2, 10), true);
        assert_eq!(all.idle_max(2 * HOUR), CLEAN_IDLE);
        all.end(&lasting(3, 0), false);
        assert_eq!(all.idle_max(2 * HOUR), Duration::ZERO);
    }

    #[test]
    fn group_with_unknown_subscriptions_keeps_its_option() {
        for (creates_group, count) in [(false, 1), (true, LASTING_MAX as u64 + 1)] {
            let mut all = Subscriptions::default();
            (0..count).for_each(|id| all.add(&lasting(id, 0), HOUR, creates_group && id == 0));
            (0..count).for_each(|id| all.end(&lasting(id, 0), false));
            assert_eq!(all.idle_max(2 * HOUR), 2 * HOUR);
            assert!(all.skips(b"door/1/camera") && !all.skips(b"door/1"));
        }
    }
}
