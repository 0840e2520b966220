//! A client's side of a session: its publishes, its filters, and the packet ids that outlast a connection.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use broky_proto::time::Timestamp;

use super::checker::{Flow, MessageId};
use super::coverage::Count;
use super::packet::{Publish, Sent, Step};
use super::topics::{Filter, GUARDED, Topic};
use super::{Action, Broken, Context, Profile, SocketId, require};

const FLIGHTS_MAX: u16 = 8;
/// The packet id of each SUBSCRIBE and UNSUBSCRIBE.
const CHANGE_ID: u16 = 100;
const PLAIN_TOPICS: u64 = 3;
/// The broker writes a payload of this size without a copy.
const LARGE_BYTES: usize = 17 << 10;
/// A host stores a payload of the first size as a body only for several sessions.
const VARIED_BYTES: [usize; 4] = [400, 2_000, 2_000, LARGE_BYTES];

/// The state of the protocol that ends with a socket.
#[derive(Debug)]
pub(super) struct Wire {
    pub(super) socket: SocketId,
    pub(super) is_v5: bool,
    pub(super) receive_max: u16,
    pub(super) sent_at: Timestamp,
    /// The packet ids of the deliveries whose last acknowledgement is not sent.
    pub(super) window: BTreeSet<u16>,
    pub(super) unsent_acks: VecDeque<(Step, u16)>,
    /// Whether a node has refused the open change.
    pub(super) was_refused: bool,
}

#[derive(Debug)]
pub(super) struct Session {
    profile: Profile,
    /// The connection with which the session began.
    origin: SocketId,
    /// The open publishes in order, each with its packet id and the answer that it waits for.
    flights: Vec<(u16, Step, MessageId)>,
    /// The payload of each delivery with QoS 2 that waits for its PUBREL.
    unreleased: BTreeMap<u16, String>,
    /// The filters of the unanswered change, and whether it subscribes.
    change: Option<(Vec<Filter>, bool)>,
}

impl Wire {
    pub(super) fn send(&mut self, cx: &mut Context, packet: &Sent) {
        cx.say(|| format!("{:?} sends {packet:?}", self.socket));
        self.sent_at = cx.now;
        let mut bytes = packet.encode(self.is_v5);
        if cx.rng.chance(30) {
            let head = usize::try_from(cx.rng.between(1, bytes.len() as u64 - 1)).unwrap();
            cx.actions.push(Action::Send(self.socket, bytes.drain(..head).collect()));
        } else if let Some(Action::Send(socket, earlier)) = cx.actions.last_mut()
            && *socket == self.socket
        {
            return earlier.extend(bytes);
        }
        cx.actions.push(Action::Send(self.socket, bytes));
    }

    pub(super) fn send_acks(&mut self, cx: &mut Context) {
        while let Some((step, id)) = self.unsent_acks.pop_front() {
            if step != Step::Rec {
                self.window.remove(&id);
            }
            self.send(cx, &Sent::Step(step, id));
        }
    }
}

impl Session {
    pub(super) fn begin(cx: &mut Context, profile: Profile, wire: &mut Wire) -> Self {
        let mut filters = vec![Filter::Gaps];
        if profile.is_steady {
            filters.extend([Filter::AllPlain, Filter::Wills]);
            filters.extend(cx.has_jobs.then_some(Filter::SharedJobs));
        } else {
            filters.push(any_filter(cx, profile));
        }
        let mut session =
            Self { profile, origin: wire.socket, flights: Vec::new(), unreleased: BTreeMap::new(), change: None };
        session.change(cx, wire, filters, true);
        session
    }

    /// Repeats all unanswered packets on a new connection (4.4.0-1).
    pub(super) fn resume(&self, cx: &mut Context, wire: &mut Wire) {
        cx.checker.coverage.count(Count::Resumed);
        for &(id, awaited, message) in &self.flights {
            cx.checker.coverage.count(Count::Resent);
            cx.checker[message].may_repeat |= awaited == Step::Ack;
            let publish = Publish { id, is_repeat: true, ..cx.checker.packet(message) };
            wire.send(cx, &if awaited == Step::Comp { Sent::Step(Step::Rel, id) } else { Sent::Publish(publish) });
        }
        self.send_change(cx, wire);
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.flights.is_empty() && self.unreleased.is_empty() && self.change.is_none()
    }

    /// Publishes a few messages to one topic. It uses the lowest free packet ids, which expose a broker that keeps old ones.
    pub(super) fn publish(&mut self, cx: &mut Context, wire: &mut Wire) {
        let (topic, qos) = match cx.rng.below(6) {
            0 if self.profile.is_persistent => (Topic::Value(self.origin.0), 2),
            1 if cx.has_jobs => (Topic::Job(cx.rng.below(2)), 1),
            _ => (Topic::Plain(cx.rng.below(PLAIN_TOPICS)), cx.rng.pick(&[0, 1, 1, 2, 2, 2]).unwrap()),
        };
        for _ in 0..cx.rng.between(1, 3) {
            let Some(id) = (1..=FLIGHTS_MAX).find(|id| self.flights.iter().all(|it| it.0 != *id)) else { return };
            let message = cx.checker.add(Flow { origin: if qos == 0 { wire.socket } else { self.origin }, topic, qos });
            cx.checker[message].padding_bytes = if cx.rng.chance(10) { LARGE_BYTES } else { 0 };
            if cx.is_varied && cx.rng.chance(300) {
                cx.checker[message].padding_bytes = cx.rng.pick(&VARIED_BYTES).unwrap();
            }
            if cx.is_varied && wire.is_v5 && matches!(topic, Topic::Plain(_)) && cx.rng.chance(150) {
                cx.checker.shorten(message);
            }
            self.flights.extend((qos > 0).then_some((id, if qos == 1 { Step::Ack } else { Step::Rec }, message)));
            wire.send(cx, &Sent::Publish(Publish { id, ..cx.checker.packet(message) }));
        }
    }

