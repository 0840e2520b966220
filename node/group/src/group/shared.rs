//! The calls for a group that serves the [shared subscriptions](crate::subscriptions) of MQTT.

use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::SharedSubscription;

use super::Group;
use crate::members::MemberId;
use crate::options::Stated;

impl Group {
    /// Applies the subscription of a join with these options. Returns whether the join must wait for the next batch.
    pub(crate) fn subscribe(
        &mut self,
        subscription: &SharedSubscription,
        stated: &Stated,
        creates_group: bool,
    ) -> bool {
        let before = self.subscriptions.clone();
        if subscription.has_ended {
            let has_other_members = self.members.roster().any(|(id, _)| id != MemberId(subscription.id));
            self.subscriptions.end(subscription, has_other_members);
        } else if self.options.check_same(stated).is_ok() {
            self.subscriptions.add(subscription, stated.idle().unwrap_or_default(), creates_group);
            // The option applies when a member without a subscription joins.
            self.options.idle = self.options.idle.map(|idle| idle.max(stated.idle().unwrap_or(idle)));
        }
        if self.subscriptions != before {
            self.progress.mark_roster_dirty();
        }
        subscription.is_persistent && !subscription.has_ended && !self.is_stored()
    }

    /// Call this after the join of a member that has named no subscription.
    pub(crate) fn note_other_member(&mut self) {
        self.subscriptions.give_up();
    }

    /// The time until a temporary group without members ends. `None` for any other group.
    pub(crate) fn time_left(&self, now: Timestamp) -> Option<Duration> {
        Some(self.subscriptions.idle_max(self.options.idle?).saturating_sub(self.idle_for(now)?))
    }

    /// Whether the group skips a key that its patterns match.
    pub(crate) fn skips(&self, key: &[u8]) -> bool {
        self.subscriptions.skips(key)
    }

    /// Moves a position past a skipped message. The subscription sends no cursor for a message that it has delivered.
    pub(crate) fn pass(&mut self, vbucket: VBucketId, offset: Offset) {
        if let Some((lineage, _)) = self.progress.position(vbucket).filter(|(_, next)| *next <= offset) {
            self.handle_cursor(vbucket, lineage, offset.plus(1));
        }
    }
}
