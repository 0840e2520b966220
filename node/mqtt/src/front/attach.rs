//! Keeps a connection attached to its host. The socket stays open while the host moves.

use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_records::Lead;

use super::Common;
use super::connection::{Connection, Outgoing};
use crate::codec::{Fault, Reason, Reply, Step, Version};
use crate::driver::Context;
use crate::link::{Address, Attach, Down, Item, LinkId, Request, Seat, Signal, Up};
use crate::producer::Failure;
use crate::records::{Number, Origin};
use crate::table::trim;

/// A CONNECT may have to wait until the host has given up on the previous connection.
const CONNECT_MAX: Duration = Duration::from_secs(15);
/// A connection without a host ends after this time, before the host publishes its will.
const DETACHED_MAX: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
pub(super) enum Attachment {
    Detached {
        retry_at: Timestamp,
        until: Timestamp,
    },
    Asking {
        way: Way,
        until: Timestamp,
    },
    Attached(Way),
    /// The front has sent [`Up::Close`].
    Closing(Way),
    /// The host does not have the connection any more, or will find that out itself.
    Released,
}

#[derive(Clone, Copy)]
pub(super) struct Way {
    pub(super) link: LinkId,
    pub(super) lead: Lead,
    pub(super) seat: Seat,
}

impl Attachment {
    pub(super) fn new(now: Timestamp) -> Self {
        Self::Detached { retry_at: now, until: now.plus(CONNECT_MAX) }
    }

    pub(super) fn way(self) -> Option<Way> {
        match self {
            Self::Asking { way, .. } | Self::Attached(way) | Self::Closing(way) => Some(way),
            Self::Detached { .. } | Self::Released => None,
        }
    }

    fn until(self) -> Option<Timestamp> {
        match self {
            Self::Detached { until, .. } | Self::Asking { until, .. } => Some(until),
            Self::Attached(_) | Self::Closing(_) | Self::Released => None,
        }
    }
}

impl Connection {
    /// Returns when to call this again.
    pub(super) fn review_attachment(&mut self, cx: &mut Context<'_>, worker: &mut Common) -> Option<Timestamp> {
        let is_unwanted = self.greeting.is_some() && self.ending.is_some();
        if self.attachment.until().is_some_and(|until| until <= cx.now || is_unwanted) {
            self.fail(cx, worker, fault_of(Reason::UNAVAILABLE));
            self.send_up(cx, Up::Close(self.ending.unwrap_or_default()));
            self.release(worker);
        }
        match self.attachment {
            Attachment::Detached { retry_at, .. } if cx.now < retry_at => return Some(retry_at),
            Attachment::Detached { until, .. } => {
                // A map with a lead brings the connection here again.
                let Some(lead) = worker.watch_lead(cx, self.host) else {
                    return Some(until);
                };
                self.ask(cx, lead, until);
            }
            Attachment::Attached(way) => {
                if let Some(ending) = self.ending.filter(|_| self.pushes == 0) {
                    self.send_up(cx, Up::Close(ending));
                    self.attachment = Attachment::Closing(way);
                }
            }
            Attachment::Asking { .. } | Attachment::Closing(_) | Attachment::Released => {}
        }
        self.attachment.until()
    }

    fn ask(&mut self, cx: &mut Context<'_>, lead: Lead, until: Timestamp) {
        let way =
            Way { link: cx.out.link_to(lead.leader), lead, seat: Seat { connection: self.id, serial: cx.serial() } };
        self.attachment = Attachment::Asking { way, until };
        let attach = Attach {
            name: (*self.name).clone(),
            origin: Origin { place: cx.settings.me, connection: self.id },
            lead,
            terms: self.terms,
            rights: self.user.rights(),
            received: self.received,
            opening: self.greeting.as_ref().and_then(|greeting| greeting.0.clone()),
        };
        self.send_up(cx, Up::Attach(Box::new(attach)));
    }

    /// With `may_have_arrived`, a host may have accepted the connection. It may also have published the will since then, so
    /// a CONNECT with a will is not repeated.
    pub(super) fn detach(&mut self, cx: &Context<'_>, worker: &mut Common, may_have_arrived: bool) {
        if let Some(greeting) = &mut self.greeting {
            greeting.0.take_if(|opening| may_have_arrived && opening.will.is_some());
        }
        self.attachment = match self.attachment.until() {
            Some(until) => Attachment::Detached { retry_at: cx.now.plus(RETRY_PAUSE), until },
            None => Attachment::Detached { retry_at: cx.now, until: cx.now.plus(DETACHED_MAX) },
        };
        self.review_soon(cx, worker);
    }

