//! Compares the links of a leader at the end of each period, and acts on their [`Strain`].

use std::time::Duration;

use broky_replication::link::{LinkNotice, SLOW_RATE, STRAIN_PERIOD, Strain};

use super::Leader;
use super::isr::TICK;
use crate::ids::SessionId;
use crate::outbox::Outbox;

impl Leader<'_> {
    /// Counts a tick towards the current period. `awaited` has the links for which pushes wait now.
    pub(crate) fn review_strain(&mut self, awaited: &[SessionId], out: &mut Outbox) {
        let leading = &mut *self.leading;
        let Some(began) = leading.strained_since else {
            if !awaited.is_empty() {
                leading.strained_since = Some(self.now);
                leading.sessions.values_mut().for_each(|session| session.strain = Strain::default());
            }
            return;
        };
        for (_, session) in leading.sessions.iter_mut().filter(|(id, _)| awaited.contains(id)) {
            session.strain.awaited += TICK;
        }
        if self.now.since(began) >= STRAIN_PERIOD {
            leading.strained_since = None;
            self.end_period(self.now.since(began), out);
        }
    }

    fn end_period(&mut self, length: Duration, out: &mut Outbox) {
        let sessions = &self.leading.sessions;
        let mut saturated = 0;
        for session in sessions.values().filter(|session| session.strain.is_saturated()) {
            saturated += 1;
            let bytes_per_second = session.strain.bytes_per_second(length);
            out.link_notices.push(LinkNotice::Saturated { follower: session.member, bytes_per_second });
            if sessions.values().any(|other| session.strain.is_much_slower_than(&other.strain)) {
                self.leading.followers.suspend(self.now, session.member);
            }
        }
        let sent_rate: usize = sessions.values().map(|session| session.strain.bytes_per_second(length)).sum();
        let is_slow = sent_rate < SLOW_RATE / usize::from(self.config.shards)
            && sessions.values().all(|session| session.strain.fast_rate().is_none());
        if saturated > 0 && is_slow && self.is_outside_an_isr() {
            // This node is too slow as a follower, and as a leader too. Its leads return when its copies are in sync.
            let led = self.cluster.led().map(|(vbucket, assignment)| (vbucket, assignment.epoch));
            out.proposals.resign.extend(led.take(broky_ring::command::BATCH_MAX));
        }
    }

    fn is_outside_an_isr(&self) -> bool {
        let me = self.config.me;
        let mut followed = self.cluster.assignments().filter(|it| it.is_held && it.leader.is_some());
        followed.any(|it| !it.isr.contains(&me) && !it.learners.contains(&me.node))
    }
}
