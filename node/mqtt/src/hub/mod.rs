//! A hub: one reader of the log for many sessions.
//!
//! A reader for each client would cost 1,024 cursors and a heartbeat each. A hub reads at once, whatever its clients do, and
//! queues the messages. So other traffic cannot evict them.
//!
//! **Invariant:** each message that a session needs is in its queue, lies after the hub's positions, or counts as its loss.

mod cover;
mod figures;
mod filters;
mod large;
mod lookup;
mod queue;
mod rights;
mod send;
mod session;
mod shared;
mod source;
mod stored;
mod tree;
mod values;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, Token};
use broky_proto::system::MQTT_RECORDS;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Gap, Join, SettleKind};
use broky_proto::wire::Fields;
use bytes::Bytes;

use self::queue::{Entry, Keeper, Pool};
use self::send::Attachment;
pub(crate) use self::send::WINDOW_BYTES;
use self::session::MqttSession;
pub(crate) use self::shared::call_once;
use self::source::{Positions, Scanned, Source};
use self::tree::Tree;
use crate::bodies::{BodyId, Holder};
use crate::codec::{Header, Options, Reply};
use crate::driver::{Context, MESSAGE_BYTES_MAX, Rights, Ticket};
use crate::link::{Ack, Address, Change, Down, Terms};
use crate::message::Message;
use crate::order::partition_of;
use crate::records::{Changes, ClientName, HostId, Kind, Lane, Number};
use crate::report::{Loss, Selection, SessionReport};
use crate::table::{Key, Table, Timers, earliest};
use crate::topic::{has_wildcard, is_read};

/// The memory of a session without filters and messages.
const SESSION_BYTES: usize = 512;
/// A host reads no further while its next batch has this many bytes.
const UNSTORED_BYTES_MAX: usize = 1 << 20;
/// After this many matches, the sockets and the limit of memory get their turn.
const TURN_MATCHES_MAX: usize = 1 << 16;
/// The cost of the receivers in one record. A message with more gets a further record.
const RECEIVER_BYTES_MAX: usize = 512 << 10;

pub(crate) type SessionKey = Key<'s'>;

pub(crate) struct Hub {
    sessions: Table<'s', Box<MqttSession>>,
    pub(crate) common: Common,
    /// Empty lists, whose memory each message reuses.
    matched: Vec<(SessionKey, Options)>,
    receivers: Vec<(SessionKey, Header)>,
    /// The matches since the last turn, and the frame that waits for the next one. The positions skip its handled messages.
    matches: usize,
    unfinished: Option<(Ticket, Result<Bytes, Refusal>)>,
    /// How often the sessions that wait for bodies were woken.
    wakes: usize,
}

/// The parts of a hub that its sessions use.
pub(crate) struct Common {
    pub(crate) changes: Changes,
    /// For the fronts. A host holds them back until `changes` are committed.
    pub(crate) out: Vec<(Address, Down)>,
    /// The calls that end shared subscriptions. A host holds them back too.
    pub(crate) endings: Vec<Join>,
    /// The memory of sessions and filters.
    pub(crate) fixed_bytes: usize,
    /// `None` at the hub of a worker, which keeps whole messages.
    pub(crate) holder: Option<Holder>,
    pool: Pool,
    tree: Tree,
    source: Source,
    tidy_at: Option<Timestamp>,
    timers: Timers<SessionKey>,
    ready: Vec<SessionKey>,
    /// The outdated records of sessions.
    touched: BTreeSet<(SessionKey, Kind)>,
    /// The sessions with an unanswered SUBSCRIBE.
    changing: BTreeSet<SessionKey>,
    /// The sessions whose lookup waits for its start, and those whose lookup reads its first page.
    asking: VecDeque<SessionKey>,
    busy: BTreeSet<SessionKey>,
    /// The sessions whose next message waits for its body.
    fetching: BTreeSet<SessionKey>,
}

