//! The state of one connection: its start, its output, its deadlines and its end.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::request::INBOX_PREFIX;
use broky_proto::time::Timestamp;

use super::attach::Attachment;
use super::input::Slot;
use super::{Common, ConnectionId, Output};
use crate::codec::{Accepted, Connect, Fault, Header, RECEIVE_MAX, Reason, Reply, Version, property};
use crate::driver::{Action, Context, Settings, User};
use crate::hub::{SessionKey, WINDOW_BYTES};
use crate::link::{Ending, Opening, Request, Terms, Up};
use crate::message::{Message, Pushed};
use crate::records::{ClientName, HostId, Will};
use crate::report::Note;
use crate::table::{earliest, stable_hash, trim};
use crate::topic::BRIDGE_STATES;
use crate::unreleased::Unreleased;

/// One write takes no further packet after this many bytes.
const WRITE_BYTES: usize = 32 << 10;
/// A longer payload is not copied for its receivers.
const COPIED_BYTES_MAX: usize = 16 << 10;
/// A connection ends when its next packet has waited for this long. Its pushes fail sooner.
const BLOCKED_MAX: Duration = Duration::from_secs(45);
/// A timer that is this late shows a pause of the node. The client's packets may still be unread.
const PAUSE_MIN: Duration = Duration::from_millis(250);

pub(super) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) name: Arc<ClientName>,
    pub(super) publisher: u64,
    pub(super) host: HostId,
    pub(super) user: Box<dyn User>,
    pub(super) terms: Terms,
    /// Unlike `terms`, this tells MQTT 3.1 from 3.1.1.
    pub(super) version: Version,
    pub(super) is_bridge: bool,
    will_topic: Option<Box<str>>,
    /// `Some` until the host has accepted the connection. The opening is `None` when it must not be repeated.
    pub(super) greeting: Option<Box<(Option<Opening>, Accepted)>>,
    /// `Some` once the connection takes no more packets.
    pub(super) ending: Option<Ending>,
    /// Whether a DISCONNECT with the code 0 waits for earlier packets.
    pub(super) drops_will: bool,
    pub(super) has_socket: bool,
    pub(super) attachment: Attachment,
    /// The clean session in the worker's hub. Otherwise the host has the session.
    pub(super) session: Option<SessionKey>,
    /// The publishes without an answer, in order.
    pub(super) slots: VecDeque<Slot>,
    /// The requests that the host has not answered, in order.
    pub(super) requests: VecDeque<(u64, Request)>,
    /// The size of the publishes, and that of each unanswered SUBSCRIBE and UNSUBSCRIBE.
    pub(super) publish_bytes: usize,
    pub(super) changes: VecDeque<usize>,
    /// The number of its messages in the worker's producer.
    pub(super) pushes: usize,
    /// For a clean session: the publishes with QoS 2 that wait for their PUBREL.
    pub(super) unreleased: Unreleased,
    pub(super) aliases: BTreeMap<u32, Box<str>>,
    pub(super) output: VecDeque<Outgoing>,
    /// The reason codes of the SUBACKs and UNSUBACKs in `output`.
    pub(super) reason_bytes: usize,
    /// The last delivery that has entered `output`.
    pub(super) received: u64,
    /// The cost of the written messages that the hub still counts.
    written_bytes: usize,
    keep_alive: Duration,
    pub(super) heard_at: Timestamp,
    pub(super) blocked_at: Option<Timestamp>,
    /// The size of the incomplete packet, which shows whether it advances.
    pub(super) partial_bytes: usize,
    pub(super) timer: Option<Timestamp>,
}

pub(super) enum Outgoing {
    Reply(Reply),
    Publish(Header, Arc<Message>),
}

