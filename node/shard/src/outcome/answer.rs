//! Interprets the outcome of a read, at the node that has asked.

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{ErrorCode, Position};
use bytes::Bytes;

use super::{Exception, ExceptionKind, PartOutcome};

impl PartOutcome {
    /// The answer to [`broky_proto::read::value`]: the value with its protobuf tag and length, if the key has one.
    ///
    /// # Errors
    /// No leader has confirmed the read.
    pub fn into_value(mut self) -> Result<Option<Bytes>, Refusal> {
        self.exceptions.pop().map_or(Ok(None), found)
    }

    /// The answer to [`broky_proto::read::ends`].
    ///
    /// # Errors
    /// No leader has confirmed the read in one of the vbuckets.
    pub fn into_ends(self) -> Result<Vec<(VBucketId, Offset)>, Refusal> {
        for exception in self.exceptions {
            found(exception)?;
        }
        let end = |it: &Position| Some((VBucketId(it.vbucket.try_into().ok()?), Offset(it.offset)));
        Ok(self.positions.iter().filter_map(end).collect())
    }

    /// The answer to [`broky_proto::read::list`]: the results of [`broky_delivery::short_list`]. `None` when a leader has not sent
    /// all its values, so that the reader needs a subscription.
    ///
    /// # Errors
    /// No leader has confirmed the read in one of the vbuckets.
    pub fn into_list(self) -> Result<Option<Vec<Bytes>>, Refusal> {
        let lists = self.exceptions.into_iter().filter_map(|exception| found(exception).transpose());
        let lists = lists.collect::<Result<_, _>>()?;
        Ok(self.positions.is_empty().then_some(lists))
    }
}

fn found(exception: Exception) -> Result<Option<Bytes>, Refusal> {
    match exception.kind {
        ExceptionKind::Found(value) => Ok(Some(value)),
        ExceptionKind::Duplicate => Ok(None),
        ExceptionKind::Rejected { code: ErrorCode::NotLeader, .. } | ExceptionKind::Unknown { .. } => {
            Err(Refusal::new(ErrorCode::NotReady, "no leader has answered the read; `stale` allows an old answer"))
        }
        ExceptionKind::Rejected { code, reason } => Err(Refusal::new(code, reason.to_string())),
    }
}
