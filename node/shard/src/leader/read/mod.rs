//! Answers reads at the leader, so that a read sees every write that was acknowledged before it began.
//!
//! A read arrives like a push ([`broky_proto::read`]). The leader answers when two conditions hold:
//!
//! 1. Its readers see the log up to the end that the log had at the read's arrival. That includes the messages that an
//!    earlier leader has committed, and those that were acknowledged with `acks = leader`.
//! 2. Each member of the maximal ISR has confirmed the lead after the read's arrival ([`confirmations`]). The next leader is
//!    one of these members, so it had not begun to lead then.
//!
//! The answer is a retained value, or that log end. With the log ends, another node waits until its own copy is as new.
//! A read with a selection gets the matching values instead of the ends, if they are few.
//!
//! **Invariant:** no clock decides whether a read is current. A leader that is cut off gets no confirmation, and refuses.
//!
//! Source: the *read index* of raft (Ongaro's thesis, section 6.4).

mod confirmations;

use std::sync::Arc;
use std::time::Duration;

use broky_delivery::short_list;
use broky_proto::data_v1::Selection;
use broky_proto::id::{Epoch, MapVersion, Member, Offset, VBucketId};
use broky_proto::planted::Bug;
use broky_proto::time::{PushTime, Timestamp};
use broky_proto::v1::{ErrorCode, Position};
use broky_proto::wire::{Entry, Push, stored_messages};
use broky_replication::Replica;
use bytes::Bytes;

use self::confirmations::{Confirmations, PingRound};
use super::{Leader, Leading};
use crate::ids::{SessionId, Ticket};
use crate::logs::block::scan;
use crate::outbox::Outbox;
use crate::outcome::{Exception, ExceptionKind, PartOutcome, Reply};

/// A leader refuses a read that is not confirmed after this time. A silent follower leaves the ISR earlier.
const PATIENCE: Duration = Duration::from_secs(3);
/// The most requests that wait at one shard.
const READS_MAX: usize = 16_384;

