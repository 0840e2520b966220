//! The connections of a model client: their start, their wills, and the ways in which they end.
//!
//! The hard case is a *stray* CONNECT, whose answer the client has not seen. It can take effect at any later time. After
//! a stray clean start or the loss of a host, Session Present can thus mean an empty session. The client then takes a new id.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use broky_mqtt::HostId;
use broky_proto::time::Timestamp;

use super::checker::{BRIEF_MAX, BRIEF_MIN, BRIEF_S, Flow, MessageId};
use super::coverage::Count;
use super::packet::{Connect, Received, Sent};
use super::session::{Session, Wire};
use super::topics::{GUARDED, Topic};
use super::{Broken, Context, Profile, SocketId, USER, require};

/// The clients use only this many hosts, so that sessions share hubs.
const HOSTS: usize = 3;
const SESSION_EXPIRY_S: u32 = 86_400;
const WILL_DELAY_S: u32 = 2;
/// That delay in true time, when clocks run fast or are aligned.
const WILL_DELAY_MIN: Duration = Duration::from_millis(1_500);
const KEEP_ALIVE_S: u16 = 4;
const PING_PERIOD: Duration = Duration::from_secs(2);
/// The broker's own limit for deliveries in flight.
const RECEIVE_MAX: u16 = 256;
/// The reason codes that blame the packets of a client.
const BLAMING: [u8; 3] = [0x81, 0x82, 0x93];

#[derive(Debug)]
pub(super) struct Client {
    profile: Profile,
    pub(super) id: String,
    session: Option<Session>,
    connection: Option<Connection>,
    offline_until: Timestamp,
    /// When the last connection with a CONNACK has ended.
    offline_since: Timestamp,
    /// The sockets that the client has left open. The broker must close them at the takeover.
    orphans: BTreeSet<SocketId>,
    /// Whether the last connection has become one.
    had_orphan: bool,
    has_strays: bool,
    /// When the host has lost all copies, if no CONNACK has come since.
    pub(super) lost_at: Option<Timestamp>,
    /// The delayed will of the previous connection.
    waiting_will: Option<MessageId>,
}

#[derive(Debug)]
struct Connection {
    wire: Wire,
    phase: Phase,
    input: Vec<u8>,
    dialled_at: Timestamp,
    clean_start: bool,
    acks_slowly: bool,
    /// The topic that this connection may not read.
    denied_topic: Option<String>,
    will: Option<MessageId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Connecting,
    Connected,
    /// The client has sent DISCONNECT, and waits for the end of the socket.
    Leaving,
}

impl Client {
    pub(super) fn new(cx: &mut Context, profile: Profile) -> Self {
        cx.checker.limited.extend(profile.is_limited.then_some(profile.number));
        let mut ids = std::iter::repeat_with(|| format!("c{}x{:x}", profile.number, cx.rng.next() >> 24));
        let id = ids.find(|id| Some(HostId::of_client(USER, id)) < HostId::all().nth(HOSTS)).unwrap();
        Self {
            profile,
            id,
            session: None,
            connection: None,
            offline_until: Timestamp::default(),
            offline_since: cx.now,
            orphans: BTreeSet::new(),
            had_orphan: false,
            has_strays: false,
            lost_at: None,
            waiting_will: None,
        }
    }

    pub(super) fn host(&self) -> HostId {
        HostId::of_client(USER, &self.id)
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.connection.as_ref().is_some_and(|it| it.phase == Phase::Connected && it.wire.window.is_empty())
            && self.session.as_ref().is_some_and(Session::is_at_rest)
            && self.orphans.is_empty()
            && self.lost_at.is_none()
    }

    pub(super) fn step(&mut self, cx: &mut Context) {
        let Some(Connection { wire, phase, .. }) = &mut self.connection else {
            if cx.is_calm || cx.now >= self.offline_until {
                self.connect(cx);
            }
            return;
        };
        // A connection can outlive a recovery. Only the next one tells the client about its session.
        if cx.is_calm && self.lost_at.is_some() && *phase == Phase::Connected {
            cx.close(wire.socket);
            return self.end_connection(cx);
        }
        let mut is_busy = false;
        if let Some(session) = self.session.as_mut().filter(|_| *phase == Phase::Connected) {
            if cx.is_calm || cx.rng.chance(300) {
                wire.send_acks(cx);
            }
            session.retry_change(cx, wire);
            if cx.chooses(120) {
                session.publish(cx, wire);
            }
            if cx.chooses(40) {
                session.change_any_filter(cx, wire);
            }
            if cx.now.since(wire.sent_at) >= PING_PERIOD {
                wire.send(cx, &Sent::Ping);
            }
            is_busy = !session.is_at_rest();
        }
        if *phase != Phase::Leaving && cx.chooses(if is_busy { 50 } else { 15 }) {
            self.leave(cx);
        }
    }

