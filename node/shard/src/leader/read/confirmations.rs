//! Tracks which followers have confirmed a leader after the arrival of a read.
//!
//! The leader sends pings in numbered *rounds*. A follower has one such ping open at a time, so the reads that arrive
//! meanwhile share the next one.
//!
//! An acknowledgement alone proves nothing, because a follower also acknowledges a leader that it has replaced. So each
//! acknowledgement names the version of the follower's cluster map. It counts when the leader's own map is at least as
//! new. If that map still names the leader, the follower knew no successor.

use std::collections::BTreeMap;

use broky_proto::data_v1::Ack;
use broky_proto::id::{MapVersion, Member};

use crate::ids::SessionId;

/// The number of a round of pings. The first one is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct PingRound(u64);

#[derive(Default, Debug)]
pub(crate) struct Confirmations {
    latest: PingRound,
    followers: BTreeMap<Member, Follower>,
}

#[derive(Default, Debug)]
struct Follower {
    confirmed: PingRound,
    open: Option<Ping>,
}

/// A ping that does not count yet.
#[derive(Debug)]
struct Ping {
    round: PingRound,
    link: SessionId,
    seq: u64,
    /// The follower's map when it acknowledged the ping. `None` until then.
    acknowledged_in: Option<MapVersion>,
}

impl Confirmations {
    /// The first round that begins after now.
    pub(super) fn next_round(&self) -> PingRound {
        PingRound(self.latest.0 + 1)
    }

    /// Begins a round, and forgets the processes that are not among `members`.
    pub(super) fn begin_round(&mut self, members: &[Member]) -> PingRound {
        self.followers.retain(|member, _| members.contains(member));
        self.latest = self.next_round();
        self.latest
    }

    /// Whether a follower has confirmed this round, or a later one.
    pub(super) fn covers(&self, member: Member, round: PingRound) -> bool {
        self.followers.get(&member).is_some_and(|follower| follower.confirmed >= round)
    }

    /// Whether a follower has an open ping on this link. A ping on an earlier link is lost.
    pub(super) fn is_asked(&self, member: Member, link: SessionId) -> bool {
        self.followers.get(&member).and_then(|follower| follower.open.as_ref()).is_some_and(|ping| ping.link == link)
    }

    pub(super) fn note_ping(&mut self, member: Member, link: SessionId, seq: u64, round: PingRound) {
        self.followers.entry(member).or_default().open = Some(Ping { round, link, seq, acknowledged_in: None });
    }

    /// Records an acknowledgement. It counts after the next [`Confirmations::handle_map`].
    pub(crate) fn handle_ack(&mut self, link: SessionId, ack: &Ack) {
        let pings = self.followers.values_mut().filter_map(|follower| follower.open.as_mut());
        for ping in pings.filter(|ping| ping.link == link && ping.seq <= ack.seq) {
            ping.acknowledged_in.get_or_insert(MapVersion(ack.map_version));
        }
    }

    /// Counts the acknowledgements of followers whose map was not newer than the leader's `version`.
    pub(super) fn handle_map(&mut self, version: MapVersion) {
        for follower in self.followers.values_mut() {
            if let Some(ping) = follower.open.take_if(|ping| ping.acknowledged_in.is_some_and(|it| it <= version)) {
                follower.confirmed = ping.round;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    const FOLLOWER: Member = Member { node: NodeId(1), incarnation: Incarnation(1) };
    const LINK: SessionId = SessionId(4);

    /// Sends a ping as frame 7, and returns its round.
    fn ping(confirmations: &mut Confirmations) -> PingRound {
        let round = confirmations.begin_round(&[FOLLOWER]);
        confirmations.note_ping(FOLLOWER, LINK, 7, round);
        round
    }

    fn ack(confirmations: &mut Confirmations, link: SessionId, seq: u64, map_version: u64) {
        confirmations.handle_ack(link, &Ack { seq, map_version, ..Ack::default() });
        confirmations.handle_map(MapVersion(5));
    }

    #[test]
    fn follower_with_a_newer_map_confirms_only_when_the_leader_has_that_map() {
        let mut confirmations = Confirmations::default();
        let round = ping(&mut confirmations);
        ack(&mut confirmations, LINK, 7, 6);
        assert!(!confirmations.covers(FOLLOWER, round));
        confirmations.handle_map(MapVersion(6));
        assert!(confirmations.covers(FOLLOWER, round));
    }

    #[test]
    fn only_a_ping_after_the_read_confirms_it() {
        let mut confirmations = Confirmations::default();
        let earlier = ping(&mut confirmations);
        let later = confirmations.next_round();
        ack(&mut confirmations, LINK, 6, 5);
        ack(&mut confirmations, SessionId(3), 7, 5);
        assert!(!confirmations.covers(FOLLOWER, earlier));
        ack(&mut confirmations, LINK, 7, 5);
        assert!(confirmations.covers(FOLLOWER, earlier));
        assert!(!confirmations.covers(FOLLOWER, later));
    }
}
