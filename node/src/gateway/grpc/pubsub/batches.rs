//! `PubSub.Subscribe`: converts deliveries to batches.
//!
//! **Invariant:** the token of a batch passes exactly the messages and gaps of this batch and of earlier ones. A stream can break
//! only between two batches. So a program that resumes with its last token misses nothing, and gets nothing twice.
//!
//! The first batch has a token even without a message, and so has each later move of the position. Otherwise a quiet
//! subscription would resume too late, or report the eviction of messages that it never wanted. A subscription that starts with
//! the retained values has no token until it has them all.

use std::task::{Context, Poll};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame::{self, PREFIX_LEN};
use broky_proto::id::VBucketCount;
use broky_proto::limits::{BATCH_BYTES_MAX, DELIVERY_BYTES_MAX};
use broky_proto::pubsub_v1::{Batch, SubscribeRequest, subscribe_request};
use broky_proto::v1::{self, ErrorCode, start::Start};
use broky_proto::wire::{Fields, Part};
use broky_ring::level::Level;
use bytes::Bytes;
use prost::Message as _;

use super::message;
use crate::gateway::deliveries::{Deliveries, Item};
use crate::gateway::position::{IdError, Position, SUFFIX_CHANGES_MAX, suffix_of, trimmed};
use crate::memory::account::{Charge, Purpose};
use crate::worker::{Session, Subscriber};

/// A batch takes no further message at this size.
const BATCH_BYTES: usize = 32 << 10;
/// A poll yields to other tasks after this many items.
const ITEMS_MAX: usize = 256;
/// About the bytes that a batch with one message has besides the stored message and the token.
const FRAMING_BYTES: usize = 48;
/// The memory of a vbucket's offset: once plain, and once packed.
const OFFSET_BYTES: usize = 14;

/// The stream of a subscription.
pub(super) struct Batches {
    deliveries: Deliveries,
    builder: Builder,
    /// An item that must follow the batch before it.
    postponed: Option<Result<Item<Bytes>, Refusal>>,
    _charge: Charge,
}

/// Collects the next batch, and keeps the position after it.
struct Builder {
    /// The encoded messages, after room for the gRPC prefix. Empty without a message.
    messages: Vec<u8>,
    /// The other fields.
    batch: Batch,
    cluster_id: Bytes,
    /// The next offset of each vbucket. A node can repeat messages after a resume.
    offsets: Vec<u64>,
    /// `None` when the reader wants no tokens.
    position: Option<Position>,
    /// Whether the position is whole. A token without a vbucket would continue with the next live message there.
    is_confirmed: bool,
    awaits_values: bool,
    /// Whether a batch is due even without news. A live reader must learn from when on it misses nothing.
    owes_first: bool,
    /// The reader gets no message that was stored before this time, in Unix nanoseconds.
    since_ns: i64,
    /// Whether the position has changed since the last token.
    has_moved: bool,
    /// `None` unless the reader appends suffixes to its token.
    suffix: Option<Suffix>,
}

/// The changes of a position since the last batch.
#[derive(Default)]
struct Suffix {
    changes: Vec<(u16, u64)>,
    /// The number of changes that the reader's token can still take. Zero when the next batch needs a whole token.
    room: usize,
}

impl Batches {
    pub(super) async fn open(
        session: &Session,
        request: SubscribeRequest,
        agent: &str,
        deadline: Option<Duration>,
    ) -> Result<Self, Refusal> {
        let SubscribeRequest {
            patterns,
            start,
            resume_token,
            key_partitions,
            omit_tokens,
            name,
            short_tokens,
            since_ms,
        } = request;
        // An older node does not announce the resumes that it gets.
        let shows_progress = !name.is_empty() && !omit_tokens && session.has_level(Level::KEEPING);
        let mut open = v1::Open {
            patterns: patterns.into_iter().map(Bytes::from).collect(),
            key_partitions: key_partitions.into_iter().map(Bytes::from).collect(),
            name: if name.is_empty() { agent.to_owned() } else { name },
            ..v1::Open::default()
        };
        let start = start_of(&open, (start, since_ms), &resume_token, session.vbuckets())?;
        let new_position = if session.has_level(Level::KEEPING) { Position::with_patterns } else { Position::new };
        let position = (!omit_tokens).then(|| new_position(&open));
        let subscriber = Subscriber::new(session.user_name(), &open, deadline.filter(|_| shows_progress));
        open.start = Some(v1::Start { start: Some(start.clone()) });
        let (mut deliveries, confirmed) = Deliveries::open(session, open).await?;
        deliveries.leave_when_aside();
        let charge = session.account().take(Purpose::Reader, confirmed.vbuckets as usize * OFFSET_BYTES)?;
        subscriber.into_iter().for_each(|subscriber| deliveries.await_resume(subscriber));
        let suffix = short_tokens.then(Suffix::default);
        let since_ns = if since_ms == 0 { i64::MIN } else { since_ms.saturating_mul(1_000_000) };
        let builder = Builder { suffix, since_ns, ..Builder::new(&confirmed, &start, position) };
        Ok(Self { deliveries, builder, postponed: None, _charge: charge })
    }