    fn connect(&mut self, cx: &mut Context) {
        let Profile { is_v5, is_persistent, is_steady, is_brief, is_limited, .. } = self.profile;
        let socket = cx.dial();
        let clean_start = !is_persistent || is_v5 && !is_steady && cx.chooses(150);
        if clean_start {
            self.end_session(cx);
            self.waiting_will.iter().for_each(|will| cx.checker[*will].not_before = None);
        }
        let will = cx.chooses(600).then(|| cx.checker.add(Flow { origin: socket, topic: Topic::Will, qos: 2 }));
        let is_delayed = is_v5 && cx.rng.chance(400) && !is_brief;
        let denied_topic = (is_limited && cx.rng.chance(500)).then(|| GUARDED.text(cx.checker.root));
        let expiry_s = if is_brief { BRIEF_S } else { SESSION_EXPIRY_S };
        if let Some(will) = will {
            let will = &mut cx.checker[will];
            will.host = Some(self.host());
            will.is_withheld = !self.has_strays;
            will.not_before = (is_delayed && is_persistent).then(|| cx.now.plus(WILL_DELAY_MIN));
        }
        let receive_max = if is_v5 { cx.rng.pick(&[1, 3, 10, RECEIVE_MAX]).unwrap() } else { RECEIVE_MAX };
        let connect = Connect {
            client_id: self.id.clone(),
            clean_start,
            keep_alive_s: cx.rng.pick(&[0, KEEP_ALIVE_S]).unwrap(),
            session_expiry_s: if is_persistent { expiry_s } else { 0 },
            receive_max,
            will: will.map(|will| cx.checker.packet(will)),
            will_delay_s: if is_delayed { WILL_DELAY_S } else { 0 },
            user_name: denied_topic.clone(),
        };
        let mut wire = Wire {
            socket,
            is_v5,
            receive_max,
            sent_at: cx.now,
            window: BTreeSet::new(),
            unsent_acks: VecDeque::new(),
            was_refused: false,
        };
        wire.send(cx, &Sent::Connect(connect));
        self.connection = Some(Connection {
            wire,
            phase: Phase::Connecting,
            input: Vec::new(),
            dialled_at: cx.now,
            clean_start,
            acks_slowly: cx.rng.chance(300),
            denied_topic,
            will,
        });
    }

    fn leave(&mut self, cx: &mut Context) {
        let Connection { wire, phase, .. } = self.connection.as_mut().unwrap();
        match cx.rng.below(4) {
            0 if *phase == Phase::Connected => {
                wire.send(cx, &Sent::Disconnect);
                *phase = Phase::Leaving;
            }
            1 if *phase == Phase::Connected => {
                cx.checker.coverage.count(Count::Takeovers);
                self.orphans.insert(wire.socket);
                self.had_orphan = true;
                self.end_connection(cx);
            }
            _ => {
                cx.close(wire.socket);
                self.end_connection(cx);
                // Only the delayed will of a client that never returns is certainly due.
                if let Some(will) = self.waiting_will.filter(|_| !self.profile.is_steady && !self.has_strays) {
                    cx.checker[will].is_due = true;
                    self.take_new_id(cx);
                }
            }
        }
    }

    fn end_connection(&mut self, cx: &mut Context) {
        let Connection { phase, will, clean_start, .. } = self.connection.take().unwrap();
        if let Some(id) = will {
            let will = &mut cx.checker[id];
            will.is_withheld &= phase == Phase::Leaving;
            will.is_due = phase == Phase::Connected && will.not_before.is_none();
            will.not_before.take_if(|_| phase != Phase::Connected);
            self.waiting_will = will.not_before.map(|_| id).or(self.waiting_will);
        }
        self.has_strays |= phase == Phase::Connecting;
        if phase != Phase::Connecting {
            self.offline_since = cx.now;
        }
        if !self.profile.is_persistent {
            self.end_session(cx);
        } else if phase == Phase::Connecting && (clean_start || self.profile.is_brief) {
            self.take_new_id(cx);
        }
        let offline_ms = if cx.rng.chance(200) { 2_000 } else { 50 };
        self.offline_until = cx.now.plus(cx.rng.around(Duration::from_millis(offline_ms)));
    }

    fn end_session(&mut self, cx: &mut Context) {
        self.session = None;
        cx.checker.end_session(self.profile.number);
    }

    fn take_new_id(&mut self, cx: &mut Context) {
        self.orphans.iter().for_each(|socket| cx.close(*socket));
        self.end_session(cx);
        *self = Self::new(cx, self.profile);
    }