    fn release(&mut self, worker: &mut Common) {
        self.attachment = Attachment::Released;
        self.abandon_pushes(worker);
        worker.due.push(self.id);
    }

    pub(super) fn send_up(&self, cx: &mut Context<'_>, up: Up) {
        if let Some(way) = self.attachment.way() {
            cx.out.send(way.link, Item::Up(self.host, way.seat, up));
        }
    }

    /// Sends a request to the host, and again to its successor.
    pub(super) fn request(&mut self, cx: &mut Context<'_>, serial: u64, request: Request) {
        if matches!(self.attachment, Attachment::Attached(_)) {
            self.send_up(cx, Up::Request(serial, request.clone()));
        }
        self.requests.push_back((serial, request));
    }

    pub(super) fn handle_down(&mut self, cx: &mut Context<'_>, worker: &mut Common, down: Down) {
        match down {
            Down::Publish(delivery, header, message) => {
                self.received = self.received.max(delivery);
                self.send(cx, Outgoing::Publish(header, message));
            }
            Down::Signal(Signal::Release(delivery, id)) => {
                self.received = self.received.max(delivery);
                self.reply(cx, Reply::Step(Step::Rel, id, Reason::SUCCESS));
            }
            Down::Signal(Signal::Done(serial, reply)) => self.handle_done(cx, worker, serial, reply),
            Down::Signal(Signal::Attached { is_present, is_hosted }) => {
                self.handle_attached(cx, worker, is_present, is_hosted)
            }
            Down::Signal(Signal::Elsewhere) => self.detach(cx, worker, false),
            Down::Signal(Signal::End(reason)) => {
                // After a DISCONNECT, the client does not repeat its publishes.
                if !self.ending.is_some_and(|ending| ending.drops_will) {
                    self.abandon_pushes(worker);
                }
                self.fail(cx, worker, fault_of(reason));
            }
            Down::Signal(Signal::Closed(reason)) => {
                self.fail(cx, worker, fault_of(reason));
                self.release(worker);
            }
        }
    }

    fn handle_attached(&mut self, cx: &mut Context<'_>, worker: &mut Common, is_present: bool, is_hosted: bool) {
        let Attachment::Asking { way, .. } = self.attachment else { return };
        self.attachment = Attachment::Attached(way);
        worker.due.push(self.id);
        self.requests.iter().for_each(|(serial, request)| self.send_up(cx, Up::Request(*serial, request.clone())));
        let Some(mut greeting) = self.greeting.take().filter(|_| self.ending.is_none()) else { return };
        // In MQTT 3.1, this flag is reserved.
        greeting.1.is_present = is_present && self.version != Version::V31;
        self.heard_at = cx.now;
        self.reply(cx, Reply::Accepted(Box::new(greeting.1)));
        if !is_hosted {
            let key = *self.session.insert(worker.hub.open(Number::default(), self.name.clone()));
            if self.user.has_topic_rules() {
                worker.hub.check_rights(cx, key, &self.user.rights());
            }
            worker.hub.attach(key, Address { link: None, seat: way.seat }, self.terms, 0);
        }
    }

    fn handle_done(&mut self, cx: &mut Context<'_>, worker: &mut Common, serial: u64, reply: Option<Reply>) {
        if let Ok(at) = self.requests.binary_search_by_key(&serial, |(serial, _)| *serial) {
            self.requests.remove(at);
            trim(&mut self.requests);
        }
        self.unblock(cx);
        if let Some(Reply::Step(Step::Rec, _, reason)) = reply {
            return self.settle(
                cx,
                worker,
                serial,
                if reason.is_error() { Err(Failure::Rejected(reason)) } else { Ok(()) },
            );
        }
        if reply.as_ref().and_then(Reply::reasons).is_some() {
            self.changes.pop_front();
        }
        reply.into_iter().for_each(|reply| self.reply(cx, reply));
    }
}

pub(super) fn fault_of(reason: Reason) -> Fault {
    reason.because(match reason {
        Reason::TAKEN_OVER | Reason::BUSY => "another connection has the same client id",
        Reason::QUOTA_EXCEEDED => "sessions and groups fill their third of --memory",
        Reason::RECEIVE_MAX_EXCEEDED => "too many publishes wait for their PUBREL",
        Reason::ADMINISTRATIVE_ACTION => "an operator has ended the connection, or removed its user",
        Reason::PROTOCOL_ERROR => "the packets of a delivery are out of order",
        _ => "the node with the client's session was out of reach",
    })
}
