//! Keeps the frames of a link in order when they travel on two paths.
//!
//! Each link has its *own* connection. All links between two nodes also have one *shared* connection, on which the small
//! frames of several shards need only one write. A link uses it only while it has few bytes in flight. So bulk and
//! catch-up stay on the own connection, where they delay no other shard, and spread over threads.
//!
//! Before a sender changes the path, it sends an empty frame on the path that it leaves. The receiver reads one path until
//! that frame, and then the other. So the frames need no numbers.
//!
//! **Invariant:** the receiver gets a prefix of the sent frames, also when either connection loses its last ones.

use std::collections::VecDeque;

/// With more bytes in flight, a link leaves the shared path: 16 KiB. That is half of the smallest window, so a saturated link
/// always does.
pub(super) const SHARED_BYTES_MAX: usize = 16 << 10;
/// A link takes the shared path after this many frames in a row with at most half of these bytes in flight.
const LIGHT_FRAMES_MIN: u32 = 4;

/// A connection on which the frames of a link travel.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Path {
    /// The connection of this link alone. Each link begins on it.
    #[default]
    Own,
    /// The connection of all links between the two nodes.
    Shared,
}

/// Chooses the path for each frame of one sender.
#[derive(Clone, Default, Debug)]
pub struct PathChoice {
    path: Path,
    light_frames: u32,
}

/// Restores the order of the frames at the receiver.
#[derive(Clone, Default, Debug)]
pub struct PathMerge<T> {
    path: Path,
    own: VecDeque<T>,
    shared: VecDeque<T>,
}

impl Path {
    fn other(self) -> Self {
        match self {
            Self::Own => Self::Shared,
            Self::Shared => Self::Own,
        }
    }
}

impl PathChoice {
    /// Returns the path on which the caller must first send an empty frame, if any, and the path for this frame.
    ///
    /// `in_flight_bytes` includes the frame. `may_share` is false while the shared path is unproven or unwanted.
    pub fn choose(&mut self, in_flight_bytes: usize, may_share: bool) -> (Option<Path>, Path) {
        let is_light = may_share && in_flight_bytes <= SHARED_BYTES_MAX / 2;
        self.light_frames = if is_light { self.light_frames.saturating_add(1) } else { 0 };
        let must_change = match self.path {
            Path::Own => self.light_frames >= LIGHT_FRAMES_MIN,
            Path::Shared => !may_share || in_flight_bytes > SHARED_BYTES_MAX,
        };
        let left = must_change.then_some(self.path);
        self.path = left.map_or(self.path, Path::other);
        (left, self.path)
    }
}

impl<T: AsRef<[u8]>> PathMerge<T> {
    /// Takes a frame that has arrived on `path`.
    pub fn push(&mut self, path: Path, frame: T) {
        self.queue(path).push_back(frame);
    }

    /// The next frame in the sender's order. `None` until it has arrived.
    pub fn pop(&mut self) -> Option<T> {
        loop {
            let frame = self.queue(self.path).pop_front()?;
            if !frame.as_ref().is_empty() {
                return Some(frame);
            }
            self.path = self.path.other();
        }
    }

    /// The path on which the next frame arrives.
    #[must_use]
    pub fn path(&self) -> Path {
        self.path
    }

    /// The number of frames from `path` that wait for their turn.
    #[must_use]
    pub fn waiting(&self, path: Path) -> usize {
        match path {
            Path::Own => self.own.len(),
            Path::Shared => self.shared.len(),
        }
    }

    fn queue(&mut self, path: Path) -> &mut VecDeque<T> {
        match path {
            Path::Own => &mut self.own,
            Path::Shared => &mut self.shared,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn link_shares_only_under_a_light_load() {
        let mut choice = PathChoice::default();
        let mut is_shared = |bytes, may_share| choice.choose(bytes, may_share).1 == Path::Shared;
        assert_eq!([100; 4].map(|bytes| is_shared(bytes, true)), [false, false, false, true]);
        assert!(is_shared(SHARED_BYTES_MAX, true));
        assert!(!is_shared(SHARED_BYTES_MAX + 1, true));
        assert_eq!([100; 4].map(|bytes| is_shared(bytes, true)), [false, false, false, true]);
        assert!(!is_shared(100, false));
    }

    proptest! {
        #[test]
        fn receiver_gets_a_prefix_in_any_order_of_arrival(
            loads in prop::collection::vec(prop_oneof![5 => Just(100_usize), 1 => Just(100_000)], 0..200),
            arrivals in prop::collection::vec(any::<bool>(), 0..500),
        ) {
            let mut choice = PathChoice::default();
            let mut sent = [VecDeque::new(), VecDeque::new()];
            for (number, bytes) in (0_u8..).zip(&loads) {
                let (left, path) = choice.choose(*bytes, true);
                left.into_iter().for_each(|left| sent[left as usize].push_back(Vec::new()));
                sent[path as usize].push_back(vec![number]);
            }
            let mut merge = PathMerge::default();
            let mut received = Vec::new();
            for path in arrivals.into_iter().map(|is_own| if is_own { Path::Own } else { Path::Shared }) {
                sent[path as usize].pop_front().into_iter().for_each(|frame| merge.push(path, frame));
                received.extend(std::iter::from_fn(|| merge.pop()).flatten());
            }
            prop_assert!(received.iter().copied().eq((0..=u8::MAX).take(received.len())));
            prop_assert_eq!(received.len() == loads.len(), sent.iter().all(VecDeque::is_empty));
        }
    }
}