impl Connection {
    pub(super) fn new(
        cx: &Context<'_>,
        id: ConnectionId,
        connect: &Connect<'_>,
        user: Box<dyn User>,
        random: [u128; 2],
    ) -> Self {
        let Connect { properties, version, .. } = connect;
        let assigned_id = connect.client_id.is_empty().then(|| format!("broky{:018x}", random[0] >> 56));
        let (user_id, user_name) = user.identity();
        let name = ClientName {
            id: assigned_id.as_deref().unwrap_or(connect.client_id).into(),
            user: user_name.into(),
            user_id: user.subject().unwrap_or(user_id).0,
        };
        let publisher = stable_hash(&name);
        let is_lasting = *version != Version::V5 && !connect.clean_start;
        let wanted_expiry_s =
            if is_lasting { u32::MAX } else { properties.number(property::SESSION_EXPIRY).unwrap_or(0) };
        let terms = Terms {
            version: if *version == Version::V5 { Version::V5 } else { Version::V3 },
            receive_max: properties.number(property::RECEIVE_MAX).unwrap_or(u32::MAX).min(RECEIVE_MAX.into()),
            packet_bytes_max: properties.number(property::PACKET_MAX).unwrap_or(u32::MAX),
            session_expiry_s: limit_expiry(cx.settings, wanted_expiry_s),
        };
        let will = connect.will.as_ref().map(|will| Will {
            message: Pushed::new(will, will.topic, publisher, user_id, &cx.settings.order),
            delay_s: will.properties.number(property::WILL_DELAY).unwrap_or(0),
        });
        let accepted = Accepted {
            is_present: false,
            packet_bytes_max: u32::try_from(cx.settings.packet_bytes_max).unwrap_or(u32::MAX),
            assigned_id,
            session_expiry_s: Some(terms.session_expiry_s).filter(|granted| *granted < wanted_expiry_s),
            inbox: (properties.number(property::WANTS_INBOX) == Some(1))
                .then(|| format!("{INBOX_PREFIX}{:032x}", random[1])),
        };
        Self {
            id,
            host: HostId::of(&name),
            name: Arc::new(name),
            publisher,
            user,
            terms,
            version: *version,
            is_bridge: connect.is_bridge,
            will_topic: connect.will.as_ref().map(|will| will.topic.into()),
            greeting: Some(Box::new((Some(Opening { clean_start: connect.clean_start, will }), accepted))),
            ending: None,
            drops_will: false,
            reason_bytes: 0,
            has_socket: true,
            attachment: Attachment::new(cx.now),
            session: None,
            slots: VecDeque::new(),
            requests: VecDeque::new(),
            publish_bytes: 0,
            changes: VecDeque::new(),
            pushes: 0,
            unreleased: Unreleased::default(),
            aliases: BTreeMap::new(),
            output: VecDeque::with_capacity(1),
            received: 0,
            written_bytes: 0,
            keep_alive: Duration::from_millis(u64::from(connect.keep_alive_s) * 1_500),
            heard_at: cx.now,
            blocked_at: None,
            partial_bytes: 0,
            timer: None,
        }
    }

    /// Call this before the connection is attached.
    pub(super) fn forget_will(&mut self) {
        self.will_topic = None;
        self.greeting.iter_mut().flat_map(|greeting| &mut greeting.0).for_each(|opening| opening.will = None);
    }

    pub(super) fn note_denied(&self, topic: &str) {
        self.user.note_denied(&format!("push to {topic:?}"));
    }

    /// Whether a denied publish is dropped. A bridge reports its state without being asked, and needs no permission to connect.
    pub(super) fn drops_denied(&self, topic: &str) -> bool {
        topic.starts_with(BRIDGE_STATES) || self.user.drops_denied()
    }

    pub(super) fn send(&mut self, cx: &mut Context<'_>, outgoing: Outgoing) {
        if self.ending.is_none() {
            cx.out.actions.extend(self.output.is_empty().then_some(Action::Wake(self.id)));
            self.output.push_back(outgoing);
        }
    }

    pub(super) fn reply(&mut self, cx: &mut Context<'_>, reply: Reply) {
        self.reason_bytes += reply.reasons().map_or(0, <[_]>::len);
        self.send(cx, Outgoing::Reply(reply));
    }

    /// Call this when a packet that waits may be able to go on.
    pub(super) fn unblock(&self, cx: &mut Context<'_>) {
        cx.out.actions.extend(self.blocked_at.map(|_| Action::Wake(self.id)));
    }

    pub(super) fn write(&mut self, cx: &mut Context<'_>, worker: &mut Common, buffer: &mut Vec<u8>) -> Output {
        let mut payload = None;
        if !self.output.is_empty() {
            self.unblock(cx);
        }
        while buffer.len() < WRITE_BYTES
            && payload.is_none()
            && let Some(outgoing) = self.output.pop_front()
        {
            match outgoing {
                Outgoing::Reply(reply) => {
                    self.reason_bytes -= reply.reasons().map_or(0, <[_]>::len);
                    let start = buffer.len();
                    reply.encode(self.terms.version, buffer);
                    if buffer.len() - start > self.terms.packet_bytes_max as usize {
                        buffer.truncate(start);
                        self.output.clear();
                        self.fail(
                            cx,
                            worker,
                            Reason::TOO_LARGE.because("an answer exceeds the client's maximum packet size"),
                        );
                    }
                }
                Outgoing::Publish(header, message) => {
                    header.encode(&message, self.terms.version, || cx.node.cluster_ns(), buffer);
                    self.written_bytes += message.cost();
                    cx.out.stats.sent_messages += 1;
                    match message.payload() {
                        short if short.len() <= COPIED_BYTES_MAX => buffer.extend_from_slice(short),
                        long => payload = Some(message.stored.slice_ref(long)),
                    }
                }
            }
        }
        trim(&mut self.output);
        if self.written_bytes >= WINDOW_BYTES / 4 && self.ending.is_none() {
            let bytes = std::mem::take(&mut self.written_bytes);
            worker.has_work = true;
            worker.has_new_window = self.session.is_some();
            match self.session {
                Some(key) => worker.hub.handle_written(key, bytes),
                None => self.send_up(cx, Up::Written(bytes)),
            }
        }
        Output {
            payload: payload.unwrap_or_default(),
            has_more: !self.output.is_empty(),
            is_ending: self.ending.is_some(),
        }
    }