impl Hub {
    pub(crate) fn new(host: Option<HostId>) -> Self {
        let common = Common {
            changes: Changes::new(host),
            out: Vec::new(),
            endings: Vec::new(),
            fixed_bytes: 0,
            holder: None,
            pool: Pool::default(),
            tree: Tree::new(),
            source: Source::default(),
            tidy_at: None,
            timers: Timers::default(),
            ready: Vec::new(),
            touched: BTreeSet::new(),
            changing: BTreeSet::new(),
            asking: VecDeque::new(),
            busy: BTreeSet::new(),
            fetching: BTreeSet::new(),
        };
        Self {
            sessions: Table::default(),
            common,
            matched: Vec::new(),
            receivers: Vec::new(),
            matches: 0,
            unfinished: None,
            wakes: 0,
        }
    }

    pub(crate) fn open(&mut self, number: Number, name: Arc<ClientName>) -> SessionKey {
        self.common.fixed_bytes += SESSION_BYTES;
        self.sessions.insert(|key| Box::new(MqttSession::new(key, number, name)))
    }

    pub(crate) fn check_rights(&mut self, cx: &mut Context<'_>, key: SessionKey, rights: &Rights) {
        self.sessions[key].check_rights(cx, &mut self.common, rights);
    }

    /// The session must be detached. `received` is the last delivery that the connection has had.
    pub(crate) fn attach(&mut self, key: SessionKey, address: Address, terms: Terms, received: u64) {
        let session = &mut self.sessions[key];
        session.is_connected = true;
        session.attachment = Some(Attachment { address, terms, received, unwritten_bytes: 0, has_noticed: false });
        if received > session.delivery {
            session.end_newer_connection(&mut self.common, received);
        }
        session.filters.texts().for_each(|text| session.members.add(text));
        session.ask_for_values(&mut self.common);
        session.figures_at = None;
        session.wake(&mut self.common);
    }

    pub(crate) fn detach(&mut self, cx: &mut Context<'_>, key: SessionKey) {
        let session = &mut self.sessions[key];
        session.attachment = None;
        session.filters.changes.clear();
        session.filters.is_applied = false;
        session.filters.waits_until = None;
        session.members.leave(cx, |_| true);
        session.close_lookup(cx, &mut self.common);
        self.common.changing.remove(&key);
        self.common.fetching.remove(&key);
        self.common.timers.set(key, &mut session.timer, None);
    }

    /// Call this before the session is detached.
    pub(crate) fn set_expiry(&self, cx: &mut Context<'_>, key: SessionKey, seconds: u32) {
        self.sessions[key].prolong_groups(cx, &self.common, seconds);
    }

    /// Also drops the messages with QoS 0, and those of groups.
    pub(crate) fn disconnect(&mut self, cx: &mut Context<'_>, key: SessionKey) {
        self.detach(cx, key);
        self.sessions[key].is_connected = false;
        self.discard(key, |hub, it| !it.header.is_acknowledged() || matches!(hub.pool.of(it).keeper, Keeper::Group(_)));
    }

    pub(crate) fn remove(&mut self, cx: &mut Context<'_>, key: SessionKey) {
        self.detach(cx, key);
        self.discard(key, |_, _| true);
        let mut session = self.sessions.remove(key);
        while let Some(text) = session.filters.all.last().map(|(_, filter)| filter.text.clone()) {
            // The group of a clean session outlasts a quick reconnect.
            match self.common.changes.host {
                Some(_) => session.unsubscribe(cx, &mut self.common, &text),
                None => session.remove_filter(cx, &mut self.common, &text),
            };
        }
        session.set_topic_rules(&mut self.common, None);
        self.common.fixed_bytes -= SESSION_BYTES;
        self.common.changes.remove(Kind::Sent, session.number);
        self.common.changes.remove(Kind::Losses, session.number);
    }

    fn discard(&mut self, key: SessionKey, is_meant: impl Fn(&Common, &Entry) -> bool) {
        let session = &mut self.sessions[key];
        for entry in session.extract(&self.common, is_meant) {
            session.release(&mut self.common, entry, SettleKind::Nack);
        }
    }

    /// Closes all subscriptions and calls.
    pub(crate) fn stop(&mut self, cx: &mut Context<'_>) {
        self.common.source.close(cx);
        self.sessions.values().map(|it| it.key).collect::<Vec<_>>().into_iter().for_each(|key| self.detach(cx, key));
    }