/// A code and its reason.
type Rejection = (ErrorCode, &'static str);

const FROZEN: Rejection = (
    ErrorCode::NotEnoughReplicas,
    "fewer in-sync replicas than min_isr can confirm the read; `stale` allows an old answer",
);
const UNCONFIRMED: Rejection = (
    ErrorCode::NotReady,
    "the followers do not confirm the read, so the node may be cut off; `stale` allows an old answer",
);
const NOT_LED: Rejection = (ErrorCode::NotLeader, "the node that got the read does not lead the vbucket");
const TOO_MANY: Rejection = (ErrorCode::Overloaded, "too many reads wait at the leader");

/// The reads that wait at a shard.
#[derive(Default, Debug)]
pub(crate) struct Reads {
    waiting: Vec<Read>,
    /// Whether a read has arrived since the last flush.
    has_new: bool,
    pub(crate) confirmations: Confirmations,
}

/// The messages of one request.
#[derive(Debug)]
struct Read {
    ticket: Ticket,
    request: Bytes,
    wants_ends: bool,
    selection: Option<Arc<Selection>>,
    /// The first round of pings after the arrival.
    round: PingRound,
    deadline: Timestamp,
    /// The cluster clock at the arrival.
    cluster_ns: i64,
    open: Vec<Question>,
    outcome: PartOutcome,
    /// The followers that the open questions waited for at the latest look, and the version of the map then.
    awaited: (MapVersion, Vec<Member>),
}

/// One unanswered message of a read.
#[derive(Clone, Copy, Debug)]
struct Question {
    entry: Entry,
    vbucket: VBucketId,
    epoch: Epoch,
    /// The log end at the arrival.
    end: Offset,
}

impl Reads {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    #[inline]
    pub(crate) fn has_new(&self) -> bool {
        self.has_new
    }
}

impl Leading {
    /// The newest open link to a follower.
    fn link_to(&self, member: Member) -> Option<SessionId> {
        self.sessions.iter().rev().find(|(_, session)| session.member == member).map(|(id, _)| *id)
    }
}

impl Leader<'_> {
    /// Takes a request with [`Push::is_read`]. The next flush asks the followers, once for all new reads.
    pub(crate) fn read(&mut self, now: PushTime, request: &Bytes, push: &Push, ticket: Ticket, out: &mut Outbox) {
        let messages = u32::try_from(push.entries.len()).unwrap_or(u32::MAX);
        let mut outcome = PartOutcome { messages, ..PartOutcome::default() };
        let mut open = Vec::with_capacity(push.entries.len());
        for (at, entry) in push.entries.iter().copied().enumerate() {
            let vbucket = self.config.vbuckets.vbucket_of(entry.token);
            let is_led =
                |it: &&Replica| it.leader().is_some() && push.epochs.get(at).is_none_or(|epoch| *epoch == it.epoch());
            match self.replica(vbucket).filter(is_led) {
                None => reject(&mut outcome, &entry, NOT_LED),
                Some(_) if self.leading.reads.waiting.len() >= READS_MAX => reject(&mut outcome, &entry, TOO_MANY),
                Some(replica) => {
                    open.push(Question { entry, vbucket, epoch: replica.epoch(), end: replica.log().end() })
                }
            }
        }
        if open.is_empty() {
            return out.replies.push(Reply { ticket, outcome });
        }
        self.leading.reads.has_new = true;
        self.leading.reads.waiting.push(Read {
            ticket,
            request: request.clone(),
            wants_ends: push.want_positions,
            selection: push.selection.clone(),
            round: self.leading.reads.confirmations.next_round(),
            deadline: self.now.plus(PATIENCE),
            cluster_ns: now.cluster_ns,
            open,
            outcome,
            awaited: Default::default(),
        });
    }

    /// Answers the reads that are confirmed or must fail. Pings the followers that the other reads wait for.
    ///
    /// Returns whether an answer has log ends. The caller must then report its offsets on the relays at once.
    pub(crate) fn serve_reads(&mut self, out: &mut Outbox) -> bool {
        self.leading.reads.has_new = false;
        self.leading.reads.confirmations.handle_map(self.cluster.version);
        let mut waiting = std::mem::take(&mut self.leading.reads.waiting);
        let mut awaited = Vec::new();
        let mut has_told_ends = false;
        for mut read in waiting.extract_if(.., |read| self.advance_read(read, &mut awaited)) {
            has_told_ends |= read.wants_ends && read.selection.is_none();
            read.outcome.exceptions.sort_unstable_by_key(|exception| exception.index);
            out.replies.push(Reply { ticket: read.ticket, outcome: read.outcome });
        }
        self.leading.reads.waiting = waiting;
        self.ask_for_confirmations(&awaited, out);
        if has_told_ends {
            // The asking node now waits until it sees these offsets, so report them without the usual delays.
            self.send_late_notices(out);
        }
        has_told_ends
    }

    /// Gives an outcome to the messages of a read that need not wait. Returns whether all have one.
    fn advance_read(&self, read: &mut Read, awaited: &mut Vec<Member>) -> bool {
        let (version, followers) = &mut read.awaited;
        followers.retain(|member| !self.leading.reads.confirmations.covers(*member, read.round));
        // A read can have a question for each vbucket. So it rests while it cannot end.
        if followers.is_empty() || *version != self.cluster.version || self.now >= read.deadline {
            self.review_questions(read);
        }
        for member in &read.awaited.1 {
            if !awaited.contains(member) {
                awaited.push(*member);
            }
        }
        read.open.is_empty()
    }

    fn review_questions(&self, read: &mut Read) {
        let mut open = std::mem::take(&mut read.open);
        let mut awaited = Vec::new();
        let mut listed = Vec::new();
        open.retain(|question| {
            match self.is_current(question, read.round, &mut awaited) {
                Ok(true) if read.selection.is_some() => listed.push(*question),
                Ok(true) => self.answer_question(question, read),
                Ok(false) if self.now < read.deadline => return true,
                Ok(false) => reject(&mut read.outcome, &question.entry, UNCONFIRMED),
                Err(rejection) => reject(&mut read.outcome, &question.entry, rejection),
            }
            false
        });
        self.answer_list(&listed, read);
        read.open = open;
        read.awaited = (self.cluster.version, awaited);
    }

    /// Checks the two conditions of the module header. Adds the followers that have not confirmed `round` to `awaited`.
    fn is_current(&self, question: &Question, round: PingRound, awaited: &mut Vec<Member>) -> Result<bool, Rejection> {
        let leader = self.replica(question.vbucket).and_then(Replica::leader);
        let leader = leader.filter(|leader| leader.epoch() == question.epoch).ok_or(NOT_LED)?;
        // While the ISR is too small, a former member can be elected too.
        if leader.is_frozen() {
            return Err(FROZEN);
        }
        let mut is_confirmed = true;
        for member in
            leader.maximal().filter(|it| *it != leader.me() && !self.leading.reads.confirmations.covers(*it, round))
        {
            // A deliberate bug that tests the simulator: a deposed leader answers.
            is_confirmed = Bug::ReadUnconfirmed.is_planted();
            if !awaited.contains(&member) {
                awaited.push(member);
            }
        }
        Ok(is_confirmed && self.feed.view(question.vbucket).log().end() >= question.end)
    }

    /// Gives the first question the values of all. When they are no short list, it gets its end instead.
    fn answer_list(&self, questions: &[Question], read: &mut Read) {
        let Some((first, selection)) = questions.first().zip(read.selection.as_deref()) else { return };
        let vbuckets: Vec<_> = questions.iter().map(|question| question.vbucket).collect();
        match short_list(self.retained, selection, (self.config.vbuckets, &vbuckets), read.cluster_ns) {
            None => self.answer_question(first, read),
            Some(values) if values.is_empty() => {}
            Some(values) => {
                read.outcome.exceptions.push(Exception { index: first.entry.index, kind: ExceptionKind::Found(values) })
            }
        }
    }

    fn answer_question(&self, &Question { entry, vbucket, epoch, end }: &Question, read: &mut Read) {
        if read.wants_ends {
            let end = Position {
                first: entry.index,
                vbucket: vbucket.0.into(),
                epoch: epoch.0,
                offset: end.0,
                ..Position::default()
            };
            return read.outcome.positions.push(end);
        }
        let message = read.request.slice_ref(entry.message.of(&read.request));
        let fields = scan(&message);
        let key_partition = message.slice_ref(broky_delivery::effective_partition(&message, &fields));
        let found = self.retained.get(vbucket, key_partition, message.slice_ref(fields.key.of(&message)));
        let is_live =
            |stored: &&Bytes| stored_messages(stored).flatten().all(|(_, it)| !scan(it).is_expired(read.cluster_ns));
        // A crowd can ask for a value with very many headers, whose scan takes milliseconds.
        let needs_scan = self.retained.has_expired(read.cluster_ns);
        if let Some(stored) = found.filter(|stored| !needs_scan || is_live(stored)) {
            read.outcome.exceptions.push(Exception { index: entry.index, kind: ExceptionKind::Found(stored.clone()) });
        }
    }

    /// Begins a round of pings to those followers in `awaited` that have answered their previous one.
    fn ask_for_confirmations(&mut self, awaited: &[Member], out: &mut Outbox) {
        if awaited.is_empty() {
            return;
        }
        let round = self.leading.reads.confirmations.begin_round(&self.cluster.members);
        for member in awaited.iter().copied() {
            let link =
                self.leading.link_to(member).filter(|link| !self.leading.reads.confirmations.is_asked(member, *link));
            if let Some(link) = link {
                let seq = self.leading.session(link).next_seq();
                self.ping(link, out);
                self.leading.reads.confirmations.note_ping(member, link, seq, round);
            }
        }
    }
}

fn reject(outcome: &mut PartOutcome, entry: &Entry, (code, reason): Rejection) {
    let kind = ExceptionKind::Rejected { code, reason: reason.into() };
    outcome.exceptions.push(Exception { index: entry.index, kind });
}
