//! A subscriber that checks each delivery against the protocol. Its only state is a position per vbucket.

use std::collections::BTreeMap;

use broky_proto::error::Refusal;
use broky_proto::frame::prefix;
use broky_proto::id::{Token, VBucketCount};
use broky_proto::v1::{self, ErrorCode, GapReason, OnSlow};
use broky_shard::ReaderId;
use bytes::Bytes;
use prost::Message as _;

use crate::log::{EPOCH, LINEAGE, Logs, is_wanted};

/// Start and end of the offsets of a vbucket that a shard's readers can see.
pub(crate) type Bounds = (u64, u64);

/// The state of a reader's subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// The next delivery has to be the confirmation.
    Opened,
    Reading,
    /// The reader was too slow and missed messages of this shard. It had asked to end the subscription in this case.
    Skipped(usize),
    /// The reader has no subscription, but may resume.
    Closed,
}

pub(crate) struct Reader {
    pub(crate) open: v1::Open,
    pub(crate) shard: usize,
    pub(crate) id: Option<ReaderId>,
    pub(crate) state: State,
    /// The next offset of each vbucket that can hold wanted messages.
    pub(crate) positions: BTreeMap<usize, u64>,
    /// Messages that the reader still allows; `None` without flow control.
    pub(crate) credit: Option<u64>,
    /// The shard had nothing to deliver, and has not woken the reader since.
    pub(crate) is_asleep: bool,
    /// The reader reads after each flush, so it must not miss a message.
    pub(crate) keeps_up: bool,
    pub(crate) received: u64,
    pub(crate) missed: u64,
    /// Per vbucket: the offsets that readers could see when the subscription was opened.
    opened: Vec<Bounds>,
    vbuckets: VBucketCount,
    shards: usize,
}

impl Reader {
    pub(crate) fn new(open: v1::Open, (shard, shards): (usize, usize), id: ReaderId, opened: Vec<Bounds>) -> Self {
        let credit = (open.credit > 0).then_some(open.credit);
        Self {
            open,
            shard,
            id: Some(id),
            state: State::Opened,
            positions: BTreeMap::new(),
            credit,
            is_asleep: false,
            keeps_up: false,
            received: 0,
            missed: 0,
            vbuckets: VBucketCount::new(u32::try_from(opened.len()).unwrap()).unwrap(),
            opened,
            shards,
        }
    }

    /// Continues the reader's positions with another subscription.
    pub(crate) fn resumed(&mut self, open: v1::Open, shard: usize, id: ReaderId, opened: Vec<Bounds>) {
        let next = Self::new(open, (shard, self.shards), id, opened);
        *self = Self { positions: std::mem::take(&mut self.positions), ..next };
    }

    /// Handles one frame. `bounds` returns the offsets of a vbucket that readers can see.
    pub(crate) fn take(&mut self, frame: &Bytes, logs: &Logs, bounds: impl Fn(usize) -> Bounds) {
        assert_eq!(frame[..5], prefix(frame.len() - 5), "the gRPC prefix tells the length");
        let delivery = v1::Delivery::decode(frame.slice(5..)).unwrap();
        let is_first = self.state == State::Opened;
        assert_eq!(delivery.confirmed.is_some(), is_first, "the first delivery, and no other, confirms");
        match self.state {
            State::Opened => self.state = State::Reading,
            State::Reading => {}
            // Other shards may still have their turn before the end.
            State::Skipped(shard) => {
                assert!(delivery.messages.iter().all(|it| it.vbucket as usize % self.shards != shard))
            }
            State::Closed => panic!("a frame after the end"),
        }
        if let Some(confirmed) = &delivery.confirmed {
            assert!(delivery.messages.is_empty(), "nothing comes with the confirmation");
            assert_eq!(confirmed.vbuckets, u32::from(self.vbuckets.get()));
            self.check_start(&delivery, logs);
        }
        for gap in &delivery.gaps {
            self.take_gap(gap, is_first, logs, &bounds);
        }
        for message in &delivery.messages {
            self.take_message(message, logs, &bounds);
        }
        for cursor in &delivery.cursors {
            self.take_cursor(cursor, logs, &bounds);
        }
    }

    /// Handles the end of the subscription.
    pub(crate) fn end(&mut self, refusal: &Refusal) {
        assert!(matches!(self.state, State::Skipped(_)) && refusal.code == ErrorCode::SlowSubscriber, "{refusal}");
    }

    /// Fails unless the reader has every message that it wants.
    pub(crate) fn check_drained(&self, logs: &Logs, bounds: impl Fn(usize) -> Bounds) {
        for (vbucket, position) in &self.positions {
            self.check_unwanted(*vbucket, *position, bounds(*vbucket).1, logs, "was read to the end without them");
        }
    }

    /// The cursors to resume from.
    pub(crate) fn cursors(&self) -> Vec<v1::Cursor> {
        let cursor = |(vbucket, offset): (&usize, &u64)| v1::Cursor {
            vbucket: u32::try_from(*vbucket).unwrap(),
            lineage: LINEAGE,
            epoch: EPOCH,
            offset: *offset,
        };
        self.positions.iter().map(cursor).collect()
    }