    pub(crate) fn handle_ack(&mut self, key: SessionKey, ack: Ack) -> Option<Reply> {
        self.sessions[key].handle_ack(&mut self.common, ack)
    }

    pub(crate) fn handle_written(&mut self, key: SessionKey, bytes: usize) {
        let session = &mut self.sessions[key];
        // The bytes can be from an earlier attachment.
        session.attachment.iter_mut().for_each(|it| it.unwritten_bytes = it.unwritten_bytes.saturating_sub(bytes));
        session.wake(&mut self.common);
    }

    pub(crate) fn handle_change(&mut self, cx: &Context<'_>, key: SessionKey, request: u64, change: Change) {
        if let Change::Subscribe(_, filters) = &change {
            filters
                .iter()
                .flatten()
                .filter(|(text, _)| is_read(text))
                .for_each(|(text, _)| self.common.source.want(text));
            // The request may never take effect.
            self.common.plan_tidy(cx);
        }
        self.common.changing.insert(key);
        self.sessions[key].filters.changes.push_back((request, change));
        self.sessions[key].wake(&mut self.common);
    }

    pub(crate) fn handle_response(&mut self, cx: &mut Context<'_>, call: Ticket, frame: &Result<Bytes, Refusal>) {
        if let Some(session) = call.session.and_then(|key| self.sessions.find(key)) {
            session.handle_response(cx, &mut self.common, call, frame);
        }
    }

    pub(crate) fn handle_delivery(&mut self, cx: &mut Context<'_>, ticket: Ticket, frame: &Result<Bytes, Refusal>) {
        if let Some(key) = ticket.session {
            self.sessions.find(key).into_iter().for_each(|it| it.handle_values(cx, &mut self.common, ticket, frame));
        } else {
            self.read_frame(cx, ticket, frame, true);
        }
    }

    /// Queues the messages of the hub's own subscription, or leaves the frame in `unfinished`.
    fn read_frame(&mut self, cx: &mut Context<'_>, ticket: Ticket, frame: &Result<Bytes, Refusal>, is_new: bool) {
        if let Some(Scanned { messages, rest: (gaps, cursors) }) = self.common.source.handle_frame(cx, ticket, frame) {
            if !gaps.is_empty() {
                self.report_gaps(cx, &gaps);
            }
            if is_new {
                self.offer_large(cx, &messages);
            }
            for (stored, fields) in &messages {
                if self.matches >= TURN_MATCHES_MAX || self.common.waits_for_store() {
                    self.unfinished = Some((ticket, frame.clone()));
                    return;
                }
                if self.positions().advance(fields.vbucket, Offset(fields.offset).plus(1)) {
                    self.fan_out(cx, stored, fields);
                }
            }
            self.common.source.end_frame(&cursors);
            self.common.read_on(cx);
        } else if frame.is_err() {
            // A filter may have waited only for the successor that has failed.
            self.common.changing.clone().into_iter().for_each(|key| self.sessions[key].wake(&mut self.common));
        }
    }

    fn report_gaps(&mut self, cx: &mut Context<'_>, gaps: &[Gap]) {
        let settings = cx.settings;
        let vbuckets = settings.vbuckets;
        // The retained messages of a topic can have another key_partition than its other ones.
        let vbuckets_of = |text: &str| {
            let vbucket = |partition: &str| vbuckets.vbucket_of(Token::of(partition.as_bytes(), text.as_bytes())).0;
            ["", &partition_of(&settings.order, text)].map(|it| (!has_wildcard(text)).then(|| vbucket(it).into()))
        };
        for session in self.sessions.values_mut() {
            let texts = session.filters.texts().filter(|text| is_read(text));
            let read: Option<BTreeSet<u32>> = texts.flat_map(vbuckets_of).collect();
            for gap in gaps.iter().filter(|gap| read.as_ref().is_none_or(|read| read.contains(&gap.vbucket))) {
                session.lose_range(cx, &mut self.common, gap);
            }
        }
    }

