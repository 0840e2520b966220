//! Tracks each link to a follower: the frames that the leader has sent, and the follower's acknowledgements.
//!
//! There is one link per follower, for all vbuckets that it shares with this shard. The leader numbers its frames. An
//! acknowledgement covers all frames up to its number. Each vbucket passes three stages on a link:
//!
//! 1. *Asked*: the leader asks where the follower's log ends.
//! 2. *Behind*: a `Begin` frame has told the follower at which offset its log continues. The leader sends the missing
//!    messages.
//! 3. *Live*: the follower gets every block when it is sealed.
//!
//! For each vbucket, the leader ignores acknowledgements of frames that it sent before the latest `Begin`. `Begin` can
//! truncate the follower's log, so the follower may no longer hold those messages. They must not advance the high
//! watermark.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::block::{BlockSeq, Run};
use broky_proto::data_v1::Committed;
use broky_proto::id::{Member, Offset, VBucketCount, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::flow::{Flow, STALL_MAX, Sample};
use super::paths::SHARED_BYTES_MAX;
use super::strain::Strain;

/// The usual size of a frame with data that a follower lacks from the past: 256 KiB.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;
/// After this time without progress, the follower of a link joins no ISR. The link itself can get more time.
const STUCK_AFTER: Duration = Duration::from_secs(2);

/// The stage of a vbucket's replication on a link to a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// The follower holds no copy of the vbucket, or this shard does not lead the vbucket.
    Absent,
    /// The leader asks, or will ask, where the follower's log ends.
    Asked,
    /// The leader sends the messages that the follower lacks.
    Behind {
        /// The number of the frame that told the follower at which offset its log continues.
        begun: u64,
        /// The offset that the leader sends next.
        next: Offset,
        /// How soon the leader sends them.
        turn: Turn,
    },
    /// The follower gets every block when it is sealed.
    Live {
        /// The number of the frame that told the follower at which offset its log continues.
        begun: u64,
        /// The number of the frame that carried the vbucket's deduplication state: the last sequences of its producers.
        synced: u64,
    },
}

/// How soon the leader sends the messages that a follower lacks in a vbucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// The vbucket waits for the leader's next scan of the committed blocks.
    Waits,
    /// The leader sends the missing messages in its current scan of the committed blocks.
    InPass,
    /// The follower lacks no committed message. So the leader need not scan the committed blocks, and sends the
    /// uncommitted messages at once.
    Now,
}

impl Stage {
    fn begun(self) -> Option<u64> {
        match self {
            Self::Absent | Self::Asked => None,
            Self::Behind { begun, .. } | Self::Live { begun, .. } => Some(begun),
        }
    }

    /// Whether the vbucket is [`Stage::Live`], and its latest catch-up began after frame `seq`. If so, the follower may
    /// have got the messages of that frame again in a later frame.
    pub fn is_newer_than(self, seq: u64) -> bool {
        matches!(self, Self::Live { begun, .. } if begun > seq)
    }

    /// Whether the leader still sends missing messages.
    pub fn is_behind(self) -> bool {
        matches!(self, Self::Behind { .. })
    }

    /// Whether the follower gets every sealed block.
    pub fn is_live(self) -> bool {
        matches!(self, Self::Live { .. })
    }
}

/// The follower's log end offsets after it has stored a frame. When the frame is acknowledged, the leader records these
/// offsets as the follower's progress.
#[derive(Clone, Debug)]
pub enum Ends {
    /// The frame changes no log.
    Nothing,
    /// The logs end after these runs.
    Runs(Arc<[Run]>),
    /// The logs end at these offsets.
    Offsets(Vec<(VBucketId, Offset)>),
}

impl Ends {
    fn for_each(&self, mut take: impl FnMut(VBucketId, Offset)) {
        match self {
            Self::Nothing => {}
            Self::Runs(runs) => runs.iter().for_each(|run| take(run.vbucket, run.end())),
            Self::Offsets(offsets) => offsets.iter().for_each(|(vbucket, end)| take(*vbucket, *end)),
        }
    }
}