    /// Checks that the confirmation has a cursor for every vbucket with possible matches, at the requested start.
    fn check_start(&mut self, v1::Delivery { cursors, gaps, .. }: &v1::Delivery, logs: &Logs) {
        let partitions = self.open.key_partitions.iter();
        let narrowed: Vec<u16> = partitions.map(|kp| self.vbuckets.vbucket_of(Token::of(kp, kp)).0).collect();
        let wanted = self.vbuckets.iter().filter(|vbucket| narrowed.is_empty() || narrowed.contains(&vbucket.0));
        let reported = cursors.iter().map(|cursor| cursor.vbucket);
        assert!(
            wanted.map(|vbucket| u32::from(vbucket.0)).eq(reported),
            "a cursor for each vbucket that can be wanted"
        );
        for cursor in cursors {
            let vbucket = cursor.vbucket as usize;
            let (start, end) = self.opened[vbucket];
            match self.open.start.as_ref().and_then(|start| start.start.as_ref()) {
                None | Some(v1::start::Start::Live(_) | v1::start::Start::Latest(_)) => assert_eq!(cursor.offset, end),
                Some(v1::start::Start::Earliest(_)) => assert_eq!(cursor.offset, start),
                Some(v1::start::Start::Resume(_)) => {
                    let position = self.positions.get(&vbucket).copied();
                    if gaps.iter().any(|gap| gap.vbucket == cursor.vbucket) {
                        assert_eq!(cursor.offset, start);
                    } else {
                        assert_eq!(cursor.offset, position.unwrap_or(end));
                        self.check_unwanted(vbucket, cursor.offset.min(start), start, logs, "before a resume");
                    }
                }
            }
            self.positions.entry(vbucket).or_insert(cursor.offset);
        }
    }

    fn take_gap(&mut self, gap: &v1::Gap, is_first: bool, logs: &Logs, bounds: &impl Fn(usize) -> Bounds) {
        let vbucket = gap.vbucket as usize;
        let reason = if is_first { GapReason::Evicted } else { GapReason::Slow };
        let start = if is_first { self.opened[vbucket].0 } else { bounds(vbucket).0 };
        assert_eq!((gap.lineage, gap.reason()), (LINEAGE, reason));
        assert!(gap.from < gap.to, "an empty gap: {gap:?}");
        // Another shard may have evicted more while its frame waited.
        let has_waited = !is_first && vbucket % self.shards != self.shard;
        assert!(gap.to == start || has_waited && gap.to < start, "a gap ends where the log starts: {gap:?}, {start}");
        assert!(!self.keeps_up, "a reader that keeps up missed {gap:?}");
        self.move_to(vbucket, gap.from, logs, "before a gap");
        self.move_over(vbucket, gap.to);
        self.missed += gap.to - gap.from;
        if !is_first && self.open.on_slow() == OnSlow::Disconnect {
            self.state = State::Skipped(vbucket % self.shards);
        }
    }

    fn take_message(&mut self, message: &v1::Message, logs: &Logs, bounds: &impl Fn(usize) -> Bounds) {
        let (vbucket, offset) = (message.vbucket as usize, message.offset);
        let stored = logs.at(vbucket, offset).unwrap_or_else(|| panic!("{vbucket}/{offset} was never stored"));
        assert!(message == stored, "{vbucket}/{offset} is not what was stored there");
        assert!(is_wanted(&self.open.patterns, &self.open.key_partitions, message), "{vbucket}/{offset} is not wanted");
        assert!(offset < bounds(vbucket).1, "{vbucket}/{offset} is not committed");
        self.move_to(vbucket, offset, logs, "before a message");
        self.move_over(vbucket, offset + 1);
        self.received += 1;
        if let Some(credit) = &mut self.credit {
            *credit = credit.checked_sub(1).expect("no more messages than credit");
        }
    }

    fn take_cursor(&mut self, cursor: &v1::Cursor, logs: &Logs, bounds: &impl Fn(usize) -> Bounds) {
        let vbucket = cursor.vbucket as usize;
        assert_eq!((cursor.lineage, cursor.epoch), (LINEAGE, EPOCH));
        assert!(cursor.offset <= bounds(vbucket).1, "a cursor ahead of the log: {cursor:?}");
        self.move_to(vbucket, cursor.offset, logs, "before a cursor");
    }

    /// Moves forward. Fails when the reader wants one of the messages that it passes.
    fn move_to(&mut self, vbucket: usize, to: u64, logs: &Logs, what: &str) {
        let position = self.position(vbucket);
        assert!(position <= to, "vbucket {vbucket}: {to} {what} lies behind {position}");
        self.check_unwanted(vbucket, position, to, logs, what);
        self.move_over(vbucket, to);
    }

    fn move_over(&mut self, vbucket: usize, to: u64) {
        self.positions.insert(vbucket, to);
    }

    fn position(&self, vbucket: usize) -> u64 {
        *self.positions.get(&vbucket).unwrap_or_else(|| panic!("vbucket {vbucket} cannot be wanted"))
    }

    fn check_unwanted(&self, vbucket: usize, from: u64, to: u64, logs: &Logs, what: &str) {
        for message in logs.range(vbucket, from, to) {
            let is_wanted = is_wanted(&self.open.patterns, &self.open.key_partitions, message);
            assert!(!is_wanted, "{vbucket}/{} was skipped without a word ({what})", message.offset);
        }
    }
}
