//! The leader's rules for a follower that is [set aside](broky_ring::health).
//!
//! The follower gets every block, but stays outside each ISR that can spare it. So when another member fails, it joins at
//! once, unless the load is more than it can copy.

use broky_proto::id::{Member, VBucketId};

use super::Leader;

impl Leader<'_> {
    /// The follower that is set aside, if the vbucket has enough other members that are in sync.
    pub(super) fn needless_follower(&self, vbucket: VBucketId) -> Option<Member> {
        let aside = self.cluster.aside.filter(|aside| *aside != self.config.me)?;
        let assignment = self.cluster.assignment(vbucket);
        let stays = |member: &&Member| **member != aside && !self.leading.followers.is_leaving(**member);
        (assignment.isr.iter().filter(stays).count() >= assignment.isr_to_spare_one?).then_some(aside)
    }

    /// Notes whether any vbucket needs the follower that is set aside. If none does, pushes do not wait for room on its link.
    pub(super) fn review_aside(&mut self) {
        let is_needless =
            |aside: &Member| self.cluster.led_with_copy_at(*aside).all(|it| self.needless_follower(it).is_some());
        self.leading.unawaited = self.cluster.aside.filter(is_needless);
    }
}
