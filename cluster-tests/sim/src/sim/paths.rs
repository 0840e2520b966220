//! The two paths of a replication link. Each has its own delays, so frames overtake one another.
//!
//! The real [`PathChoice`] and [`PathMerge`] restore the order, and this module checks it for each frame.

use std::collections::VecDeque;

use broky_replication::link::{Path, PathChoice, PathMerge};
use bytes::Bytes;

use super::blocks::Passage;
use super::streams::{Item, Kind, Side, StreamId};
use super::world::World;

/// One direction of a replication link.
#[derive(Clone, Default, Debug)]
pub(super) struct Paths {
    choice: PathChoice,
    /// Whether the shared connection has worked during this link. A link never begins to use a blocked one.
    is_bound: bool,
    merge: PathMerge<Bytes>,
    /// The sent frames that the receiver has not handled.
    expected: VecDeque<Bytes>,
}

impl World {
    /// Sends a frame of a shard to one side of a connection.
    pub(super) fn send_frame(&mut self, id: StreamId, to: Side, frame: Bytes) {
        let Some(stream) = self.streams.get(id) else { return };
        let (&Kind::Replicate { session, .. }, Some(leader)) = (&stream.kind, stream.end(Side::Dialler).worker) else {
            return self.send(id, to, Item::Frame(frame));
        };
        let (unacknowledged_bytes, may_share) = match to {
            // For a quarter of the time, the link behaves as with workers on several threads.
            Side::Listener => {
                let is_possible = !(id.0 + self.now().0 / 700_000_000).is_multiple_of(4);
                (
                    self.worker(leader).core.shard.unacknowledged_bytes(session),
                    is_possible && self.options.shared_links > 0,
                )
            }
            Side::Dialler => (0, stream.end(Side::Listener).paths.merge.path() == Path::Shared),
        };
        let can_bind = self.passages(stream).shared != Passage::Nothing;
        let paths = &mut self.streams.get_mut(id).unwrap().end_mut(to).paths;
        paths.is_bound |= can_bind;
        paths.expected.push_back(frame.clone());
        let (left, path) = paths.choice.choose(unacknowledged_bytes.max(frame.len()), may_share && paths.is_bound);
        for (path, frame) in left.map(|left| (left, Bytes::new())).into_iter().chain([(path, frame)]) {
            self.send(id, to, if path == Path::Own { Item::Frame(frame) } else { Item::Shared(frame) });
        }
    }

    /// Handles a frame that has arrived on `path`, and those that have waited for it.
    pub(super) fn take_from_path(&mut self, id: StreamId, side: Side, path: Path, frame: Bytes) {
        let stream = self.streams.get_mut(id).unwrap();
        if !matches!(stream.kind, Kind::Replicate { .. }) {
            return self.take(id, side, frame);
        }
        let merge = &mut stream.end_mut(side).paths.merge;
        self.checks.coverage.overtaking += u64::from(merge.path() != path);
        merge.push(path, frame);
        while let Some(end) = self.streams.get_mut(id).map(|stream| stream.end_mut(side)).filter(|end| end.is_open)
            && let Some(frame) = end.paths.merge.pop()
        {
            assert!(end.paths.expected.pop_front().as_ref() == Some(&frame), "{id:?} has lost the order of its frames");
            self.take(id, side, frame);
        }
    }
}
