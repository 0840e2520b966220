//! Death and return of processes.
//!
//! Only an entry of the raft log declares a process dead (*fences* it). A fenced process leaves every ISR, so that
//! commits do not wait for it, and it leads nothing. But the process may only be paused or unreachable. So it stays
//! eligible to lead a vbucket as long as it holds all committed messages of that vbucket. When the process answers
//! again, it returns under the same incarnation.
//!
//! A process that really died is replaced by a new one, with a new incarnation. Only the registration of the new
//! process, or `Forget`, ends the eligibility of the old one.

use super::{ClusterState, NodeRefusal};
use crate::command::Effect;
use crate::map::Liveness;
use crate::member::Member;

impl ClusterState {
    pub(super) fn fence(&mut self, member: Member) -> Result<Effect, NodeRefusal> {
        if self.liveness(member)? != Liveness::Alive {
            return Ok(Effect::Unchanged);
        }
        let fence = Liveness::Fenced;
        Ok(self.edit_node(member.node, |node| node.liveness = fence, |vbucket| vbucket.shrink(|left| *left == member)))
    }

    pub(super) fn unfence(&mut self, member: Member) -> Result<Effect, NodeRefusal> {
        self.liveness(member)?;
        Ok(self.edit_node(member.node, |node| node.liveness = Liveness::Alive, |_| ()))
    }

    pub(super) fn evict(&mut self, member: Member) -> Result<Effect, NodeRefusal> {
        match self.liveness(member)? {
            Liveness::Alive => Err(NodeRefusal::Alive),
            Liveness::Left => Err(NodeRefusal::Unregistered),
            Liveness::Fenced | Liveness::Evicted => {
                Ok(self.edit_node(member.node, |node| node.liveness = Liveness::Evicted, |_| ()))
            }
        }
    }

    fn liveness(&self, member: Member) -> Result<Liveness, NodeRefusal> {
        let node = self.map.node(member.node).ok_or(NodeRefusal::Unregistered)?;
        if node.incarnation != member.incarnation {
            return Err(NodeRefusal::Replaced { current: node.incarnation });
        }
        Ok(node.liveness)
    }
}
