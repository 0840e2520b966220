//! Counts the elements of a request's lists before the request is decoded.
//!
//! An empty element takes two bytes on the wire, and up to 500 in memory. So a limit on a request's size does not bound
//! its decoded form. The count allocates nothing.
//!
//! **Invariant:** the count sees each element that prost would decode. So it uses prost's own primitives, adds up the
//! repeats of a nested message as prost merges them, and rejects a request that it cannot read to its end.

use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::error::Refusal;
use crate::job::NEW_JOBS_MAX;
use crate::limits::{ELEMENTS_MAX, JOBS_MAX, KEY_PARTITIONS_MAX, PATTERNS_MAX, PUBSUB_BATCH_MESSAGES_MAX};
use crate::v1::ErrorCode;

/// A request of this size cannot exceed any limit.
const UNCOUNTED_BYTES_MAX: usize = 512;

/// The fields of a message that are lists, or contain lists: the number, the kind of list, and the fields of an element.
#[derive(Clone, Copy, Debug)]
pub struct Shape(&'static [(u32, Option<List>, Shape)]);

/// The lists of one kind share a limit.
#[derive(Clone, Copy, Debug)]
enum List {
    Patterns,
    KeyPartitions,
    Receipts,
    NewJobs,
    Messages,
    Options,
    Headers,
    /// The headers of the jobs that are counted so far. Only each job has a limit.
    EarlierHeaders,
    Others,
}

/// For each [`List`], in its order: the noun, the limit, the code beyond it, and the memory of a decoded element.
const RULES: [(&str, usize, ErrorCode, usize); 9] = [
    ("patterns", PATTERNS_MAX, ErrorCode::LimitExceeded, 32),
    ("key_partitions", KEY_PARTITIONS_MAX, ErrorCode::LimitExceeded, 32),
    ("receipts", JOBS_MAX as usize, ErrorCode::Malformed, 64),
    ("jobs", NEW_JOBS_MAX, ErrorCode::Malformed, 512),
    ("messages", PUBSUB_BATCH_MESSAGES_MAX, ErrorCode::BatchTooLarge, 512),
    ("options", 1_024, ErrorCode::Malformed, 128),
    ("headers", ELEMENTS_MAX, ErrorCode::MessageTooLarge, 192),
    ("headers", usize::MAX, ErrorCode::MessageTooLarge, 192),
    ("elements of lists", ELEMENTS_MAX, ErrorCode::LimitExceeded, 32),
];

const FLAT: Shape = Shape(&[]);
const RESUME: Shape = Shape(&[others(2), others(3), others(4)]);
const OPEN: Shape =
    Shape(&[list(1, List::Patterns), (2, None, Shape(&[(3, None, RESUME)])), list(6, List::KeyPartitions), others(8)]);
const RIGHTS: Shape = Shape(&[others(1), others(2)]);
const JOIN: Shape = Shape(&[
    list(2, List::Patterns),
    list(3, List::KeyPartitions),
    list(4, List::Options),
    others(9),
    (13, None, RIGHTS),
]);
const SETTLE: Shape = Shape(&[others(2), others(3), others(5), others(6), others(7)]);
const CHANGE: Shape =
    Shape(&[list(2, List::Patterns), list(3, List::KeyPartitions), list(4, List::Options), (7, None, RIGHTS)]);
const JOBS: Shape = Shape(&[
    list(2, List::Patterns),
    list(3, List::Options),
    list(7, List::Receipts),
    (11, None, RIGHTS),
    others(16),
    (18, Some(List::NewJobs), Shape(&[(1, None, Shape(&[list(6, List::Headers)]))])),
]);

impl Shape {
    /// `broky.v1.SubscribeRequest`
    pub const SUBSCRIBE: Self = Self(&[(1, None, OPEN)]);
    /// `broky.v1.ConsumeRequest`
    pub const CONSUME: Self = Self(&[(1, None, JOIN), (2, None, SETTLE), (4, None, CHANGE), (5, None, JOBS)]);
    /// `broky.v1.CopiesRequest`
    pub const COPIES: Self = Self(&[list(3, List::Patterns)]);
    /// `broky.pubsub.v1.PushRequest`, `EnqueueRequest` and `RequestMessage`
    pub const PUBSUB_PUSH: Self = Self(&[list(5, List::Headers)]);
    /// `broky.pubsub.v1.PushBatchRequest`
    pub const PUBSUB_BATCH: Self = Self(&[(1, Some(List::Messages), Self::PUBSUB_PUSH)]);
    /// `broky.pubsub.v1.GetRequest` and `CancelRequest`
    pub const PUBSUB_GET: Self = FLAT;
    /// `broky.pubsub.v1.TakeRequest`
    pub const PUBSUB_TAKE: Self = Self(&[list(2, List::Patterns), list(3, List::Options)]);
    /// `broky.pubsub.v1.SettleRequest`
    pub const PUBSUB_SETTLE: Self =
        Self(&[list(3, List::Receipts), (7, Some(List::Messages), Shape(&[list(1, List::Headers)]))]);
    /// `broky.pubsub.v1.SubscribeRequest`
    pub const PUBSUB_SUBSCRIBE: Self = Self(&[list(1, List::Patterns), list(4, List::KeyPartitions)]);

    /// Checks the lists of an encoded request. Returns about the bytes of memory that it takes when decoded.
    ///
    /// # Errors
    /// A list is too long, or the bytes are no protobuf. Do not decode them.
    pub fn weigh(self, request: &[u8]) -> Result<usize, Refusal> {
        let mut bytes = request.len();
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Ok(bytes);
        }
        let mut counts = [0; RULES.len()];
        self.count(request, &mut counts).map_err(|error| Refusal::new(ErrorCode::Malformed, error.to_string()))?;
        for (count, (noun, max, code, element_bytes)) in counts.into_iter().zip(RULES) {
            if count > max {
                return Err(Refusal::new(code, format!("{count} {noun}; the limit is {max}")));
            }
            bytes += count * element_bytes;
        }
        Ok(bytes)
    }

    /// The shapes bound the depth of the recursion.
    fn count(self, mut message: &[u8], counts: &mut [usize]) -> Result<(), DecodeError> {
        while !message.is_empty() && !self.0.is_empty() {
            let (number, wire_type) = decode_key(&mut message)?;
            let Some((value, rest)) = split_delimited(wire_type, message) else {
                skip_field(wire_type, number, &mut message, DecodeContext::default())?;
                continue;
            };
            message = rest;
            let Some((_, list, inner)) = self.0.iter().find(|(own, ..)| *own == number) else { continue };
            if let Some(count) = list.and_then(|list| counts.get_mut(list as usize)) {
                *count += 1;
            }
            inner.count(value, counts)?;
            if matches!(list, Some(List::NewJobs))
                && let Ok([own, earlier]) =
                    counts.get_disjoint_mut([List::Headers as usize, List::EarlierHeaders as usize])
                && *own <= ELEMENTS_MAX
            {
                *earlier += std::mem::take(own);
            }
        }
        Ok(())
    }
}

/// The value of a length-delimited field, and the bytes after it. `None` for another wire type, and for an invalid length,
/// which `skip_field` rejects.
fn split_delimited(wire_type: WireType, mut bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    if wire_type != WireType::LengthDelimited {
        return None;
    }
    let len = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
    bytes.split_at_checked(len)
}

const fn list(number: u32, kind: List) -> (u32, Option<List>, Shape) {
    (number, Some(kind), FLAT)
}

const fn others(number: u32) -> (u32, Option<List>, Shape) {
    list(number, List::Others)
}
