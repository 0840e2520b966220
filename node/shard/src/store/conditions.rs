//! Decides on conditional writes: messages with `if_offset` or `if_absent`.
//!
//! The leader compares a condition with the end of its log, so uncommitted messages count. A duplicate gets its first outcome.
//!
//! **Invariant:** when a condition fails, no attempt of that message is ever committed. Otherwise its producer would apply an
//! update twice. So the rejection waits until the messages before it are committed. That is enough when one of them has replaced
//! the expected value. In the other cases, a new leader may have stored an earlier attempt. The leader then appends a *barrier*: a
//! message that no subscriber asks for. A deposed leader cannot commit it, and reports `unknown`.
//!
//! An earlier attempt can also arrive later, at another leader, when the condition holds again. So the barrier has the sequence of
//! the rejected message, under a second producer id: its *shadow*. Replicas remember shadows as they remember all producers.

use std::collections::{BTreeMap, BTreeSet};

use broky_delivery::effective_partition;
use broky_proto::id::{Numbered, Offset, ProducerEpoch, ProducerId, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::system;
use broky_proto::v1::{ErrorCode, Message, PushRequest};
use broky_proto::wire::{Entry, Fields, Terms, stored_messages};
use broky_replication::{Append, Verdict};
use bytes::Bytes;

use super::{Store, Storing};
use crate::logs::block::scan;
use crate::logs::open_block::Waiter;
use crate::outcome::reason::Reason;
use crate::outcome::{Exception, ExceptionKind, exception};

/// Any irregular number, so that ids which people choose are no shadows of each other.
const SHADOW_MASK: u64 = 0x6b1d_53c9_e07a_f48d;

/// For some keys: the fields of their last message with `retain`, committed or not.
#[derive(Default)]
pub(crate) struct Newest(BTreeMap<Vec<u8>, Option<Fields>>);

/// The state of a request with conditions.
pub(crate) struct Conditions {
    newest: Newest,
    /// The messages whose condition has failed, by their index in the request.
    unmet: Vec<(u32, VBucketId)>,
    barriers: BTreeMap<VBucketId, PushRequest>,
}

impl Newest {
    /// The last message with the key and the key_partition of `message`.
    fn of(&self, message: &[u8], fields: &Fields) -> Option<Fields> {
        *self.0.get(&identity(message, fields))?
    }

    /// Whether a stored message is the last one of its key.
    pub(crate) fn is(&self, message: &[u8]) -> bool {
        let fields = scan(message);
        self.of(message, &fields).is_some_and(|newest| newest.offset == fields.offset)
    }

    fn note(&mut self, message: &[u8], fields: Fields) {
        if fields.retain
            && let Some(newest) = self.0.get_mut(&identity(message, &fields))
        {
            *newest = Some(fields);
        }
    }
}

impl Conditions {
    /// Notes that the leader has stored a message of the request.
    pub(super) fn note_stored(&mut self, message: &[u8], offset: Offset, cluster_ns: i64) {
        self.newest.note(message, Fields { offset: offset.0, ts_cluster: cluster_ns, ..scan(message) });
    }

    pub(crate) fn take_barriers(&mut self) -> impl Iterator<Item = PushRequest> {
        std::mem::take(&mut self.barriers).into_values()
    }
}

impl Store<'_> {
    /// Finds the last messages with the keys of these messages. Reads the uncommitted blocks of their vbuckets once.
    pub(crate) fn newest<'m>(&mut self, messages: impl Iterator<Item = (VBucketId, &'m [u8])>) -> Newest {
        let mut newest = Newest::default();
        let mut vbuckets = BTreeSet::new();
        for (vbucket, message) in messages {
            let fields = scan(message);
            newest.0.insert(identity(message, &fields), self.retained.present(vbucket, message, &fields));
            vbuckets.insert(vbucket);
        }
        if Bug::IgnoreUncommitted.is_planted() {
            return newest;
        }
        let mut read = |encoded: &[u8]| {
            let scanned = stored_messages(encoded).flatten().filter_map(|(_, it)| Some((it, Fields::scan(it).ok()?)));
            scanned.for_each(|(message, fields)| newest.note(message, fields));
        };
        let pending = self.logs.pending.iter().map(|sealed| &sealed.block).filter(|block| block.has_retained);
        pending
            .filter(|block| block.runs.iter().any(|run| vbuckets.contains(&run.vbucket)))
            .for_each(|block| read(block.encoded()));
        for set in self.logs.writers.sets() {
            let open = self.logs.writers.open(set);
            open.with_retained()
                .filter(|_| vbuckets.iter().any(|vbucket| open.has(*vbucket)))
                .into_iter()
                .for_each(&mut read);
        }
        newest
    }

    #[cold]
    pub(super) fn begin_conditions(&mut self, request: &[u8], entries: &[Entry]) -> Box<Conditions> {
        let vbuckets = self.config.vbuckets;
        let newest =
            self.newest(entries.iter().map(|entry| (vbuckets.vbucket_of(entry.token), entry.message.of(request))));
        Box::new(Conditions { newest, unmet: Vec::new(), barriers: BTreeMap::new() })
    }

    /// Returns false when a message must not be stored because of its condition.
    pub(crate) fn meets_condition(&mut self, storing: &mut Storing<'_>, entry: &Entry, vbucket: VBucketId) -> bool {
        let Some(conditions) = &mut storing.conditions else { return true };
        let message = entry.message.of(storing.request);
        let fields = scan(message);
        let terms = Terms::of(message, &fields);
        let led = self.logs.replicas.at_mut(vbucket).as_mut().filter(|it| it.leader().is_some());
        let Some(replica) = led.filter(|_| terms.has_condition()) else { return true };
        let newest = conditions.newest.of(message, &fields);
        let present = newest
            .filter(|it| it.payload.len > 0 && !it.is_expired(storing.now.cluster_ns))
            .map(|it| Offset(it.offset));
        let numbered = storing.push.message_of(entry.index);
        let shadow = numbered.map(shadow_of);
        let is_barred =
            shadow.is_some_and(|it| !matches!(replica.dedup().check(it), Verdict::New | Verdict::OutOfSequence));
        match numbered.map_or(Verdict::New, |it| replica.dedup().check(it)) {
            Verdict::New if replica.leader().is_some_and(|leader| leader.is_frozen()) => return true,
            Verdict::New if present == terms.if_offset && !is_barred => {
                return true;
            }
            Verdict::Duplicate(Some(_)) | Verdict::OutOfSequence | Verdict::Forgotten => return true,
            // The replica no longer knows which sequences have failed.
            Verdict::Duplicate(None) => {
                numbered.into_iter().for_each(|it| replica.dismiss(it));
                storing.outcome.exceptions.extend(exception(entry.index, Append::Forgotten));
                return false;
            }
            Verdict::New | Verdict::TooLow => numbered.into_iter().chain(shadow).for_each(|it| replica.dismiss(it)),
        }
        let is_replaced = newest.zip(terms.if_offset).is_some_and(|(newest, expected)| expected.0 < newest.offset);
        if !is_replaced && !is_barred {
            conditions.barriers.insert(vbucket, barrier(effective_partition(message, &fields), shadow));
        }
        conditions.unmet.push((entry.index, vbucket));
        false
    }

    /// Rejects the messages whose condition has failed. `has_barriers` says whether all barriers are stored.
    pub(crate) fn reject_unmet(&mut self, storing: &mut Storing<'_>, conditions: &Conditions, has_barriers: bool) {
        let kind = match has_barriers {
            true => ExceptionKind::Rejected { code: ErrorCode::SequenceTooLow, reason: Reason::CONDITION_FAILED },
            false => ExceptionKind::Rejected {
                code: ErrorCode::Overloaded,
                reason: "the leader cannot check the condition now".into(),
            },
        };
        for &(index, vbucket) in &conditions.unmet {
            self.stats.rejected_messages += 1;
            storing.outcome.exceptions.push(Exception { index, kind: kind.clone() });
            if let Some(reply) = storing.reply {
                let waiter = Waiter { reply, duplicate: Some((index, vbucket)) };
                self.wait_for_last_of(vbucket, self.logs.writers.set_of(vbucket), waiter);
            }
        }
        storing.outcome.exceptions.sort_unstable_by_key(|exception| exception.index);
    }
}

pub(super) fn shadow_of(message: Numbered) -> Numbered {
    Numbered { producer: ProducerId(message.producer.0 ^ SHADOW_MASK), epoch: ProducerEpoch(0), ..message }
}

fn barrier(key_partition: &[u8], shadow: Option<Numbered>) -> PushRequest {
    // An empty key_partition would stand for the barrier's key. These four bytes have the same CRC-32 as no bytes.
    let key_partition = if key_partition.is_empty() { b"\x9d\x0a\xd9\x6d" } else { key_partition };
    let message = Message {
        key_partition: Bytes::copy_from_slice(key_partition),
        key: system::BARRIER.into(),
        ..Message::default()
    };
    let (producer_id, sequence) = shadow.map_or((0, 0), |it| (it.producer.0, it.sequence.0));
    PushRequest { messages: vec![message], producer_id, sequence, ..PushRequest::default() }
}

fn identity(message: &[u8], fields: &Fields) -> Vec<u8> {
    [&fields.key.len.to_le_bytes(), fields.key.of(message), effective_partition(message, fields)].concat()
}