    /// Ends the connection with a reason code. Its will is due.
    pub(super) fn fail(&mut self, cx: &mut Context<'_>, worker: &mut Common, fault: Fault) {
        if self.ending.is_some() {
            return;
        }
        cx.out.stats.faults += 1;
        cx.note(Note::Closed(self.name.id.to_string(), fault));
        // CONNACK and DISCONNECT have different sets of codes.
        let reply = match (self.greeting.is_some(), fault.reason) {
            (true, Reason::TAKEN_OVER | Reason::SHUTTING_DOWN | Reason::ADMINISTRATIVE_ACTION) => {
                Reply::Refused(Reason::UNAVAILABLE)
            }
            (true, Reason::MAXIMUM_CONNECT_TIME) => Reply::Refused(Reason::BAD_PASSWORD),
            (true, reason) => Reply::Refused(reason),
            (false, Reason::UNAVAILABLE) => Reply::Disconnect(Reason::BUSY),
            (false, reason) => Reply::Disconnect(reason),
        };
        self.reply(cx, reply);
        self.end(cx, worker, Ending::default());
    }

    /// The connection's pushes go on, and then the host learns of the end.
    pub(super) fn end(&mut self, cx: &mut Context<'_>, worker: &mut Common, ending: Ending) {
        if self.ending.is_none() {
            // A client without a CONNACK has no will.
            let drops_will = ending.drops_will || self.drops_will || self.greeting.is_some();
            let is_denied = || self.will_topic.as_ref().is_some_and(|it| !self.user.may_still_push(it.as_bytes()));
            self.ending = Some(Ending { drops_will: drops_will || is_denied(), ..ending });
            self.session.take().into_iter().for_each(|key| worker.hub.remove(cx, key));
            worker.due.push(self.id);
            cx.act(Action::Wake(self.id));
        }
    }

    /// Ends the retries of the connection's pushes, so that none follows those of the client's next connection.
    pub(super) fn abandon_pushes(&mut self, worker: &mut Common) {
        if self.pushes > 0 {
            self.pushes -= worker.producer.abandon(|(id, _)| *id == self.id);
            worker.due.push(self.id);
        }
    }

    /// Takes the steps that are due, and sets the timer. Returns whether the connection can be forgotten.
    pub(super) fn review(&mut self, cx: &mut Context<'_>, worker: &mut Common) -> bool {
        let was_paused = self.timer.is_some_and(|at| cx.now.since(at) >= PAUSE_MIN);
        if was_paused || self.blocked_at.is_some() || self.greeting.is_some() {
            self.heard_at = cx.now;
        }
        let silent_at = (!self.keep_alive.is_zero()).then(|| self.heard_at.plus(self.keep_alive));
        if silent_at.is_some_and(|at| at <= cx.now) {
            self.fail(cx, worker, Reason::KEEP_ALIVE_TIMEOUT.because("the client was silent for 1.5 keep-alives"));
        }
        if self.stuck_at().is_some_and(|at| at <= cx.now) {
            self.fail(cx, worker, Reason::BUSY.because("the client reads no answers, or the cluster gives none"));
        }
        let attach_at = self.review_attachment(cx, worker);
        let next = if self.ending.is_some() { attach_at } else { earliest([attach_at, silent_at, self.stuck_at()]) };
        worker.timers.set(self.id, &mut self.timer, next);
        !self.has_socket && self.pushes == 0 && matches!(self.attachment, Attachment::Released)
    }

    /// Requests a review after an event that affects many connections. The timers spread these reviews over several turns.
    pub(super) fn review_soon(&mut self, cx: &Context<'_>, worker: &mut Common) {
        let at = earliest([self.timer, Some(cx.now)]);
        worker.timers.set(self.id, &mut self.timer, at);
    }

    pub(super) fn stuck_at(&self) -> Option<Timestamp> {
        self.blocked_at.map(|at| at.plus(BLOCKED_MAX))
    }
}

pub(crate) fn limit_expiry(settings: &Settings, seconds: u32) -> u32 {
    seconds.min(settings.session_expiry_max.as_secs().try_into().unwrap_or(u32::MAX))
}