    fn fan_out(&mut self, cx: &mut Context<'_>, stored: &[u8], fields: &Fields) {
        let Self { sessions, common: hub, matched, receivers, matches, .. } = self;
        hub.tree.find(fields.key.of(stored), matched);
        *matches += matched.len();
        matched.retain(|(key, _)| sessions[*key].may_read(fields.key.of(stored)));
        if matched.is_empty() {
            return;
        }
        let shared = hub.holder.as_mut().zip(BodyId::of(fields)).and_then(|(holder, id)| holder.take_kept(id));
        let Some((message, stub)) =
            shared.or_else(|| copy(cx, stored, fields).map(Arc::new).map(|it| (it.clone(), it)))
        else {
            return;
        };
        let mut by_session = matched.chunk_by(|one, other| one.0 == other.0).peekable();
        let mut bytes = 0;
        while let Some(filters @ [(key, _), ..]) = by_session.next() {
            let session = &mut sessions[*key];
            let is_own = session.publisher == message.publisher;
            let filters = filters.iter().map(|(_, options)| options).filter(|options| !(options.no_local && is_own));
            match Header::merge(&message, Lane::Live, filters).filter(|it| session.is_connected || it.is_acknowledged())
            {
                Some(_) if stored.len() > MESSAGE_BYTES_MAX => session.lose(cx, hub, Loss::TooLarge, 1),
                Some(header) => {
                    bytes += header.cost();
                    receivers.push((*key, header));
                }
                None => {}
            }
            if bytes >= RECEIVER_BYTES_MAX || bytes > 0 && by_session.peek().is_none() {
                bytes = 0;
                let numbered = receivers.iter().map(|(key, header)| (sessions[*key].number, header));
                let pooled = hub.keep(stub.clone(), Lane::Live, numbered);
                receivers.drain(..).for_each(|(key, header)| sessions[key].enqueue(cx, hub, pooled, header));
            }
        }
    }

    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) {
        if self.common.tidy_at.take_if(|at| *at <= cx.now).is_some() {
            self.tidy();
        }
        self.matches = 0;
        if let Some((ticket, frame)) = self.unfinished.take_if(|_| self.common.may_read()) {
            self.read_frame(cx, ticket, &frame, false);
        }
        self.begin_serving_large();
        self.serve_sessions(cx);
        self.common.holder.iter_mut().for_each(Holder::end_turn);
    }

    /// The part of a turn that reads no message.
    pub(crate) fn serve_sessions(&mut self, cx: &mut Context<'_>) {
        let hub = &mut self.common;
        let mut woken = hub.timers.take_due(cx.now);
        if hub.source.hand_over(cx, hub.tree.is_empty()) {
            woken.extend(&hub.changing);
        }
        woken.into_iter().for_each(|key| self.sessions[key].wake(hub));
        loop {
            if let Some(key) = hub.ready.pop() {
                let Some(session) = self.sessions.find(key) else { continue };
                let next = earliest([
                    session.apply_changes(cx, hub),
                    session.send(cx, hub),
                    session.send_figures(cx, hub),
                    session.continue_lookup(cx, hub),
                    session.serve_groups(cx, hub),
                ]);
                hub.timers.set(key, &mut session.timer, next);
                session.is_ready = false;
            } else if hub.busy.len() < lookup::BUSY_MAX
                && let Some(key) = hub.asking.pop_front()
            {
                self.sessions.find(key).into_iter().for_each(|session| session.begin_lookup(cx, hub));
            } else {
                return hub.read_on(cx);
            }
        }
    }

    /// Lets the source forget the filters that no session has.
    fn tidy(&mut self) {
        let source = &mut self.common.source;
        source.wanted = cover::Cover::default();
        source.is_outdated = true;
        for filters in self.sessions.values().map(|session| &session.filters) {
            let asked = filters.changes.iter().flat_map(|(_, change)| match change {
                Change::Subscribe(_, filters) => filters.as_slice(),
                Change::Unsubscribe(..) => &[],
            });
            let texts = filters.texts().chain(asked.flatten().map(|(text, _)| text.as_str()));
            texts.filter(|text| is_read(text)).for_each(|text| source.wanted.insert(text));
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        let at_once = self.unfinished.as_ref().filter(|_| self.common.may_read()).map(|_| Timestamp(0));
        let Common { holder, timers, source, tidy_at, .. } = &self.common;
        earliest([
            at_once,
            holder.as_ref().and_then(Holder::next_timeout),
            timers.next(),
            source.next_timeout(),
            *tidy_at,
        ])
    }

    pub(crate) fn positions(&mut self) -> &mut Positions {
        &mut self.common.source.positions
    }

    /// The weight of the queues, with the stored bodies that they need.
    pub(crate) fn queue_bytes(&self) -> usize {
        self.common.pool.bytes
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.common.pool.body_bytes
    }

    pub(crate) fn sessions_len(&self) -> usize {
        self.sessions.len()
    }

    /// The size of each session's messages.
    pub(crate) fn queues(&self) -> impl Iterator<Item = (usize, SessionKey)> {
        self.sessions.values().map(|session| (session.bytes(), session.key))
    }

    /// Drops the messages whose absence is no loss.
    pub(crate) fn drop_spare(&mut self, cx: &mut Context<'_>) {
        for session in self.sessions.values_mut() {
            if matches!(session.lookup, Some(lookup::Lookup::Parked)) {
                session.return_values(cx, &mut self.common);
            }
            session.drop_expired(cx, &mut self.common);
        }
    }

    pub(crate) fn shorten_long_queues(&mut self, cx: &mut Context<'_>) {
        for session in self.sessions.values_mut() {
            session.shorten_queue(cx, &mut self.common, cx.out.fair_queue_bytes, Loss::MemoryFull);
        }
    }

    /// Drops a message of a session, and returns the size of its remaining ones. `None` when it can drop none.
    pub(crate) fn shed(&mut self, cx: &mut Context<'_>, key: SessionKey) -> Option<usize> {
        let session = &mut self.sessions[key];
        let before = session.bytes();
        session.shed(cx, &mut self.common);
        Some(session.bytes()).filter(|bytes| *bytes < before)
    }

    /// The index of each session from `first` on, with a report if it is selected. All sessions must be connected.
    pub(crate) fn reports(
        &self,
        first: usize,
        selection: &Selection,
    ) -> impl Iterator<Item = (usize, Option<SessionReport>)> {
        self.sessions.values_from(first).map(|session| {
            (session.key.index(), selection.has(&session.name, None).then(|| self.report(session.key, selection)))
        })
    }

    pub(crate) fn report(&self, key: SessionKey, selection: &Selection) -> SessionReport {
        self.sessions[key].report(self.common.changes.host.is_some(), selection.client.is_some())
    }

    pub(crate) fn check_invariants(&self) {
        let pool = &self.common.pool;
        let mut count = 0;
        for session in self.sessions.values() {
            let in_flight = session.flights.iter().filter_map(|(_, entry)| entry.as_ref());
            let entries = in_flight.chain(session.values.entries()).chain(session.live.entries());
            let bytes: usize = entries.inspect(|_| count += 1).map(|entry| pool.cost(entry)).sum();
            assert_eq!(bytes, session.bytes(), "the size of {:?}", session.name);
            assert!(
                session.flights.iter().is_sorted_by_key(|(it, _)| it.delivery),
                "the flights of {:?}",
                session.name
            );
        }
        assert_eq!(count, pool.entries(), "the entries of all queues");
    }
}

impl Common {
    fn read_on(&mut self, cx: &mut Context<'_>) {
        self.source.turn(cx, self.changes.host, self.may_read());
    }

    fn may_read(&self) -> bool {
        self.changes.bytes < UNSTORED_BYTES_MAX && !self.waits_for_store()
    }

    fn touch(&mut self, key: SessionKey, kind: Kind) {
        if self.changes.host.is_some() {
            self.touched.insert((key, kind));
        }
    }
}

/// Copies a message out of its block. `None` for a key that is no topic. The records of hosts are none, because each would
/// cause a further one.
fn copy(cx: &mut Context<'_>, stored: &[u8], fields: &Fields) -> Option<Message> {
    let is_record = fields.key.of(stored).starts_with(MQTT_RECORDS.as_bytes());
    let message = if is_record { None } else { Message::new(Bytes::copy_from_slice(stored), fields) };
    cx.out.stats.skipped_messages += u64::from(message.is_none());
    message
}
