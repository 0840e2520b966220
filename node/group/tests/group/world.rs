//! A small world around a group: logs that evict messages, members, and a store. The world tracks each message
//! itself, and checks every effect of the group ([`effects`]).

mod effects;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use broky_group::*;
use broky_proto::id::{Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use bytes::Bytes;

use crate::store::{Place, Record, Store, clock};

pub(crate) const VBUCKETS: u16 = 3;

#[derive(Clone, Copy)]
pub(crate) struct Holding {
    pub(crate) member: MemberId,
    /// The number of this delivery among all deliveries and claims.
    number: u64,
    /// When the deadline began.
    since: Timestamp,
    attempt: u32,
    /// Whether the member has extended this message, or has worked on a later one.
    is_begun: bool,
}

#[derive(Default)]
struct Log {
    /// The token and the time of each message. The token is `None` when the message does not match the group.
    messages: Vec<(Option<Token>, i64)>,
    /// Messages below this offset are evicted.
    start: u64,
    /// The next message that the coordinator reads.
    read: u64,
}

/// The knowledge of the current coordinator.
#[derive(Default)]
struct Knowledge {
    /// Messages that are settled or lost.
    settled: BTreeSet<Place>,
    /// Unsettled messages that the coordinator took back from a member.
    failed: BTreeSet<Place>,
    /// Messages that the coordinator has read, or has found in a chunk. It can deliver them although they are evicted.
    kept: BTreeSet<Place>,
    /// Messages that the stored progress lists as unsettled.
    listed: BTreeSet<Place>,
    /// Evicted messages that a member holds or may claim. They are lost when no member settles them.
    unreadable: BTreeSet<Place>,
    /// The ends of nack delays.
    delays: BTreeMap<Place, Timestamp>,
    /// The number of offsets that the coordinator has to count as lost.
    lost: u64,
    /// The members that the coordinator waits for, and the end of the wait.
    awaited: Option<(BTreeSet<MemberId>, Timestamp)>,
    /// The records that are not committed yet.
    storing: VecDeque<Record>,
}

pub(crate) struct World {
    pub(crate) group: Group,
    pub(crate) now: Timestamp,
    room: Room,
    body: Bytes,
    logs: Vec<Log>,
    pub(crate) members: BTreeSet<MemberId>,
    /// The living members that have not joined the current coordinator, with the messages that they hold.
    away: BTreeMap<MemberId, Vec<Held>>,
    pub(crate) holdings: BTreeMap<Place, Holding>,
    deliveries: u64,
    known: Knowledge,
    /// Messages that are settled or lost, whether or not the current coordinator knows it.
    done: BTreeSet<Place>,
    /// Messages that any coordinator has delivered, or may take for delivered.
    delivered: BTreeSet<Place>,
    /// How often a member has certainly failed to process each message.
    failures: BTreeMap<Place, u32>,
    /// How often the group has taken each message back without a certain failure.
    suspicions: BTreeMap<Place, u32>,
    store: Store,
    /// The offsets that the committed records show as settled.
    stored: BTreeSet<Place>,
    /// Dead letters that are not committed yet.
    pub(crate) dead_letters: Vec<Place>,
    pub(crate) coverage: Coverage,
}

/// Counts the events that a run must have to prove something.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Coverage {
    /// Saved messages that a new coordinator has found after the log had evicted them.
    pub(crate) rescued: usize,
    /// Failovers in the middle of a batch of records.
    pub(crate) partial_batches: usize,
    pub(crate) dropped: usize,
}

impl World {
    pub(crate) fn new(options: Options, room: Room, body_bytes: usize) -> Self {
        let now = Timestamp(1);
        let mut world = Self {
            group: Group::new(clock(now), Epoch(1), options),
            now,
            room,
            body: vec![0; body_bytes].into(),
            logs: (0..VBUCKETS).map(|_| Log::default()).collect(),
            members: BTreeSet::new(),
            away: BTreeMap::new(),
            holdings: BTreeMap::new(),
            deliveries: 0,
            known: Knowledge::default(),
            done: BTreeSet::new(),
            delivered: BTreeSet::new(),
            failures: BTreeMap::new(),
            suspicions: BTreeMap::new(),
            store: Store::default(),
            stored: BTreeSet::new(),
            dead_letters: Vec::new(),
            coverage: Coverage::default(),
        };
        world.group.set_room(room);
        (0..VBUCKETS).for_each(|vbucket| world.read(VBucketId(vbucket)));
        world.flush();
        world.commit_records(usize::MAX);
        world
    }