#[derive(Debug)]
struct SentFrame {
    seq: u64,
    sent_at: Timestamp,
    bytes: usize,
    /// The unacknowledged bytes before this frame, when it was sent.
    ahead_bytes: usize,
    is_catch_up: bool,
    /// Whether the frame is small enough for the shared path.
    is_light: bool,
    ends: Ends,
}

/// The frames that a follower has not acknowledged, oldest first, and their size.
#[derive(Debug, Default)]
struct InFlight {
    frames: VecDeque<SentFrame>,
    bytes: usize,
    catch_up_bytes: usize,
}

impl InFlight {
    fn push(&mut self, frame: SentFrame) {
        assert!(self.frames.back().is_none_or(|last| last.seq + 1 == frame.seq), "frame {} skips a number", frame.seq);
        self.bytes += frame.bytes;
        self.catch_up_bytes += if frame.is_catch_up { frame.bytes } else { 0 };
        self.frames.push_back(frame);
    }

    /// Removes the oldest frame if its number is at most `seq`.
    fn pop_through(&mut self, seq: u64) -> Option<SentFrame> {
        let frame = self.frames.pop_front_if(|frame| frame.seq <= seq)?;
        self.bytes -= frame.bytes;
        self.catch_up_bytes -= if frame.is_catch_up { frame.bytes } else { 0 };
        assert!(self.catch_up_bytes <= self.bytes, "{} of {} bytes catch up", self.catch_up_bytes, self.bytes);
        assert!(self.bytes == 0 || !self.frames.is_empty(), "{} bytes are in flight without a frame", self.bytes);
        Some(frame)
    }
}

/// The retained values that the leader must still send separately: those at the offsets `[next, below)`. The follower's
/// log starts at `below`, so no replicated block contains these values.
#[derive(Clone, Copy, Debug)]
pub struct Lacking {
    /// The lowest offset that the leader has not sent.
    pub next: Offset,
    /// The start of the follower's log.
    pub below: Offset,
}

/// How far the leader has sent a vbucket's retained values to a follower.
#[derive(Clone, Copy, Debug)]
enum OlderValues {
    Lacking(Lacking),
    /// All retained values are sent. The frame with this number carried the last ones.
    Sent(u64),
}

/// The progress of a *pass*, in which the leader reads the committed blocks and sends the messages that the follower
/// lacks.
#[derive(Clone, Copy, Debug)]
pub struct Pass {
    /// The next block to read.
    pub at: BlockSeq,
}

/// The commits that the leader has not yet reported to the follower.
#[derive(Debug, Default)]
pub struct Notices {
    /// The numbers of fully committed frames.
    pub seqs: Vec<u64>,
    /// New high watermarks of single vbuckets.
    pub highs: Vec<(VBucketId, Offset)>,
}

impl Notices {
    /// Whether the follower knows all commits.
    pub fn is_empty(&self) -> bool {
        self.seqs.is_empty() && self.highs.is_empty()
    }

    /// Moves the unreported commits into one message for the follower. `None` if there are none.
    pub fn take(&mut self) -> Option<Committed> {
        if self.is_empty() {
            return None;
        }
        let (seqs, highs) = (std::mem::take(&mut self.seqs), std::mem::take(&mut self.highs));
        Some(Committed {
            seqs,
            vbuckets: highs.iter().map(|(vbucket, _)| u32::from(vbucket.0)).collect(),
            high_watermarks: highs.iter().map(|(_, high)| high.0).collect(),
        })
    }

    /// Like [`Notices::take`], but lends the message, so that the next notice needs no allocation.
    pub fn take_with<T>(&mut self, encode: impl FnOnce(Option<&Committed>) -> T) -> T {
        let committed = self.take();
        let encoded = encode(committed.as_ref());
        if let Some(Committed { seqs, .. }) = committed {
            self.seqs = seqs;
            self.seqs.clear();
        }
        encoded
    }
}