    /// The next batch with its gRPC prefix, or the error that ends the subscription.
    pub(super) fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Refusal>> {
        let Self { deliveries, builder, postponed, .. } = self;
        for taken in 1..=ITEMS_MAX {
            let Poll::Ready(item) = postponed.take().map_or_else(|| deliveries.poll_encoded(cx), Poll::Ready) else {
                break;
            };
            builder.make_room_for(&item);
            if builder.must_end_before(&item)
                && let Some(batch) = builder.take()
            {
                *postponed = Some(item);
                return Poll::Ready(Ok(batch));
            }
            builder.add(item?);
            if taken == ITEMS_MAX {
                cx.waker().wake_by_ref();
            }
        }
        builder.take().map_or(Poll::Pending, |batch| Poll::Ready(Ok(batch)))
    }
}

impl Builder {
    fn new(confirmed: &v1::Confirmed, start: &Start, position: Option<Position>) -> Self {
        let mut builder = Self {
            batch: Batch::default(),
            messages: Vec::new(),
            // Without a copy, the stream would keep the whole confirmation with its cursors.
            cluster_id: Bytes::copy_from_slice(&confirmed.cluster_id),
            offsets: vec![0; confirmed.vbuckets as usize],
            position,
            is_confirmed: false,
            awaits_values: matches!(start, Start::Latest(_)),
            owes_first: matches!(start, Start::Live(_)),
            since_ns: i64::MIN,
            has_moved: true,
            suffix: None,
        };
        if let Start::Resume(resume) = start {
            builder.advance_all(&resume.cursors);
        }
        builder
    }

    /// Beside a large message, only a suffix fits into the 4 MiB that a stock client accepts. So a whole token must precede it.
    fn make_room_for(&mut self, item: &Result<Item<Bytes>, Refusal>) {
        if matches!(item, Ok(Item::Message(_, message)) if is_large(message))
            && let Some(suffix) = self.suffix.as_mut().filter(|suffix| suffix.room < 2)
        {
            suffix.room = 0;
            self.has_moved = true;
        }
    }

    fn must_end_before(&self, item: &Result<Item<Bytes>, Refusal>) -> bool {
        match item {
            Ok(Item::Message(_, message)) if is_large(message) => true,
            Ok(Item::Message(_, message)) => {
                !self.messages.is_empty() && self.messages.len() + message.len() > BATCH_BYTES
            }
            Ok(Item::Gaps(_)) => !self.messages.is_empty(),
            Ok(Item::Rest(_)) => is_large(&self.messages),
            Err(_) => true,
        }
    }

    fn add(&mut self, item: Item<Bytes>) {
        match item {
            Item::Gaps(gaps) => gaps.iter().for_each(|gap| self.add_gap(gap)),
            Item::Message(part, message) => self.add_message(part, &message),
            Item::Rest(rest) => {
                self.batch.expired += rest.expired;
                self.advance_all(&rest.cursors);
                self.is_confirmed = true;
                self.awaits_values &= !rest.has_latest;
            }
        }
    }

    fn add_message(&mut self, part: Part, stored: &[u8]) {
        let Ok(fields) = Fields::scan(stored) else { unreachable!("the delivery was scanned") };
        if part == Part::Messages && self.advance(fields.vbucket, fields.offset.saturating_add(1)) == 0 {
            return;
        }
        if fields.ts_broker < self.since_ns {
            return;
        }
        if self.messages.is_empty() {
            let token_bytes = self.position.as_ref().filter(|_| self.suffix.is_none()).map_or(0, Position::id_bytes);
            self.messages.reserve(PREFIX_LEN + stored.len() + token_bytes + FRAMING_BYTES);
            self.messages.resize(PREFIX_LEN, 0);
        }
        message::append(stored, &fields, &mut self.messages);
    }

