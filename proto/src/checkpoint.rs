//! The checkpoints that a client knows.
//!
//! All quiet readers of a shard have the same cursors. The shard numbers them as a *checkpoint*, and sends them to only a few
//! subscriptions of each client. The other subscriptions get the name of the checkpoint, and find its cursors here.
//!
//! **Invariant:** an unknown name moves no position. The subscription then asks the node for the cursors.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::id::{ClusterId, Incarnation};
use crate::v1::{Checkpoint, Cursor};

/// A client keeps at most this many cursors, in 4 MiB, and this many checkpoints. It drops the oldest checkpoint first.
const CURSORS_MAX: usize = 1 << 17;
const CHECKPOINTS_MAX: usize = 1 << 10;

/// The process that has confirmed a subscription.
pub type Origin = (ClusterId, Incarnation);

/// The latest checkpoints of all nodes.
#[derive(Default, Debug)]
pub struct Checkpoints {
    known: VecDeque<(Name, Arc<[Cursor]>)>,
    cursors: usize,
}

#[derive(PartialEq, Eq, Debug)]
struct Name {
    /// Both sides of a split cluster can assign the same incarnation, so the name includes the content.
    crc32: u32,
    number: u64,
    shard: u32,
    origin: Origin,
}

impl Checkpoints {
    /// The cursors of a received checkpoint. `None` when the client does not know them, or cannot unpack them.
    pub fn resolve(&mut self, origin: Origin, checkpoint: &Checkpoint) -> Option<Arc<[Cursor]>> {
        let name = Name { crc32: checkpoint.crc32, number: checkpoint.number, shard: checkpoint.shard, origin };
        if let Some((_, cursors)) = self.known.iter().rfind(|(known, _)| *known == name) {
            return Some(Arc::clone(cursors));
        }
        let cursors: Arc<[Cursor]> = checkpoint.cursors.as_ref()?.unpack()?.into();
        self.cursors += cursors.len();
        while (self.cursors > CURSORS_MAX || self.known.len() >= CHECKPOINTS_MAX)
            && let Some((_, oldest)) = self.known.pop_front()
        {
            self.cursors -= oldest.len();
        }
        self.known.push_back((name, Arc::clone(&cursors)));
        Some(cursors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::PackedCursors;

    #[test]
    fn name_holds_only_for_its_process_and_until_newer_checkpoints_displace_it() {
        let origin = (ClusterId([1; 16]), Incarnation(1));
        let cursors = [Cursor { vbucket: 3, lineage: 1, epoch: 2, offset: 9 }];
        let name = |number| Checkpoint { number, ..Checkpoint::default() };
        let mut known = Checkpoints::default();
        for number in 0..=CHECKPOINTS_MAX as u64 {
            known.resolve(origin, &Checkpoint { cursors: PackedCursors::new(&cursors), ..name(number) });
        }
        assert_eq!(known.resolve(origin, &name(1)).as_deref(), Some(&cursors[..]));
        assert_eq!(known.resolve((origin.0, Incarnation(2)), &name(1)), None);
        assert_eq!(known.resolve(origin, &name(0)), None);
    }
}
