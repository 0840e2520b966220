//! Interprets the outcome of a read, at the node that has asked.

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{ErrorCode, Position};
use bytes::Bytes;

use super::{Exception, ExceptionKind, PartOutcome};

pub(crate) const NOT_LED: (ErrorCode, &str) =
    (ErrorCode::NotLeader, "the node that got the read does not lead the vbucket");

impl PartOutcome {
    /// The answer to [`broky_proto::read::value`]: the value with its protobuf tag and length, if the key has one.
    ///
    /// # Errors
    /// No leader has confirmed the read. The code is `Unimplemented` when the leader has an older version.
    pub fn into_value(mut self) -> Result<Option<Bytes>, Refusal> {
        self.exceptions.pop().map_or(Ok(None), found)
    }

    /// The answer to [`broky_proto::read::ends`]. It omits the vbuckets whose leaders have an older version.
    ///
    /// # Errors
    /// No leader has confirmed the read in one of the other vbuckets.
    pub fn into_ends(self) -> Result<Vec<(VBucketId, Offset)>, Refusal> {
        let mut refusals = self.exceptions.into_iter().filter_map(|exception| found(exception).err());
        let end = |it: &Position| Some((VBucketId(it.vbucket.try_into().ok()?), Offset(it.offset)));
        match refusals.find(|refusal| refusal.code != ErrorCode::Unimplemented) {
            Some(refusal) => Err(refusal),
            None => Ok(self.positions.iter().filter_map(end).collect()),
        }
    }
}

/// A node of an older version takes a read for a push in a foreign epoch, and rejects it with the reason for a push. This
/// changes such rejections to `Unimplemented`, so that the router does not resend the read.
pub(crate) fn mark_older_leader(outcome: &mut PartOutcome) {
    for exception in &mut outcome.exceptions {
        if matches!(&exception.kind, ExceptionKind::Rejected { code, reason } if *code == NOT_LED.0 && &**reason != NOT_LED.1)
        {
            let reason = "the leader has an older version, and does not know reads".into();
            exception.kind = ExceptionKind::Rejected { code: ErrorCode::Unimplemented, reason };
        }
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