    fn add_gap(&mut self, gap: &v1::Gap) {
        let missed = self.advance(gap.vbucket, gap.to).min(gap.to.saturating_sub(gap.from));
        if missed > 0 {
            message::add_gap(&mut self.batch.gaps, gap, missed);
        }
    }

    fn advance_all(&mut self, cursors: &[v1::Cursor]) {
        for cursor in cursors {
            self.advance(cursor.vbucket, cursor.offset);
        }
    }

    /// Moves a vbucket to `offset`, unless it is further already. Returns the distance.
    fn advance(&mut self, vbucket: u32, offset: u64) -> u64 {
        let Some(known) = self.offsets.get_mut(vbucket as usize) else { return 0 };
        let distance = offset.saturating_sub(*known);
        *known += distance;
        // A cluster of an early release begins at offset 0, and the position needs these cursors too.
        if let Some(position) = self.position.as_mut().filter(|_| distance > 0 || !self.is_confirmed) {
            position.advance(vbucket, offset);
            self.suffix.iter_mut().for_each(|suffix| suffix.add(vbucket, offset));
            self.has_moved = true;
        }
        distance
    }

    /// `None` when the reader would learn nothing.
    fn take(&mut self) -> Option<Bytes> {
        let position = self.position.as_mut().filter(|_| !self.awaits_values);
        let has_news =
            !self.messages.is_empty() || self.batch != Batch::default() || self.has_moved && position.is_some();
        if !self.is_confirmed || !std::mem::take(&mut self.owes_first) && !has_news {
            return None;
        }
        if let Some(position) = position {
            match &mut self.suffix {
                Some(suffix) if suffix.room > 0 => self.batch.token_suffix = suffix.take(),
                Some(suffix) => {
                    *suffix = Suffix { changes: Vec::new(), room: SUFFIX_CHANGES_MAX };
                    self.batch.resume_token = position.id(&self.cluster_id);
                }
                None => self.batch.resume_token = position.quick_id(&self.cluster_id),
            }
            self.has_moved = false;
        }
        let (mut batch, mut framed) = (std::mem::take(&mut self.batch), std::mem::take(&mut self.messages));
        // The next batch follows at once, and has the token.
        if framed.len() + batch.encoded_len() > PREFIX_LEN + BATCH_BYTES_MAX && !batch.resume_token.is_empty() {
            batch.resume_token.clear();
            self.suffix.iter_mut().for_each(|suffix| suffix.room = 0);
            self.has_moved = true;
        }
        framed.reserve_exact(PREFIX_LEN + batch.encoded_len());
        framed.resize(framed.len().max(PREFIX_LEN), 0);
        batch.encode_raw(&mut framed);
        let prefix = frame::prefix(framed.len() - PREFIX_LEN);
        framed.split_at_mut(PREFIX_LEN).0.copy_from_slice(&prefix);
        // The charge counts only the length.
        framed.shrink_to(framed.len() + framed.len() / 4);
        Some(framed.into())
    }
}

impl Suffix {
    fn add(&mut self, vbucket: u32, offset: u64) {
        let Some(vbucket) = u16::try_from(vbucket).ok().filter(|_| self.room > 0) else { return self.room = 0 };
        match self.changes.last_mut() {
            Some((last, known)) if *last == vbucket => *known = offset,
            Some(_) | None => {
                self.changes.push((vbucket, offset));
                self.room -= 1;
            }
        }
    }

    fn take(&mut self) -> String {
        let suffix = if self.changes.is_empty() { String::new() } else { suffix_of(&self.changes) };
        self.changes.clear();
        suffix
    }
}

fn is_large(message: &[u8]) -> bool {
    message.len() > DELIVERY_BYTES_MAX
}