/// One link to a follower.
#[derive(Debug)]
pub struct Session {
    /// The follower's process.
    pub member: Member,
    stages: Vec<Stage>,
    /// Number of vbuckets that the follower replicates on this link, but has not caught up with.
    unsettled: usize,
    next_seq: u64,
    acknowledged: u64,
    /// The number of the last frame that carried the deduplication state of a vbucket.
    synced: u64,
    /// The number of the last frame that was sent before a vbucket changed its stage.
    staged: u64,
    in_flight: InFlight,
    /// When the follower last showed progress.
    heard_at: Timestamp,
    /// When bytes of the follower's process last arrived on any replication link of this node.
    pub node_heard_at: Timestamp,
    flow: Flow,
    /// The load of the link in the current period.
    pub strain: Strain,
    /// Whether the follower has yet to answer a request for its log ends.
    pub is_asked: bool,
    /// When the leader last sent a numbered frame.
    pub last_sent: Timestamp,
    /// Whether, since the last tick, the leader has sent a frame that changes the follower's logs.
    pub has_sent_messages: bool,
    /// The commits to report with the next frame.
    pub notices: Notices,
    /// Whether the follower's node has subscribers. If so, the leader sends commit notices at once, because the
    /// follower delivers only committed messages.
    pub is_read: bool,
    /// The running catch-up.
    pub pass: Option<Pass>,
    /// The bytes of catch-up work that this link may still do until the next tick. This limits the rate of catch-up.
    /// Each block that the leader scans for missing messages reduces the value.
    pub allowance: usize,
    /// Whether the follower may be ready to join the ISR of some vbuckets.
    pub has_joiners: bool,
    /// Vbuckets with retained values that the follower lacks or has not acknowledged.
    values: BTreeMap<VBucketId, OlderValues>,
    /// Vbuckets that stay [`Stage::Asked`], because the follower keeps its older copy during a recovery, or lacks room.
    pub spares: BTreeSet<VBucketId>,
    /// For vbuckets that are behind: the offset from which the follower lacks producers and keys. A follower of 0.7.0 names none.
    pub lacks_producers_from: BTreeMap<VBucketId, Offset>,
}

impl Session {
    /// A link on which no vbucket is replicated yet.
    pub fn new(member: Member, vbuckets: VBucketCount, now: Timestamp, window_bytes_max: usize) -> Self {
        Self {
            member,
            stages: vec![Stage::Absent; vbuckets.len()],
            unsettled: 0,
            // Start at 1, because an acknowledgement of 0 means that no frame has arrived.
            next_seq: 1,
            acknowledged: 0,
            synced: 0,
            staged: 0,
            in_flight: InFlight::default(),
            heard_at: now,
            node_heard_at: now,
            flow: Flow::new(now, window_bytes_max),
            strain: Strain::default(),
            is_asked: false,
            last_sent: now,
            has_sent_messages: false,
            notices: Notices::default(),
            is_read: false,
            pass: None,
            allowance: 0,
            has_joiners: false,
            values: BTreeMap::new(),
            spares: BTreeSet::new(),
            lacks_producers_from: BTreeMap::new(),
        }
    }

    /// The stage of a vbucket on this link.
    pub fn stage(&self, vbucket: VBucketId) -> Stage {
        self.stages.get(usize::from(vbucket.0)).copied().unwrap_or(Stage::Absent)
    }

    /// Moves a vbucket to another stage.
    pub fn set_stage(&mut self, vbucket: VBucketId, stage: Stage) {
        let begun = stage.begun().unwrap_or(0);
        assert!(begun <= self.next_seq, "vbucket {vbucket} begins at frame {begun}, after frame {}", self.next_seq);
        self.spares.remove(&vbucket);
        let is_unsettled = |stage: Stage| matches!(stage, Stage::Asked | Stage::Behind { .. });
        match stage {
            Stage::Live { synced, .. } => self.synced = self.synced.max(synced),
            Stage::Absent | Stage::Asked => drop(self.values.remove(&vbucket)),
            Stage::Behind { .. } => {}
        }
        if let Some(known) = self.stages.get_mut(usize::from(vbucket.0)) {
            let before = std::mem::replace(known, stage);
            if std::mem::discriminant(&before) != std::mem::discriminant(&stage) {
                self.staged = self.next_seq - 1;
            }
            self.unsettled = self.unsettled + usize::from(is_unsettled(stage)) - usize::from(is_unsettled(before));
        }
    }