    /// Ignores the sockets of other clients.
    pub(super) fn handle_end(&mut self, cx: &mut Context, socket: SocketId) -> Result<(), Broken> {
        self.orphans.remove(&socket);
        let Some(connection) = self.connection.as_ref().filter(|it| it.wire.socket == socket) else { return Ok(()) };
        let may_be_refused = connection.phase == Phase::Connecting && cx.may_be_full;
        let has_cause =
            connection.phase == Phase::Leaving || self.has_strays || cx.checker.has_faults || may_be_refused;
        self.end_connection(cx);
        require(has_cause, "mqtt protocol", &format!("{socket:?} ends without a fault"))
    }

    /// Ignores the sockets of other clients.
    pub(super) fn handle_bytes(&mut self, cx: &mut Context, socket: SocketId, mut bytes: &[u8]) -> Result<(), Broken> {
        while let Some(it) =
            self.connection.as_mut().filter(|it| it.wire.socket == socket && it.phase != Phase::Leaving)
        {
            it.input.extend(std::mem::take(&mut bytes));
            let Some(packet) = Received::take(&mut it.input, it.wire.is_v5) else {
                if !it.acks_slowly || cx.is_calm {
                    it.wire.send_acks(cx);
                }
                break;
            };
            let packet = packet.map_err(|bytes| ("mqtt protocol", format!("{socket:?} gets {bytes:02x?}")))?;
            cx.say(|| format!("{socket:?} of {} gets {packet:?}", self.id));
            self.handle_packet(cx, &packet)
                .map_err(|(rule, words)| (rule, format!("{words}: {socket:?} of {} gets {packet:?}", self.id)))?;
        }
        Ok(())
    }

    fn handle_packet(&mut self, cx: &mut Context, packet: &Received) -> Result<(), Broken> {
        let Connection { wire, phase, denied_topic, dialled_at, .. } = self.connection.as_mut().unwrap();
        match (packet, self.session.as_mut().filter(|_| *phase == Phase::Connected)) {
            (Received::Ended(reason), _) => require(!BLAMING.contains(reason), "mqtt protocol", "the client is blamed"),
            (Received::Accepted { is_present }, None) => self.handle_accepted(cx, *is_present),
            (Received::Accepted { .. }, Some(_)) | (_, None) => require(false, "mqtt protocol", "CONNACK is not first"),
            (Received::Publish(publish), Some(session)) => {
                require(
                    denied_topic.as_ref() != Some(&publish.topic),
                    "mqtt denied",
                    "the user may not read this topic",
                )?;
                cx.checker.check_fresh(publish, *dialled_at)?;
                session.handle_publish(cx, wire, publish)
            }
            (&Received::Step { step, id, is_error }, Some(session)) => {
                session.handle_step(cx, wire, (step, id), is_error)
            }
            (Received::Changed { is_error }, Some(session)) => session.handle_changed(cx, wire, *is_error),
            (Received::Pong, Some(_)) => Ok(()),
        }
    }

    fn handle_accepted(&mut self, cx: &mut Context, is_present: bool) -> Result<(), Broken> {
        let Connection { wire, phase, dialled_at, clean_start, .. } = self.connection.as_mut().unwrap();
        cx.checker.coverage.count(Count::Connections);
        *phase = Phase::Connected;
        let lost_at = self.lost_at.take();
        // A recovery can keep any earlier state of the session, so the client cannot tell which messages are due.
        if lost_at.is_some_and(|at| *dialled_at <= at || is_present && !*clean_start) {
            cx.close(wire.socket);
            self.end_connection(cx);
            self.take_new_id(cx);
            return Ok(());
        }
        if let Some(will) = self.waiting_will.take() {
            let will = &mut cx.checker[will];
            will.is_withheld = will.not_before > Some(cx.now);
            will.is_due = *clean_start && !self.has_strays;
        }
        // After a fault, a host can have seen the end of a connection long before the client.
        let may_expire =
            self.profile.is_brief && (cx.checker.has_faults || cx.now.since(self.offline_since) > BRIEF_MIN);
        let is_surely_offline = !cx.checker.has_faults && !self.has_strays && !self.had_orphan;
        let must_expire =
            self.profile.is_brief && is_surely_offline && dialled_at.since(self.offline_since) > BRIEF_MAX;
        require(!(must_expire && is_present), "mqtt expiry", "the session has expired")?;
        cx.checker.coverage.count_if(Count::ExpiredSessions, may_expire && !is_present && self.session.is_some());
        self.had_orphan = false;
        if let Some(session) = self.session.as_ref().filter(|_| lost_at.is_none() && is_present) {
            cx.checker.note_resumed(self.profile.number, cx.now, self.offline_since);
            session.resume(cx, wire);
            return Ok(());
        }
        cx.checker.end_session(self.profile.number);
        let before = self.session.replace(Session::begin(cx, self.profile, wire));
        require(before.is_none() || lost_at.is_some() || may_expire, "mqtt session", "the session is lost")?;
        require(!is_present || self.has_strays && !*clean_start, "mqtt session", "no session can exist")
    }
}
