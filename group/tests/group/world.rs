//! A small world around a group: logs that evict messages, members, and a store. The world tracks each message
//! itself, and checks every effect of the group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_group::*;
use broky_proto::id::{Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use bytes::Bytes;

pub(crate) const VBUCKETS: u16 = 3;

/// A message, by vbucket and offset.
pub(crate) type Place = (VBucketId, Offset);

#[derive(Clone, Copy)]
pub(crate) struct Holding {
    pub(crate) member: MemberId,
    deadline: Timestamp,
    attempt: u32,
}

#[derive(Default)]
struct Log {
    /// The token of each message. `None` when the message does not match the group.
    messages: Vec<Option<Token>>,
    /// Messages below this offset are evicted.
    start: u64,
    /// The next message that the coordinator reads.
    read: u64,
}

pub(crate) struct World {
    pub(crate) group: Group,
    options: Options,
    pub(crate) now: Timestamp,
    logs: Vec<Log>,
    pub(crate) members: BTreeSet<MemberId>,
    pub(crate) holdings: BTreeMap<Place, Holding>,
    /// Messages that are settled or lost, whether or not the current coordinator knows it.
    done: BTreeSet<Place>,
    /// Messages that the current coordinator knows to be settled or lost.
    known: BTreeSet<Place>,
    /// Messages that any coordinator has delivered, or has read after a later message was delivered.
    delivered: BTreeSet<Place>,
    /// Unsettled messages that the current coordinator took back from a member.
    failed: BTreeSet<Place>,
    /// Messages that the current coordinator has read and kept. It can deliver them although they are evicted.
    kept: BTreeSet<Place>,
    /// Messages that the current coordinator knew before it read them: from the records, or from members.
    named: BTreeSet<Place>,
    /// Evicted messages that a member holds. They are lost when the member does not settle them.
    unreadable: BTreeSet<Place>,
    /// The offsets that the current coordinator has to count as lost.
    lost: u64,
    roster: Roster,
    progress: BTreeMap<VBucketId, Progress>,
    /// Records that are not committed yet.
    storing: Option<Outbox>,
    /// Dead letters that are not committed yet.
    pub(crate) dead_letters: Vec<Place>,
    /// When this many messages wait behind a failed one, the group postpones their partition.
    waiting_max: usize,
    /// How often the group has read postponed messages again.
    pub(crate) rewinds: usize,
}

impl World {
    pub(crate) fn new(options: Options, waiting_max: usize) -> Self {
        let mut group = Group::new(Epoch(1), options.clone());
        group.set_postponement(waiting_max, Duration::ZERO);
        Self {
            group,
            options,
            now: Timestamp(1),
            logs: (0..VBUCKETS).map(|_| Log::default()).collect(),
            members: BTreeSet::new(),
            holdings: BTreeMap::new(),
            done: BTreeSet::new(),
            known: BTreeSet::new(),
            delivered: BTreeSet::new(),
            failed: BTreeSet::new(),
            kept: BTreeSet::new(),
            named: BTreeSet::new(),
            unreadable: BTreeSet::new(),
            lost: 0,
            roster: Roster::default(),
            progress: BTreeMap::new(),
            storing: None,
            dead_letters: Vec::new(),
            waiting_max,
            rewinds: 0,
        }
    }

    pub(crate) fn push(&mut self, vbucket: VBucketId, token: Option<Token>) {
        self.logs[usize::from(vbucket.0)].messages.push(token);
    }

    pub(crate) fn evict(&mut self, vbucket: VBucketId, messages: u64) {
        let log = &mut self.logs[usize::from(vbucket.0)];
        log.start = (log.start + messages).min(log.messages.len() as u64);
    }

    /// Reads all new messages of a vbucket, or the gap in their place.
    pub(crate) fn read(&mut self, vbucket: VBucketId) {
        let log = &mut self.logs[usize::from(vbucket.0)];
        let (read, start, end) = (log.read, log.start, log.messages.len() as u64);
        log.read = end;
        if read < start {
            self.group.handle_gap(vbucket, Offset(read), Offset(start));
            let evicted = (read..start).map(|offset| (vbucket, Offset(offset)));
            let is_unknown = |place: &Place| !self.known.contains(place) && !self.kept.contains(place);
            for place in evicted.filter(is_unknown).collect::<Vec<_>>() {
                if self.holdings.contains_key(&place) {
                    self.unreadable.insert(place);
                } else {
                    self.lose(place);
                }
            }
        }
        let last = self.delivered.range((vbucket, Offset(0))..=(vbucket, Offset(u64::MAX))).next_back().copied();
        for offset in read.max(start)..end {
            let place = (vbucket, Offset(offset));
            self.delivered.extend(last.is_some_and(|last| place < last).then_some(place));
            if let Some(token) = self.token((vbucket, Offset(offset))) {
                let body = Bytes::from_static(b"body");
                let held = self.group.stats().messages_held;
                self.group.handle_message(Incoming { vbucket, offset: Offset(offset), token, body });
                if self.group.stats().messages_held > held || self.named.contains(&place) {
                    self.kept.insert(place);
                }
            }
        }
        self.group.handle_cursor(vbucket, Lineage(1), Offset(end));
    }

    pub(crate) fn join(&mut self, member: MemberId, credit: u64, held: Vec<Held>) {
        let (name, options) = (String::new(), self.options.clone());
        let join = Join { id: member, name, weight: 1, credit, options, held, confirms_gaps: false };
        self.group.join(self.now, join).unwrap();
        self.members.insert(member);
    }

    /// The member connects again, and has lost all messages but the given ones.
    pub(crate) fn rejoin(&mut self, member: MemberId, keeps: impl Fn(Offset) -> bool) {
        let (kept, lost): (Vec<_>, Vec<_>) = self.held_by(member).into_iter().partition(|held| keeps(held.offset));
        self.join(member, 20, kept);
        lost.into_iter().for_each(|held| self.take_back((held.vbucket, held.offset)));
    }

    pub(crate) fn leave(&mut self, member: MemberId) {
        self.members.remove(&member);
        self.group.leave(member);
        self.held_by(member).into_iter().for_each(|held| self.take_back((held.vbucket, held.offset)));
    }

    pub(crate) fn session(&self, member: MemberId) -> Session {
        Session { member, epoch: self.group.epoch() }
    }

    pub(crate) fn ack_to(&mut self, member: MemberId, (vbucket, last): Place) {
        self.group.ack_to(self.session(member), vbucket, last);
        let held = self.held_by(member).into_iter().filter(|held| held.vbucket == vbucket && held.offset <= last);
        held.for_each(|held| self.settle((vbucket, held.offset)));
    }

    pub(crate) fn ack(&mut self, member: MemberId, (vbucket, offset): Place) {
        self.group.ack(self.session(member), vbucket, offset);
        self.settle((vbucket, offset));
    }

    pub(crate) fn nack(&mut self, member: MemberId, (vbucket, offset): Place, nack: Nack) {
        self.group.nack(self.now, self.session(member), vbucket, offset, nack).unwrap();
        self.take_back((vbucket, offset));
    }

    pub(crate) fn extend(&mut self, member: MemberId, (vbucket, offset): Place) {
        self.group.extend(self.now, self.session(member), vbucket, offset);
        let deadline = self.now.plus(self.deadline());
        self.holdings.entry((vbucket, offset)).and_modify(|holding| holding.deadline = deadline);
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        self.now = self.now.plus(time);
        self.group.handle_timeout(self.now);
        let late = self.holdings.iter().filter(|(_, holding)| holding.deadline <= self.now).map(|(place, _)| *place);
        late.collect::<Vec<_>>().into_iter().for_each(|place| self.take_back(place));
    }

    pub(crate) fn commit_dead_letter(&mut self, (vbucket, offset): Place) {
        self.group.handle_dead_letter(vbucket, offset);
        self.settle((vbucket, offset));
    }

    pub(crate) fn commit_records(&mut self) {
        if let Some(out) = self.storing.take() {
            self.group.handle_stored();
            self.keep_records(out);
        }
    }

    /// Whether a new coordinator would find the group.
    pub(crate) fn is_stored(&self) -> bool {
        !self.progress.is_empty()
    }

    /// The coordinator dies, together with the members in `dead`. Its last records survive if `is_committed`.
    pub(crate) fn fail_over(&mut self, is_committed: bool, dead: impl Fn(MemberId) -> bool) {
        if let Some(out) = self.storing.take().filter(|_| is_committed) {
            self.keep_records(out);
        }
        let epoch = Epoch(self.group.epoch().0 + 1);
        self.group = Group::take_over(self.now, epoch, self.roster.clone(), self.progress.clone());
        self.group.set_postponement(self.waiting_max, Duration::ZERO);
        self.dead_letters.clear();
        self.kept.clear();
        let runs = self.progress.iter().flat_map(|(id, progress)| progress.unsettled.iter().map(|run| (*id, *run)));
        let listed = runs.flat_map(|(id, run)| (0..run.count).map(move |index| (id, run.first.plus(index))));
        self.named = listed.collect();
        self.unreadable.clear();
        self.lost = self.progress.values().filter_map(|progress| progress.gap).map(|gap| gap.messages).sum();
        self.known = self.progress.iter().flat_map(|(vbucket, progress)| self.settled(*vbucket, progress)).collect();
        self.logs.iter_mut().for_each(|log| log.read = 0);
        self.subscribe();
        let (dying, living): (Vec<_>, Vec<_>) = self.members.iter().copied().partition(|member| dead(*member));
        let is_listed = |member: &MemberId| self.roster.members.iter().any(|(listed, _)| listed == member);
        let (listed, unlisted): (Vec<_>, Vec<_>) = living.into_iter().partition(is_listed);
        let may_keep = !self.roster.members.is_empty();
        for member in unlisted.into_iter().chain(listed) {
            let held = self.held_by(member);
            self.join(member, 20, held.clone());
            for held in held {
                let deadline = self.now.plus(self.deadline());
                self.holdings.entry((held.vbucket, held.offset)).and_modify(|holding| holding.deadline = deadline);
                if !may_keep {
                    self.holdings.remove(&(held.vbucket, held.offset));
                }
            }
        }
        dying.into_iter().for_each(|member| self.leave(member));
        // Members that left before, but are in the last committed roster.
        let gone: Vec<_> =
            self.roster.members.iter().map(|(id, _)| *id).filter(|id| !self.members.contains(id)).collect();
        if epoch.0.is_multiple_of(4) {
            self.wait(REJOIN_MAX);
        }
        gone.into_iter().for_each(|member| self.leave(member));
        self.named.extend(self.holdings.keys().copied());
        self.failed.clear();
    }

    /// Carries out the effects of the group, and checks each.
    pub(crate) fn flush(&mut self) {
        let mut out = Outbox::default();
        self.group.flush(self.now, &mut out);
        out.assignments.drain(..).for_each(|assigned| self.assign(&assigned));
        self.dead_letters.extend(out.dead_letters.drain(..).map(|dead| (dead.vbucket, dead.offset)));
        for (vbucket, progress) in &out.progress {
            assert_eq!(Progress::decode(&progress.encode()).as_ref(), Ok(progress));
            let skipped = self
                .settled(*vbucket, progress)
                .find(|place| self.token(*place).is_some() && !self.done.contains(place));
            assert_eq!(skipped, None, "a record skips an unsettled message");
        }
        if std::mem::take(&mut out.must_reopen) {
            self.rewinds += 1;
            self.subscribe();
        }
        if !out.progress.is_empty() || out.roster.is_some() {
            assert!(self.storing.replace(out).is_none(), "one batch of records at a time");
        }
        self.group.check_invariants();
        let lost = self.group.stats().lost_messages;
        // When postponed messages are evicted, the group counts all offsets of the gap.
        let is_right = if self.waiting_max == usize::MAX { lost == self.lost } else { lost >= self.lost };
        assert!(is_right, "each lost offset is counted once: {lost}, not {}", self.lost);
    }

    /// Checks that each message was settled or lost, and that the group holds none.
    pub(crate) fn check_drained(&self) {
        for (vbucket, log) in (0..).map(VBucketId).zip(&self.logs) {
            let places = (0..log.messages.len() as u64).map(|offset| (vbucket, Offset(offset)));
            let open = places.filter(|place| self.token(*place).is_some()).find(|place| !self.done.contains(place));
            assert_eq!(open, None, "a message was neither settled nor lost");
            // Without new settlements, the group stores few records. So the last one may end before the log does, if no
            // later message matches the group's patterns.
            let floor = usize::try_from(self.group.stored_floor(vbucket).0).unwrap();
            assert!(log.messages[floor..].iter().all(Option::is_none), "the records end at {floor}");
        }
        assert_eq!(self.group.stats().messages_held, 0);
    }

    /// The coordinator reads the logs from the group's positions on.
    fn subscribe(&mut self) {
        for (vbucket, _, next) in self.group.positions() {
            self.logs[usize::from(vbucket.0)].read = next.0;
        }
    }

    /// The offsets that a record declares as settled.
    fn settled(&self, vbucket: VBucketId, progress: &Progress) -> impl Iterator<Item = Place> + use<> {
        let unsettled = progress.unsettled.iter().flat_map(|run| (0..run.count).map(|index| run.first.plus(index)));
        let unsettled: BTreeSet<_> = unsettled.collect();
        let is_postponed = |offset: Offset| {
            let token = self.token((vbucket, offset));
            progress.postponed.iter().any(|(postponed, from)| token == Some(*postponed) && *from <= offset)
                && !progress.settled.contains(&offset)
        };
        let settled = (0..progress.end.0).map(Offset).filter(|at| !unsettled.contains(at) && !is_postponed(*at));
        settled.map(|offset| (vbucket, offset)).collect::<Vec<_>>().into_iter()
    }

    fn assign(&mut self, assigned: &Assignment) {
        let (place, member) = ((assigned.vbucket, assigned.offset), assigned.member);
        assert!(self.members.contains(&member), "{member:?} is no member");
        assert!(!self.holdings.contains_key(&place), "{place:?} has a second holder");
        assert!(!self.known.contains(&place), "{place:?} is settled");
        if self.options.values()[0].1 == "key_affinity" {
            self.check_order(place, member);
        }
        self.delivered.insert(place);
        let deadline = self.now.plus(self.deadline());
        self.holdings.insert(place, Holding { member, deadline, attempt: assigned.attempt });
    }

    /// Checks that the member holds all earlier messages of the partition that are not settled, that no other member holds
    /// a later one, and that a new message waits for failed ones.
    fn check_order(&self, (vbucket, offset): Place, member: MemberId) {
        let token = self.token((vbucket, offset));
        for other in (0..self.logs[usize::from(vbucket.0)].read).map(|offset| (vbucket, Offset(offset))) {
            if other.1 == offset || self.token(other) != token || self.known.contains(&other) {
                continue;
            }
            let holder = self.holdings.get(&other).map(|holding| holding.member);
            let is_right = holder == Some(member) || (holder.is_none() && other.1 > offset);
            assert!(is_right, "{member:?} receives {offset} while {holder:?} holds {}", other.1);
            let passes =
                other.1 < offset && self.failed.contains(&other) && !self.delivered.contains(&(vbucket, offset));
            // After a change of the coordinator, the group may treat a postponed message as already delivered.
            let is_exact = self.waiting_max == usize::MAX || self.group.epoch() == Epoch(1);
            assert!(!passes || !is_exact, "the new message {offset} passes {}, which failed", other.1);
        }
    }

    fn keep_records(&mut self, out: Outbox) {
        self.progress.extend(out.progress);
        self.roster = out.roster.unwrap_or_else(|| std::mem::take(&mut self.roster));
    }

    fn settle(&mut self, place: Place) {
        self.holdings.remove(&place);
        self.kept.remove(&place);
        self.unreadable.remove(&place);
        self.failed.remove(&place);
        self.done.insert(place);
        self.known.insert(place);
    }

    /// The member no longer holds the message.
    fn take_back(&mut self, place: Place) {
        self.holdings.remove(&place);
        self.failed.insert(place);
        if self.unreadable.remove(&place) {
            self.lose(place);
        }
    }

    fn lose(&mut self, place: Place) {
        self.lost += 1;
        self.settle(place);
    }

    fn held_by(&self, member: MemberId) -> Vec<Held> {
        let held = self.holdings.iter().filter(|(_, holding)| holding.member == member);
        held.map(|(place, holding)| Held {
            vbucket: place.0,
            offset: place.1,
            token: self.token(*place).unwrap(),
            attempt: holding.attempt,
        })
        .collect()
    }

    fn token(&self, (vbucket, offset): Place) -> Option<Token> {
        self.logs[usize::from(vbucket.0)].messages[usize::try_from(offset.0).unwrap()]
    }

    fn deadline(&self) -> Duration {
        Duration::from_millis(self.options.values()[2].1.parse().unwrap())
    }
}
