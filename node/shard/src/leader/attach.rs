//! The leader's side of the handshake that precedes the replication of a vbucket: it compares the follower's log with
//! its own, and sends the offset at which the follower continues.

use broky_proto::data_v1::{Begin, BeginVBucket, Summary, to_follower};
use broky_proto::id::{Epoch, Lineage, Member, Offset, VBucketId};
use broky_proto::replicate::{PeerError, encode_to_follower, vbucket as vbucket_of};
use broky_replication::link::{Ends, Stage, Turn};
use broky_replication::{Attachment, EpochHistory, LogSummary, Replica};

use super::{FRAME_OVERHEAD, Leader, held, send_notice};
use crate::ids::SessionId;
use crate::outbox::Outbox;

/// The nominal size of one vbucket in a `Begin` frame. A frame with many can need seconds on a slow link.
const BEGIN_ENTRY_BYTES: usize = 32;

impl Leader<'_> {
    /// Compares a follower's logs with the leader's, and sends the offsets at which the follower continues.
    pub(crate) fn handle_summaries(
        &mut self,
        id: SessionId,
        summaries: Vec<Summary>,
        out: &mut Outbox,
    ) -> Result<(), PeerError> {
        let (mut begins, mut lacking) = (Vec::new(), Vec::new());
        for summary in summaries {
            let vbucket = vbucket_of(summary.vbucket, self.config.vbuckets)?;
            let Some(session) = self.leading.sessions.get(&id) else { return Ok(()) };
            if session.stage(vbucket) != Stage::Asked || summary.is_refused {
                continue;
            }
            let Some(replica) = self.replica(vbucket).filter(|replica| replica.leader().is_some()) else { continue };
            if replica.epoch().0 != summary.epoch {
                continue;
            }
            let member = session.member;
            let log = log_summary(&summary)?;
            if let Some(survey) =
                self.logs.replica_mut(vbucket).and_then(Replica::leader_mut).and_then(|it| it.survey_mut())
            {
                survey.note(member, log);
                self.leading.request_round();
                continue;
            }
            let Some(mut attachment) = self.attachment(vbucket, member, &summary, &log) else {
                self.expel(vbucket, member, out);
                continue;
            };
            let is_counted = self.replica(vbucket).and_then(Replica::leader).is_some_and(|it| it.counts_on(member));
            let committed = self.feed.view(vbucket).log().end();
            // A follower that lacks committed messages cannot be elected, so it may lose its log.
            if summary.is_overfilled && !is_counted && matches!(attachment, Attachment::Keep { to } if to < committed) {
                attachment = Attachment::Restart { start: committed };
            }
            let loses_copy = !matches!(attachment, Attachment::Keep { .. }) && log.is_usable();
            if summary.lacks_room && !is_counted || loses_copy && self.needs_spare(member, vbucket) {
                self.leading.session_mut(id).spares.insert(vbucket);
                continue;
            }
            // A follower empties a replica that is replaced, or that restarts in another lineage.
            let keeps_replica = match attachment {
                Attachment::Keep { .. } => true,
                Attachment::Restart { .. } => log.lineage == held(&self.logs.replicas, vbucket).log().lineage(),
                Attachment::Replace { .. } => false,
            };
            let known_ends = &mut self.leading.session_mut(id).lacks_producers_from;
            match summary.producers_end {
                Some(end) => known_ends.insert(vbucket, if keeps_replica { Offset(end) } else { Offset::ZERO }),
                None => known_ends.remove(&vbucket),
            };
            begins.push((vbucket, attachment));
            if summary.lacks_values && matches!(attachment, Attachment::Keep { .. }) {
                lacking.push((vbucket, Offset(summary.start)));
            }
        }
        self.begin(id, &begins, out);
        if let Some(session) = self.leading.sessions.get_mut(&id) {
            session.is_asked = false;
            lacking.into_iter().for_each(|(vbucket, below)| session.lack_values(vbucket, below));
        }
        Ok(())
    }

    /// Where a follower's log continues. `None` when the follower must leave the ISR first.
    fn attachment(
        &self,
        vbucket: VBucketId,
        member: Member,
        summary: &Summary,
        log: &LogSummary,
    ) -> Option<Attachment> {
        let replica = held(&self.logs.replicas, vbucket);
        let assignment = self.cluster.assignment(vbucket);
        let is_counted = replica.leader().is_some_and(|leader| leader.counts_on(member));
        // A log grows only at its end, so a cut one gets its older messages by starting anew. A possible leader must keep its copy.
        let is_closed = summary.copy.as_ref().is_some_and(|copy| copy.is_closed);
        let may_lead = is_counted || !is_closed && assignment.eligible.contains(&member);
        if log.is_cut && replica.log().start() < log.start && !may_lead {
            return Some(Attachment::Replace { start: replica.log().start() });
        }
        if assignment.is_first_lineage {
            return Some(replica.attachment(log));
        }
        let base = self.cluster.base_of(replica.log().lineage());
        // A follower learns of commits late. So its messages of this lineage can be acknowledged, although it knows of no commit.
        let is_electable = is_counted || assignment.eligible.contains(&member);
        let shares_messages = matches!(replica.attachment(log), Attachment::Keep { to } if to > base);
        match (is_closed, is_counted) {
            (true, true) if self.has_older_content(vbucket) => None,
            (false, true) => Some(replica.attachment(log)),
            (false, false) if log.high_watermark > base => Some(replica.attachment(log)),
            (true, _) | (false, false) if is_electable && shares_messages => Some(replica.attachment(log)),
            (true, _) | (false, false) => Some(replica.attachment_across(log, base)),
        }
    }

    /// Sends a `Begin` frame to a follower. For each vbucket in `begins`, it names the offset at which the follower's
    /// log continues.
    pub(super) fn begin(&mut self, id: SessionId, begins: &[(VBucketId, Attachment)], out: &mut Outbox) {
        if begins.is_empty() {
            return;
        }
        let entry = |(vbucket, attachment): &(VBucketId, Attachment)| {
            let replica = held(&self.logs.replicas, *vbucket);
            BeginVBucket {
                vbucket: u32::from(vbucket.0),
                epoch: replica.epoch().0,
                lineage: replica.log().lineage().0,
                next: attachment.next().0,
                restart: !matches!(attachment, Attachment::Keep { .. }),
                replace: matches!(attachment, Attachment::Replace { .. }),
            }
        };
        let vbuckets = begins.iter().map(entry).collect();
        let now = self.now;
        let session = self.leading.session_mut(id);
        // `Begin` can truncate the follower's logs. The commit notices in the queue refer to the logs before that
        // truncation, so send the notices first.
        send_notice(id, session, out);
        let offsets = begins.iter().map(|(vbucket, attachment)| (*vbucket, attachment.next())).collect();
        let bytes = FRAME_OVERHEAD.max(BEGIN_ENTRY_BYTES * begins.len());
        let seq = session.send(now, bytes, false, Ends::Offsets(offsets));
        let member = session.member;
        for (vbucket, attachment) in begins {
            let stage = Stage::Behind { begun: seq, next: attachment.next(), turn: Turn::Waits };
            session.set_stage(*vbucket, stage);
            if let Attachment::Restart { start } | Attachment::Replace { start } = attachment {
                session.lack_values(*vbucket, *start);
            }
        }
        let frame = to_follower::Frame::Begin(Begin { seq, vbuckets });
        out.to_followers.push((id, encode_to_follower(frame).into()));
        // A follower outside the ISR may have discarded its log, and with it messages that it had acknowledged. So
        // forget its earlier acknowledgements.
        for (vbucket, _) in begins {
            let leader = self.logs.replica_mut(*vbucket).and_then(Replica::leader_mut);
            if let Some(leader) = leader.filter(|leader| !leader.isr().members.contains(&member)) {
                leader.forget(member);
            }
        }
    }
}

fn log_summary(summary: &Summary) -> Result<LogSummary, PeerError> {
    if summary.epochs.len() != summary.epoch_starts.len() {
        return Err(PeerError::Lengths);
    }
    let starts = summary.epochs.iter().zip(&summary.epoch_starts).map(|(epoch, at)| (Epoch(*epoch), Offset(*at)));
    let epochs = EpochHistory::from_starts(starts.collect());
    let epochs = epochs.ok_or_else(|| PeerError::Malformed("epochs do not ascend".to_owned()))?;
    let (start, end) = (Offset(summary.start), Offset(summary.end));
    let copy = summary.copy.clone().unwrap_or_default();
    let (holes, []) = copy.holes.as_chunks() else { return Err(PeerError::Lengths) };
    Ok(LogSummary {
        lineage: Lineage(summary.lineage),
        start,
        end,
        epochs,
        high_watermark: Offset(copy.high_watermark).max(start),
        holes: holes.iter().map(|&[from, to]| Offset(from)..Offset(to)).collect(),
        synced: Epoch(copy.synced),
        lacks_values: summary.lacks_values,
        lacks_producers: summary.producers_end.is_some_and(|end| end < copy.high_watermark),
        is_cut: copy.is_cut,
    })
}