    pub(super) fn change_any_filter(&mut self, cx: &mut Context, wire: &mut Wire) {
        let filter = any_filter(cx, self.profile);
        let is_kept = self.profile.is_steady && matches!(filter, Filter::AllPlain | Filter::SharedJobs);
        let is_on = is_kept || cx.rng.chance(500);
        if self.change.is_none() {
            self.change(cx, wire, vec![filter], is_on);
        }
    }

    fn change(&mut self, cx: &mut Context, wire: &mut Wire, filters: Vec<Filter>, is_on: bool) {
        filters.iter().for_each(|filter| cx.checker.begin_change(cx.now, self.profile.number, *filter, is_on));
        self.change = Some((filters, is_on));
        self.send_change(cx, wire);
    }

    fn send_change(&self, cx: &mut Context, wire: &mut Wire) {
        let Some((filters, is_on)) = &self.change else { return };
        let filters = filters.iter().map(|filter| (filter.text(cx.checker.root), filter.qos()));
        let packet = match is_on {
            true => Sent::Subscribe(CHANGE_ID, filters.collect()),
            false => Sent::Unsubscribe(CHANGE_ID, filters.map(|(text, _)| text).collect()),
        };
        wire.send(cx, &packet);
    }

    /// Repeats a change that a full node has refused.
    pub(super) fn retry_change(&mut self, cx: &mut Context, wire: &mut Wire) {
        if std::mem::take(&mut wire.was_refused) {
            self.send_change(cx, wire);
        }
    }

    pub(super) fn handle_changed(&mut self, cx: &mut Context, wire: &mut Wire, is_error: bool) -> Result<(), Broken> {
        if is_error && cx.may_be_full && self.change.is_some() {
            wire.was_refused = true;
            return Ok(());
        }
        let Some((filters, is_on)) = self.change.take().filter(|_| !is_error) else {
            return require(false, "mqtt protocol", "a change is refused, or answered twice");
        };
        let Profile { number, is_steady, .. } = self.profile;
        filters.into_iter().for_each(|filter| cx.checker.finish_change(number, filter, is_on, is_steady));
        cx.checker.coverage.count(Count::Changes);
        Ok(())
    }

    pub(super) fn handle_publish(
        &mut self,
        cx: &mut Context,
        wire: &mut Wire,
        publish: &Publish,
    ) -> Result<(), Broken> {
        if publish.qos > 0 {
            require(wire.window.insert(publish.id), "mqtt once", "the packet id is in flight on this connection")?;
            require(wire.window.len() <= wire.receive_max.into(), "mqtt window", "the Receive Maximum is exceeded")?;
            cx.checker.coverage.count_if(Count::FullWindows, wire.window.len() == usize::from(wire.receive_max));
            cx.checker.coverage.count_if(Count::Redelivered, publish.is_repeat);
            wire.unsent_acks.push_back((if publish.qos == 1 { Step::Ack } else { Step::Rec }, publish.id));
        }
        if let Some(known) = self.unreleased.get(&publish.id) {
            let is_resend = *known == publish.text && publish.is_repeat;
            return require(is_resend, "mqtt once", "a new delivery has a packet id that waits for its PUBREL");
        }
        self.unreleased.extend((publish.qos == 2).then(|| (publish.id, publish.text.clone())));
        cx.checker.receive(cx.now, (self.profile.number, wire.socket), publish)
    }

    pub(super) fn handle_step(
        &mut self,
        cx: &mut Context,
        wire: &mut Wire,
        (step, id): (Step, u16),
        is_error: bool,
    ) -> Result<(), Broken> {
        if step == Step::Rel {
            self.unreleased.remove(&id);
            wire.unsent_acks.push_back((Step::Comp, id));
            return require(!is_error, "mqtt protocol", "the broker has forgotten its delivery");
        }
        let Some(at) = self.flights.iter().position(|it| it.1 == step).filter(|at| self.flights[*at].0 == id) else {
            return require(false, "mqtt protocol", "the answer is not for the oldest open publish");
        };
        cx.checker[self.flights[at].2].is_due |= !is_error;
        cx.checker[self.flights[at].2].acked_at.get_or_insert(cx.now);
        cx.checker.coverage.count_if(Count::Acked, !is_error && step != Step::Comp);
        if step == Step::Rec && !is_error {
            self.flights[at].1 = Step::Comp;
            wire.send(cx, &Sent::Step(Step::Rel, id));
        } else {
            self.flights.remove(at);
        }
        require(!is_error || cx.checker.has_faults, "mqtt protocol", "a publish is rejected without a fault")
    }
}

fn any_filter(cx: &mut Context, profile: Profile) -> Filter {
    let filter = match cx.rng.below(6) {
        0 | 1 => Filter::Values,
        2 => Filter::AllPlain,
        3 if cx.has_jobs => Filter::SharedJobs,
        _ => Filter::OnePlain(cx.rng.below(PLAIN_TOPICS)),
    };
    // A filter with only the guarded topic would be refused.
    if profile.is_limited && filter.matches(GUARDED) { Filter::AllPlain } else { filter }
}