    pub(crate) fn push(&mut self, vbucket: VBucketId, token: Option<Token>) {
        self.logs[usize::from(vbucket.0)].messages.push((token, clock(self.now).unix_ns));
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
        }
        for place in (read..end).map(|offset| (vbucket, Offset(offset))) {
            let is_kept = self.known.kept.contains(&place);
            let is_open = !self.known.settled.contains(&place);
            let may_be_claimed = self.known.awaited.is_some() && self.known.listed.contains(&place);
            let is_known = is_kept || self.known.listed.contains(&place) || self.holdings.contains_key(&place);
            let (token, stored_at) = self.message(place);
            if place.1.0 >= start {
                if let Some(token) = token {
                    let body = self.body.clone();
                    self.group.handle_message(Incoming {
                        has_terms: false,
                        vbucket,
                        offset: place.1,
                        token,
                        stored_at,
                        body,
                    });
                }
                if is_open && token.is_some() && (is_known || stored_at >= self.store.roster.timeline.skips_before) {
                    self.known.kept.insert(place);
                } else {
                    self.known.settled.insert(place);
                }
            } else if is_kept {
                continue;
            } else if is_open && (may_be_claimed || self.holdings.contains_key(&place)) {
                self.known.unreadable.insert(place);
            } else if is_open {
                self.lose(place);
            }
        }
        self.group.handle_cursor(vbucket, Lineage(1), Offset(end));
    }

    /// A new member joins, or a member of an earlier coordinator joins with its messages.
    pub(crate) fn join(&mut self, member: MemberId, credit: u64) {
        let held = self.away.remove(&member).unwrap_or_default();
        self.connect(member, credit, held.clone());
        if self.known.awaited.is_some() {
            held.into_iter().for_each(|held| self.claim(member, held));
        }
        self.no_longer_await(member);
    }

    /// The member connects again, and has lost all messages but the given ones.
    pub(crate) fn rejoin(&mut self, member: MemberId, keeps: impl Fn(Offset) -> bool) {
        let (kept, lost): (Vec<_>, Vec<_>) = self.held_by(member).into_iter().partition(|held| keeps(held.offset));
        self.connect(member, 20, kept);
        lost.into_iter().for_each(|held| self.take_back((held.vbucket, held.offset), false));
    }

    /// The member dies.
    pub(crate) fn leave(&mut self, member: MemberId) {
        self.members.remove(&member);
        self.away.remove(&member);
        self.group.leave(member);
        let held = self.held_by(member);
        held.iter().for_each(|it| self.take_back((it.vbucket, it.offset), held.len() == 1));
        self.no_longer_await(member);
    }

    pub(crate) fn session(&self, member: MemberId) -> Session {
        Session { member, epoch: self.group.epoch() }
    }

    pub(crate) fn ack_to(&mut self, member: MemberId, (vbucket, last): Place) {
        self.group.ack_to(self.now, self.session(member), vbucket, last);
        for held in self.held_by(member).into_iter().filter(|held| held.vbucket == vbucket && held.offset <= last) {
            self.note_work((vbucket, held.offset));
            self.settle((vbucket, held.offset));
        }
    }

    pub(crate) fn ack(&mut self, member: MemberId, place: Place) {
        self.group.ack(self.now, self.session(member), place.0, place.1);
        self.note_work(place);
        self.settle(place);
    }

    pub(crate) fn nack(&mut self, member: MemberId, place: Place, nack: Nack) {
        self.group.nack(self.now, self.session(member), place, nack, "");
        self.note_work(place);
        // The group forgets a claimed message that it has neither read nor stored.
        if let Nack::After(delay) = nack
            && (self.known.kept.contains(&place) || self.known.listed.contains(&place))
        {
            self.known.delays.insert(place, self.now.plus(delay));
        }
        self.take_back(place, true);
    }

    pub(crate) fn extend(&mut self, member: MemberId, place: Place) {
        self.group.extend(self.now, self.session(member), place.0, place.1);
        self.note_work(place);
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        self.now = self.now.plus(time);
        self.group.set_clock(clock(self.now));
        self.group.handle_timeout(self.now);
        self.group.shrink();
        if self.known.awaited.as_ref().is_some_and(|(_, until)| *until <= self.now) {
            self.end_wait();
        }
        let deadline = Duration::from_millis(self.option("ack_deadline_ms").parse().unwrap());
        let late = self.holdings.iter().filter(|(_, holding)| holding.since.plus(deadline) <= self.now);
        let late: Vec<_> =
            late.map(|(place, it)| (*place, it.is_begun || self.held_by(it.member).len() == 1)).collect();
        late.into_iter().for_each(|(place, is_certain)| self.take_back(place, is_certain));
    }

    pub(crate) fn commit_dead_letter(&mut self, (vbucket, offset): Place) {
        self.group.handle_dead_letter(vbucket, offset);
        self.settle((vbucket, offset));
    }

    /// The coordinator dies, together with the members in `dead`. Its uncommitted records are lost.
    pub(crate) fn fail_over(&mut self, dead: impl Fn(MemberId) -> bool) {
        self.coverage.partial_batches += usize::from(!self.known.storing.is_empty());
        for member in std::mem::take(&mut self.members) {
            self.away.insert(member, self.held_by(member));
        }
        self.away.retain(|member, _| !dead(*member));
        self.holdings.clear();
        self.dead_letters.clear();
        self.group = self.store.take_over(self.now, Epoch(self.group.epoch().0 + 1)).unwrap();
        self.group.set_room(self.room);
        let (empty, kept): (BTreeMap<_, _>, _) = self.store.saved().into_iter().partition(|(_, it)| it.body.is_empty());
        self.coverage.rescued += kept.keys().filter(|(id, at)| at.0 < self.logs[usize::from(id.0)].start).count();
        self.known = Knowledge {
            settled: self.stored.clone(),
            kept: kept.into_keys().collect(),
            listed: self.store.listed(),
            unreadable: empty.into_keys().collect(),
            lost: self.store.progress.values().filter_map(|progress| progress.gap).map(|gap| gap.messages).sum(),
            ..Knowledge::default()
        };
        self.begin(self.store.roster.members.iter().map(|(id, _)| *id).collect());
    }

    /// Changes options. The group may refuse that.
    pub(crate) fn update(&mut self, values: &[(&str, &str)]) {
        let options = self.group.options().with(&Stated::parse(values.iter().copied()).unwrap()).unwrap();
        let changes_mode = options.values()[0].1 != self.option("mode");
        let has_members = !self.members.is_empty() || self.known.awaited.is_some();
        assert_eq!(self.group.update(options).is_err(), changes_mode && has_members);
        if changes_mode && !has_members {
            // Messages of the other mode do not follow the rules of key affinity.
            self.away.clear();
        }
    }

    /// Seeks to the messages from the time `keeps_from` on, or to the end of the logs. Waits until that is stored.
    pub(crate) fn seek(&mut self, keeps_from: Option<i64>) {
        self.commit_records(usize::MAX);
        let next = |log: &Log| Offset(if keeps_from.is_some() { log.start } else { log.messages.len() as u64 });
        let positions: BTreeMap<_, _> =
            (0..).map(VBucketId).zip(self.logs.iter().map(|log| (Lineage(1), next(log)))).collect();
        self.group.seek(Seek { positions: positions.clone(), keeps_from });
        let mut awaited = self.known.awaited.take().map(|(members, _)| members).unwrap_or_default();
        awaited.append(&mut self.members);
        self.away.clear();
        for place in self.holdings.keys().copied().collect::<Vec<_>>() {
            self.take_back(place, false);
        }
        self.end_wait();
        self.known.listed.clear();
        for place in self.places().collect::<Vec<_>>() {
            let is_wanted = keeps_from.is_some_and(|from| self.message(place).1 >= from);
            let is_ahead = place.1 >= positions[&place.0].1;
            // A message that waits for its retry stays, unless the group reads it again.
            let may_stay = keeps_from.is_some() && !(is_ahead && is_wanted) && self.known.kept.contains(&place);
            let stays = self.group.is_unsettled(place.0, place.1);
            let has_attempts = self.option("max_attempts") == "0"
                || self.failures.get(&place) < Some(&self.option("max_attempts").parse().unwrap());
            let is_delayed = has_attempts && self.known.delays.get(&place) > Some(&self.now);
            assert!(stays || !may_stay || !is_delayed, "the seek drops {place:?}");
            if may_stay && stays && self.failures.get(&place) > Some(&0) {
                continue;
            }
            if is_ahead || !is_wanted || !self.known.kept.contains(&place) {
                self.settle(place);
                self.dead_letters.retain(|dead| *dead != place);
            }
            if is_ahead {
                self.known.settled.remove(&place);
            }
            if is_ahead && is_wanted {
                self.done.remove(&place);
            }
        }
        self.begin(awaited);
        self.commit_seek();
    }

    /// Subscribes at the group's positions, and starts to wait for these members.
    fn begin(&mut self, awaited: BTreeSet<MemberId>) {
        for (vbucket, _, next) in self.group.positions() {
            self.logs[usize::from(vbucket.0)].read = next.0;
            let last = self.delivered.range((vbucket, Offset(0))..=(vbucket, Offset(u64::MAX))).next_back();
            let passed = 0..last.map_or(0, |(_, offset)| offset.0);
            self.delivered.extend(passed.map(|offset| (vbucket, Offset(offset))));
        }
        if awaited.is_empty() {
            self.end_wait();
        } else {
            self.known.awaited = Some((awaited, self.now.plus(REJOIN_MAX)));
        }
    }

    fn connect(&mut self, member: MemberId, credit: u64, held: Vec<Held>) {
        let (name, options) = (String::new(), Stated::default());
        let join = Join { id: member, name, weight: 1, credit, options, held, confirms_gaps: false };
        self.group.join(self.now, join).unwrap();
        self.members.insert(member);
    }

    fn claim(&mut self, member: MemberId, held: Held) {
        let place = (held.vbucket, held.offset);
        let is_taken = |(other, holding): (&Place, &Holding)| {
            *other == place || self.has_affinity() && holding.member != member && self.token(*other) == Some(held.token)
        };
        // Members of two earlier coordinators can claim one message. A nack of the first one keeps its delay.
        let is_delayed = self.known.kept.contains(&place) && self.known.delays.get(&place) > Some(&self.now);
        if !is_delayed && !self.known.settled.contains(&place) && !self.holdings.iter().any(is_taken) {
            self.known.delays.remove(&place);
            self.hold(place, member, held.attempt);
        }
    }

    fn no_longer_await(&mut self, member: MemberId) {
        if self.known.awaited.as_mut().is_some_and(|(awaited, _)| awaited.remove(&member) && awaited.is_empty()) {
            self.end_wait();
        }
    }

    fn end_wait(&mut self) {
        self.known.awaited = None;
        let unclaimed = self.known.unreadable.iter().filter(|place| !self.holdings.contains_key(place));
        unclaimed.copied().collect::<Vec<_>>().into_iter().for_each(|place| self.lose(place));
    }

    fn hold(&mut self, place: Place, member: MemberId, attempt: u32) {
        self.deliveries += 1;
        let holding = Holding { member, number: self.deliveries, since: self.now, attempt, is_begun: false };
        self.holdings.insert(place, holding);
    }

    /// The holder has worked on this message. So it has begun the earlier ones, and the later deadlines begin anew.
    fn note_work(&mut self, place: Place) {
        let Holding { member, number, .. } = self.holdings[&place];
        for holding in self.holdings.values_mut().filter(|holding| holding.member == member) {
            holding.is_begun |= holding.number <= number;
            if holding.number >= number {
                holding.since = self.now;
            }
        }
    }

    fn settle(&mut self, place: Place) {
        self.holdings.remove(&place);
        self.known.kept.remove(&place);
        self.known.unreadable.remove(&place);
        self.known.failed.remove(&place);
        self.known.delays.remove(&place);
        self.known.settled.insert(place);
        self.done.insert(place);
    }

    /// The member no longer holds the message.
    fn take_back(&mut self, place: Place, is_certain: bool) {
        self.holdings.remove(&place);
        self.known.failed.insert(place);
        let suspicions = self.suspicions.entry(place).or_default();
        if is_certain {
            // The third and the fourth suspicion can count now.
            *self.failures.entry(place).or_default() += 1 + suspicions.saturating_sub(2).min(2);
        } else {
            *suspicions += 1;
        }
        if self.known.unreadable.contains(&place) {
            self.lose(place);
        }
    }

    fn lose(&mut self, place: Place) {
        self.known.lost += 1;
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

    fn places(&self) -> impl Iterator<Item = Place> {
        let logs = (0..).map(VBucketId).zip(&self.logs);
        logs.flat_map(|(vbucket, log)| (0..log.messages.len() as u64).map(move |offset| (vbucket, Offset(offset))))
    }

    fn message(&self, (vbucket, offset): Place) -> (Option<Token>, i64) {
        self.logs[usize::from(vbucket.0)].messages[usize::try_from(offset.0).unwrap()]
    }

    fn token(&self, place: Place) -> Option<Token> {
        self.message(place).0
    }

    fn option(&self, name: &str) -> String {
        self.group.options().values().into_iter().find(|(known, _)| *known == name).unwrap().1
    }

    fn has_affinity(&self) -> bool {
        self.option("mode") == "key_affinity"
    }
}