    /// Whether the follower has acknowledged a vbucket's deduplication state and all its retained values. Without the
    /// deduplication state, the follower would store retries twice after becoming the leader.
    pub fn is_synced(&self, vbucket: VBucketId) -> bool {
        matches!(self.stage(vbucket), Stage::Live { synced, .. } if synced <= self.acknowledged)
            && !self.values.contains_key(&vbucket)
    }

    /// Notes that the leader must send the follower each retained value of the vbucket with an offset less than
    /// `below`.
    pub fn lack_values(&mut self, vbucket: VBucketId, below: Offset) {
        self.values.insert(vbucket, OlderValues::Lacking(Lacking { next: Offset::ZERO, below }));
    }

    /// The retained values that the leader has to send.
    pub fn lacking(&self) -> impl Iterator<Item = (VBucketId, Lacking)> {
        self.values.iter().filter_map(|(vbucket, values)| match values {
            OlderValues::Lacking(lacking) => Some((*vbucket, *lacking)),
            OlderValues::Sent(_) => None,
        })
    }

    /// Records that the leader's next frame carries retained values of a vbucket. `next` is the offset of the first
    /// value that did not fit, or `None` if the frame carries the last value.
    pub fn note_values(&mut self, vbucket: VBucketId, next: Option<Offset>) {
        let seq = self.next_seq;
        self.values.entry(vbucket).and_modify(|values| match (next, &mut *values) {
            (Some(next), OlderValues::Lacking(lacking)) => lacking.next = next,
            (None, _) | (_, OlderValues::Sent(_)) => *values = OlderValues::Sent(seq),
        });
    }

    /// Whether the follower has caught up in all vbuckets on this link. It must also have acknowledged each vbucket's
    /// deduplication state and retained values.
    pub fn is_synced_throughout(&self) -> bool {
        self.is_settled() && self.synced <= self.acknowledged && self.values.is_empty()
    }

    /// Restarts the time-out of all unacknowledged frames.
    pub fn restart_timeouts(&mut self, now: Timestamp) {
        self.heard_at = now;
    }

    /// Whether a frame is unacknowledged, and the follower has shown no progress for too long.
    pub fn is_silent(&self, now: Timestamp) -> bool {
        let is_heard = now.since(self.node_heard_at) < self.flow.silence_max();
        let limit = match is_heard {
            true if Bug::TrustOtherLinks.is_planted() => Duration::MAX,
            // No commit waits for these frames.
            true if self.in_flight.frames.iter().all(|frame| matches!(frame.ends, Ends::Nothing)) => STALL_MAX,
            true => self.flow.stall_max(),
            false => self.flow.silence_max(),
        };
        self.waits_since().is_some_and(|since| now.since(since.max(self.heard_at)) >= limit)
    }

    /// Whether the follower has shown no progress for [`STUCK_AFTER`], although a frame is unacknowledged.
    pub fn is_stuck(&self, now: Timestamp) -> bool {
        self.waits_since().is_some_and(|since| now.since(since.max(self.heard_at)) >= STUCK_AFTER)
    }

    /// Whether frames are in flight that the follower needs before a vbucket can reach its next stage.
    pub fn is_attaching(&self) -> bool {
        self.acknowledged < self.staged.max(self.synced)
    }

    /// Replaces the upper limit of the window.
    pub fn limit_window(&mut self, bytes_max: usize) {
        self.flow.limit_window(bytes_max);
    }

