//! The follower's side of the handshake that precedes the replication of a vbucket.
//!
//! The leader asks for a summary of the follower's log (`Attach`), and compares the summary with its own log. Then the
//! leader sends the offset at which the follower continues (`Begin`). The follower truncates its log to that offset. If
//! the logs have no usable part in common, the follower *restarts* with an empty log at that offset.

use broky_proto::data_v1::{Attach, BeginVBucket, Copy as CopyFacts, Summaries, Summary, to_leader};
use broky_proto::id::{Epoch, Lineage, MapVersion, Offset, VBucketId};
use broky_proto::replicate::{encode_to_leader, vbucket as vbucket_of};
use broky_replication::{AttachError, Attachment, Role};

use super::{Follower, InboundError, check_vbuckets};
use crate::ids::InboundId;
use crate::outbox::Outbox;

/// How an attachment has changed a follower's log. The caller applies these changes to the blocks and the readers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attached {
    /// The log has lost its uncommitted messages from this offset on.
    pub(crate) truncated_from: Option<Offset>,
    /// The log has restarted at this offset, and has skipped earlier offsets.
    pub(crate) skipped_to: Option<Offset>,
    /// The log was replaced by an empty one.
    pub(crate) is_replaced: bool,
}

impl Follower<'_> {
    /// Retries the waiting `Attach` requests, in which leaders ask how far this follower's logs go. A request waits
    /// while this shard's cluster map is older than the leader's.
    pub(crate) fn answer_waiting(&mut self, out: &mut Outbox) {
        let waiting = self.from_leaders.links.iter_mut().filter_map(|(id, link)| Some((*id, link.waiting.take()?)));
        for (id, attach) in waiting.collect::<Vec<_>>() {
            // Ignore the result. The only possible error is an invalid vbucket id, and the ids were checked when the
            // request arrived.
            let _ = self.handle_attach(id, attach, out);
        }
    }

    /// Answers a leader's request for summaries of this follower's logs, or keeps the request until the map arrives.
    pub(crate) fn handle_attach(
        &mut self,
        id: InboundId,
        attach: Attach,
        out: &mut Outbox,
    ) -> Result<(), InboundError> {
        check_vbuckets(attach.vbuckets.iter().map(|asked| asked.vbucket), self.vbuckets)?;
        if MapVersion(attach.map_version) > self.cluster.version {
            self.from_leaders.link_mut(id).waiting = Some(attach);
            return Ok(());
        }
        self.review_promises();
        let mut summaries = Vec::with_capacity(attach.vbuckets.len());
        for asked in attach.vbuckets {
            let vbucket = vbucket_of(asked.vbucket, self.vbuckets)?;
            let mut summary = self.summary(vbucket, Epoch(asked.epoch));
            if !summary.is_refused {
                summary.lacks_room =
                    !self.promise_room(vbucket, usize::try_from(asked.kept_bytes).unwrap_or(usize::MAX));
                summary.is_overfilled =
                    self.retained.from(vbucket, Offset::ZERO).next().is_some() && self.is_overfilled();
            }
            summaries.push(summary);
        }
        let frame = to_leader::Frame::Summaries(Summaries { summaries });
        out.to_leaders.push((id, encode_to_leader(frame).into()));
        Ok(())
    }

    fn summary(&self, vbucket: VBucketId, epoch: Epoch) -> Summary {
        let asked = Summary { vbucket: u32::from(vbucket.0), epoch: epoch.0, ..Summary::default() };
        let Some(replica) = self.logs.replica(vbucket) else { return Summary { is_refused: true, ..asked } };
        if !matches!(replica.role(), Role::Follower(following) if following.epoch == epoch) {
            return Summary { is_refused: true, ..asked };
        }
        let log = replica.summary();
        Summary {
            lineage: log.lineage.0,
            start: log.start.0,
            end: log.end.0,
            epochs: log.epochs.starts().iter().map(|(epoch, _)| epoch.0).collect(),
            epoch_starts: log.epochs.starts().iter().map(|(_, start)| start.0).collect(),
            lacks_values: self.logs.lacks_values(vbucket),
            producers_end: Some(replica.dedup().known_end().min(log.high_watermark).0),
            copy: Some(CopyFacts {
                high_watermark: log.high_watermark.0,
                synced: log.synced.0,
                holes: log.holes.iter().flat_map(|hole| [hole.start.0, hole.end.0]).collect(),
                is_closed: self.cluster.is_closed(vbucket),
                is_cut: log.is_cut,
            }),
            ..asked
        }
    }

    /// Makes this follower's log continue at the offset that the leader sends next. For that, truncates the log, or
    /// replaces it with an empty one.
    ///
    /// Returns `None` when the follower must ignore the leader's messages of this vbucket:
    /// - The follower has no replica of the vbucket.
    /// - The follower is in another epoch or lineage.
    /// - The log ends before that offset. The follower has discarded the log that it described to the leader, and
    ///   started an empty one.
    pub(crate) fn attach(
        &mut self,
        vbucket: VBucketId,
        entry: &BeginVBucket,
    ) -> Result<Option<Attached>, InboundError> {
        let next = Offset(entry.next);
        let lineage = Lineage(entry.lineage);
        let is_current = lineage == self.cluster.assignment(vbucket).lineage;
        let Some(replica) = self.logs.replicas.at_mut(vbucket).as_mut().filter(|_| is_current) else { return Ok(None) };
        let before = replica.log().clone();
        // The leader also restarts an overfilled log, which can still be in an earlier lineage.
        let is_replaced = entry.restart && (entry.replace || before.lineage() != lineage);
        let attachment = match entry.restart {
            true if is_replaced => Attachment::Replace { start: next },
            true => Attachment::Restart { start: next },
            false => Attachment::Keep { to: next },
        };
        let attached = replica.attach(Epoch(entry.epoch), lineage, attachment);
        match attached {
            Ok(_) => {}
            Err(AttachError::OtherEpoch { .. } | AttachError::Short { .. }) => {
                return Ok(None);
            }
            Err(source @ AttachError::Diverged { .. }) => return Err(InboundError::Attach { vbucket, source }),
        }
        let after = replica.log().clone();
        let kept = if entry.restart { before.high_watermark() } else { after.end() };
        Ok(Some(Attached {
            truncated_from: (before.end() > kept).then_some(kept),
            skipped_to: (entry.restart && after.start() > before.high_watermark()).then_some(after.start()),
            is_replaced,
        }))
    }
}