fn start_of(
    open: &v1::Open,
    (start, since_ms): (i32, i64),
    resume_token: &str,
    vbuckets: VBucketCount,
) -> Result<Start, Refusal> {
    if !trimmed(resume_token.as_bytes()).is_empty() {
        return Position::resume_changed(resume_token.as_bytes(), open, vbuckets).map(Start::Resume).map_err(bad_token);
    }
    match subscribe_request::Start::try_from(start) {
        Ok(subscribe_request::Start::Latest) if since_ms != 0 => {
            Err(Refusal::new(ErrorCode::Malformed, "give either LATEST or since_ms"))
        }
        Ok(subscribe_request::Start::Live) if since_ms != 0 => Ok(Start::Earliest(v1::Earliest {})),
        Ok(subscribe_request::Start::Live) => Ok(Start::Live(v1::Live {})),
        Ok(subscribe_request::Start::Earliest) => Ok(Start::Earliest(v1::Earliest {})),
        Ok(subscribe_request::Start::Latest) => Ok(Start::Latest(v1::Latest::default())),
        Err(_) => Err(Refusal::new(ErrorCode::Malformed, "start must be LIVE, EARLIEST or LATEST")),
    }
}

fn bad_token(error: IdError) -> Refusal {
    let reason = match error {
        IdError::Damaged => "the resume_token is no token of this service, or is cut or altered",
        IdError::Version(_) => "the resume_token is from a newer version of broky",
        IdError::OtherKeys => "the resume_token belongs to another subscription: its patterns match none of these keys",
        IdError::OtherSubscription => {
            "the resume_token belongs to a subscription that lacked some of these key_partitions"
        }
    };
    Refusal::new(ErrorCode::Malformed, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn builder(start: &Start) -> Builder {
        let confirmed = v1::Confirmed { cluster_id: vec![7; 16].into(), vbuckets: 2, ..v1::Confirmed::default() };
        let mut builder = Builder::new(&confirmed, start, Some(Position::new(&v1::Open::default())));
        builder.add(Item::Rest(v1::Delivery { cursors: vec![cursor(0, 0), cursor(1, 5)], ..v1::Delivery::default() }));
        builder
    }

    fn cursor(vbucket: u32, offset: u64) -> v1::Cursor {
        v1::Cursor { vbucket, offset, ..v1::Cursor::default() }
    }

    fn message(part: Part, offset: u64) -> Item<Bytes> {
        Item::Message(part, v1::Message { vbucket: 1, offset, ..v1::Message::default() }.encode_to_vec().into())
    }

    fn take(builder: &mut Builder) -> Batch {
        Batch::decode(builder.take().unwrap().slice(PREFIX_LEN..)).unwrap()
    }

    fn cursors_of(batch: &Batch) -> Vec<v1::Cursor> {
        Position::resume(batch.resume_token.as_bytes(), &v1::Open::default(), 2).unwrap().cursors
    }

    #[test]
    fn lagging_node_repeats_neither_messages_nor_gaps() {
        let mut builder = builder(&Start::Resume(v1::Resume { cursors: vec![cursor(1, 8)], ..v1::Resume::default() }));
        builder.add(message(Part::Messages, 5));
        builder.add(Item::Gaps(vec![v1::Gap { vbucket: 1, from: 6, to: 10, ..v1::Gap::default() }]));
        builder.add(message(Part::Messages, 10));
        let batch = take(&mut builder);
        assert_eq!((batch.messages.len(), batch.gaps[0].messages), (1, 2));
        assert_eq!(cursors_of(&batch), [cursor(0, 0), cursor(1, 11)]);
        assert_eq!(builder.take(), None);
    }

    #[test]
    fn token_with_suffixes_is_exact_after_each_batch() {
        let mut builder = Builder { suffix: Some(Suffix::default()), ..builder(&Start::Live(v1::Live {})) };
        let (mut kept, mut whole_tokens) = (Batch::default(), 0);
        for offset in 5..300 {
            builder.add(message(Part::Messages, offset));
            let Batch { resume_token, token_suffix, .. } = take(&mut builder);
            whole_tokens += usize::from(!resume_token.is_empty());
            kept.resume_token = if resume_token.is_empty() { kept.resume_token + &token_suffix } else { resume_token };
            assert_eq!(cursors_of(&kept), [cursor(0, 0), cursor(1, offset + 1)]);
        }
        assert_eq!(whole_tokens, 3);
    }

    #[test]
    fn first_token_follows_the_last_value() {
        let mut builder = builder(&Start::Latest(v1::Latest::default()));
        builder.add(message(Part::Retained, 2));
        let values = take(&mut builder);
        assert_eq!((values.messages.len(), &*values.resume_token), (1, ""));
        builder.add(Item::Rest(v1::Delivery { has_latest: true, ..v1::Delivery::default() }));
        assert_eq!(cursors_of(&take(&mut builder)), [cursor(0, 0), cursor(1, 5)]);
    }
}