    /// Whether new blocks fill the window.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.in_flight_bytes() >= self.flow.window_bytes()
    }

    /// The number that the next frame gets.
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Whether the follower has caught up in all vbuckets on this link, and so gets each new block.
    pub fn is_settled(&self) -> bool {
        self.unsettled == 0
    }

    /// The stage of each vbucket, ascending.
    pub fn stages(&self) -> impl Iterator<Item = (VBucketId, Stage)> {
        (0..=u16::MAX).map(VBucketId).zip(self.stages.iter().copied())
    }

    /// Gives a frame its number, and records that the leader sent it.
    pub fn send(&mut self, now: Timestamp, bytes: usize, is_catch_up: bool, ends: Ends) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.has_sent_messages |= !matches!(ends, Ends::Nothing);
        self.in_flight.push(SentFrame {
            seq,
            sent_at: now,
            bytes,
            ahead_bytes: self.in_flight.bytes,
            is_catch_up,
            is_light: self.in_flight.bytes + bytes <= SHARED_BYTES_MAX,
            ends,
        });
        self.last_sent = now;
        seq
    }

    /// Handles the acknowledgement of all frames up to `seq`. Calls `holds` with each vbucket in these frames, and the
    /// offset that the follower's log has reached.
    ///
    /// Returns false when the follower breaks the protocol: the leader never sent a frame with the number `seq`.
    pub fn handle_ack(&mut self, now: Timestamp, seq: u64, mut holds: impl FnMut(VBucketId, Offset)) -> bool {
        if seq >= self.next_seq {
            return false;
        }
        // The follower only reports arriving bytes. They may belong to later frames on the link's own connection, which
        // wait for a light frame on a stalled shared one.
        if seq <= self.acknowledged && self.in_flight.frames.front().is_some_and(|oldest| oldest.is_light) {
            return true;
        }
        self.acknowledged = self.acknowledged.max(seq);
        self.values.retain(|_, values| !matches!(values, OlderValues::Sent(sent) if *sent <= seq));
        self.heard_at = now;
        if let Some(since) = self.waits_since() {
            self.flow.note_delay(now, now.since(since));
        }
        let bytes_before = self.in_flight.bytes;
        while let Some(frame) = self.in_flight.pop_through(seq) {
            if frame.seq == seq {
                let delay = now.since(frame.sent_at);
                let sample = Sample { delay, frame_bytes: frame.bytes, ahead_bytes: frame.ahead_bytes };
                self.flow.handle_sample(now, sample);
                self.strain.note_sample(sample, bytes_before - self.in_flight.bytes, self.flow.round_trip());
            }
            let stages = &self.stages;
            frame.ends.for_each(|vbucket, end| {
                let begun = stages.get(usize::from(vbucket.0)).and_then(|stage| stage.begun());
                if begun.is_some_and(|begun| frame.seq >= begun) {
                    holds(vbucket, end);
                }
            });
        }
        let in_flight = self.in_flight.frames.len() as u64;
        assert_eq!(self.acknowledged + in_flight + 1, self.next_seq, "a frame is neither acknowledged nor in flight");
        true
    }

    /// When the oldest unacknowledged frame was sent.
    pub fn waits_since(&self) -> Option<Timestamp> {
        self.in_flight.frames.front().map(|frame| frame.sent_at)
    }

    /// All unacknowledged bytes.
    #[inline]
    pub fn unacknowledged_bytes(&self) -> usize {
        self.in_flight.bytes
    }

    /// The unacknowledged bytes, without the data for catching up.
    #[inline]
    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight.bytes - self.in_flight.catch_up_bytes
    }

    /// The size for the next frame with data that the follower lacks from the past. `None` while such data fills the window.
    pub fn catch_up_room(&self) -> Option<usize> {
        let bytes_max = self.flow.catch_up_bytes_max();
        (self.in_flight.catch_up_bytes < bytes_max).then(|| bytes_max.min(CHUNK_BYTES_MAX))
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::id::{Incarnation, NodeId};

    use super::*;

    /// Whether a link is stuck and silent after 3 s in which the follower reports bytes, but acknowledges no frame.
    fn after_reports(oldest_bytes: usize) -> (bool, bool) {
        let mut now = Timestamp::default();
        let member = Member { node: NodeId(1), incarnation: Incarnation(1) };
        let mut session = Session::new(member, VBucketCount::DEFAULT, now, 1 << 20);
        session.send(now, oldest_bytes, false, Ends::Offsets(Vec::new()));
        for _ in 0..12 {
            now = now.plus(Duration::from_millis(250));
            session.send(now, 20_000, false, Ends::Offsets(Vec::new()));
            session.node_heard_at = now;
            assert!(session.handle_ack(now, 0, |_, _| {}));
        }
        (session.is_stuck(now), session.is_silent(now))
    }

    #[test]
    fn arriving_bytes_are_progress_only_for_a_frame_that_is_too_large_for_the_shared_path() {
        assert_eq!(after_reports(SHARED_BYTES_MAX), (true, true));
        assert_eq!(after_reports(SHARED_BYTES_MAX + 1), (false, false));
    }
}
