//! Sends the pings with which followers confirm the leader for its reads ([`crate::read`]).

use broky_proto::id::Member;

use super::{Leader, Leading};
use crate::ids::SessionId;
use crate::outbox::Outbox;

impl Leading {
    /// The newest open link to a follower.
    pub(crate) fn link_to(&self, member: Member) -> Option<SessionId> {
        self.sessions.iter().rev().find(|(_, session)| session.member == member).map(|(id, _)| *id)
    }
}

impl Leader<'_> {
    /// Sends a ping on an open link, and returns the number of its frame.
    pub(crate) fn ping_for_reads(&mut self, id: SessionId, out: &mut Outbox) -> u64 {
        let seq = self.leading.session(id).next_seq();
        self.ping(id, out);
        seq
    }
}
