//! The client ids of a host: their connections, takeovers, wills and expiry.
//!
//! A new connection *arrives*, and waits for two things. The old connection must have ended with all its pushes, and its will
//! must be stored. So the new connection's messages follow those of the old one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::time::Timestamp;

use super::Host;
use super::operator::{REMOVAL_GRACE, removed_for};
use crate::codec::{PacketId, Reason, Version};
use crate::driver::{Context, Settings};
use crate::front::limit_expiry;
use crate::hub::SessionKey;
use crate::link::{Address, Attach, Down, Ending, LinkId, Opening, Signal};
use crate::message::Pushed;
use crate::records::{self, Cause, ClientName, Kind, Number};
use crate::report::Note;
use crate::table::{Timers, earliest};
use crate::unreleased::Unreleased;

/// A connection counts as closed when its front does not attach or end it within this time. The front gives up sooner.
pub(crate) const ABSENCE_MAX: Duration = Duration::from_secs(7);
/// After this many takeovers in quick succession, each further one waits for [`DUEL_PAUSE`].
const DUEL_TAKEOVERS: u32 = 5;
const DUEL_PAUSE: Duration = Duration::from_secs(1);
const DUEL_INTERVAL: Duration = Duration::from_secs(3);
/// The memory of a client without its name and its will.
const CLIENT_BYTES: usize = 512;

#[derive(Default)]
pub(super) struct Clients {
    pub(super) all: BTreeMap<Number, Box<Client>>,
    pub(super) by_name: BTreeMap<Arc<ClientName>, Number>,
    pub(super) seats: BTreeMap<Address, Number>,
    arrivals: BTreeMap<ClientName, Arrival>,
    /// The processes at which clients have connected. Each stays until a map reports its death.
    fronts: BTreeSet<Member>,
    /// The wills that are being pushed.
    pub(super) open_wills: BTreeMap<ClientName, Pushed>,
    /// The clients whose `unreleased` is not in a batch yet.
    pub(super) receiving: BTreeSet<Number>,
    pub(super) timers: Timers<Number>,
}

pub(super) struct Client {
    pub(super) record: records::Client,
    pub(super) session: Option<SessionKey>,
    /// The publishes with QoS 2: those without an outcome, each with the requests that wait for it, and the stored ones.
    pub(super) pushing: BTreeMap<PacketId, Vec<(Address, u64)>>,
    pub(super) unreleased: Unreleased,
    pub(super) version: Version,
    address: Option<Address>,
    /// When the connection counts as closed.
    pub(super) absent_at: Option<Timestamp>,
    /// When and why the connection must end.
    pub(super) end: Option<(Timestamp, Reason)>,
    /// Whether an operator has ended the connection. It may have had no seat then.
    pub(super) is_dismissed: bool,
    connected_at: Timestamp,
    /// The quick takeovers that have led to this connection.
    takeovers: u32,
    timer: Option<Timestamp>,
    counted_bytes: usize,
}

struct Arrival {
    address: Address,
    attach: Box<Attach>,
    opening: Opening,
    takeovers: u32,
}

impl Client {
    /// `None` for a connected client.
    pub(super) fn offline_for(&self, cluster_ns: i64) -> Option<Duration> {
        Some(Duration::from_nanos(cluster_ns.saturating_sub(self.record.closed_ns?).max(0).unsigned_abs()))
    }

    /// The limit of the node also applies to the sessions from before its start.
    pub(super) fn expiry(&self, settings: &Settings) -> Duration {
        Duration::from_secs(limit_expiry(settings, self.record.session_expiry_s).into())
    }
}

impl Clients {
    pub(super) fn at(&mut self, number: Number) -> &mut Client {
        self.all.get_mut(&number).unwrap_or_else(|| unreachable!("there is no client {number:?}"))
    }
}

impl Host {
    pub(super) fn handle_attach(&mut self, cx: &mut Context<'_>, address: Address, mut attach: Box<Attach>) {
        if attach.lead != self.lead || !cx.node.is_alive(attach.origin.place.member) {
            return cx.out.send_down(address, Down::Signal(Signal::Elsewhere));
        }
        let known = self.clients.by_name.get(&attach.name).copied();
        let is_same = known.is_some_and(|number| self.clients.at(number).record.origin == attach.origin);
        let connected = known.filter(|number| self.clients.at(*number).record.closed_ns.is_none());
        let opening = match (connected, attach.opening.take().filter(|_| !is_same)) {
            (Some(number), _) if is_same => return self.seat(cx, number, address, &attach),
            (Some(_), None) => return self.signal(address, Signal::Closed(Reason::TAKEN_OVER)),
            (None, None) => return self.signal(address, Signal::Closed(Reason::UNAVAILABLE)),
            (_, Some(opening)) => opening,
        };
        // The limits of connections bound the other clients, so a full node still serves them.
        let is_large = opening.will.as_ref().is_some_and(|will| will.message.len() > CLIENT_BYTES);
        let is_new = known.is_none_or(|number| self.clients.at(number).session.is_none());
        if cx.out.is_full && is_new && attach.terms.session_expiry_s > 0 || cx.out.refuses_hosted_filters && is_large {
            cx.out.stats.refusals += 1;
            return self.signal(address, Signal::Closed(Reason::QUOTA_EXCEEDED));
        }
        let takeovers = connected.map_or(0, |number| self.begin_takeover(cx, number));
        let name = attach.name.clone();
        if let Some(earlier) =
            self.clients.arrivals.insert(name.clone(), Arrival { address, attach, opening, takeovers })
        {
            self.signal(earlier.address, Signal::Closed(Reason::BUSY));
        }
        connected.into_iter().for_each(|number| self.review(cx, number));
        self.admit(cx, &name);
    }

    fn begin_takeover(&mut self, cx: &mut Context<'_>, number: Number) -> u32 {
        let client = self.clients.at(number);
        let takeovers =
            if cx.now.since(client.connected_at) < DUEL_INTERVAL { client.takeovers.saturating_add(1) } else { 1 };
        if takeovers > DUEL_TAKEOVERS {
            cx.note(Note::SameId(client.record.name.id.to_string()));
        }
        let at = if takeovers > DUEL_TAKEOVERS { client.connected_at.plus(DUEL_PAUSE) } else { cx.now };
        client.end = Some((at, Reason::TAKEN_OVER));
        takeovers
    }

    /// Connects the arrival with this name, if there is one and it need not wait.
    pub(super) fn admit(&mut self, cx: &mut Context<'_>, name: &ClientName) {
        let Some(clean_start) = self.clients.arrivals.get(name).map(|it| it.opening.clean_start) else { return };
        let mut known = self.clients.by_name.get(name).copied();
        if known.is_some_and(|number| self.clients.at(number).record.closed_ns.is_none()) {
            return;
        }
        if let Some(number) = known.take_if(|_| clean_start) {
            self.send_will(cx, number);
            self.remove(cx, number);
        }
        if self.clients.open_wills.contains_key(name) {
            return;
        }
        let Some(Arrival { address, attach, opening, takeovers }) = self.clients.arrivals.remove(name) else { return };
        let session_expiry_s = attach.terms.session_expiry_s;
        let will = opening.will.map(Box::new);
        let was_present = known.is_some();
        let is_hosted = was_present || session_expiry_s > 0;
        let record = records::Client {
            name: name.clone(),
            origin: attach.origin,
            was_present,
            closed_ns: None,
            session_expiry_s,
            is_hosted,
            will,
        };
        let number = known.unwrap_or_else(|| self.hub.common.changes.number());
        if was_present {
            self.clients.at(number).record = record
        } else {
            self.insert(number, record)
        }
        let client = self.clients.at(number);
        client.connected_at = cx.now;
        client.takeovers = takeovers;
        self.store_client(number);
        self.seat(cx, number, address, &attach);
    }

    pub(super) fn insert(&mut self, number: Number, record: records::Client) {
        self.clients.fronts.insert(record.origin.place.member);
        let name = Arc::new(record.name.clone());
        let client = Client {
            session: record.is_hosted.then(|| self.hub.open(number, name.clone())),
            counted_bytes: cost(&record),
            record,
            pushing: BTreeMap::new(),
            unreleased: Unreleased::default(),
            version: Version::V5,
            address: None,
            absent_at: None,
            end: None,
            is_dismissed: false,
            connected_at: Timestamp::default(),
            takeovers: 0,
            timer: None,
        };
        self.hub.common.fixed_bytes += client.counted_bytes;
        self.clients.by_name.insert(name, number);
        self.clients.all.insert(number, Box::new(client));
    }

    fn seat(&mut self, cx: &mut Context<'_>, number: Number, address: Address, attach: &Attach) {
        if self.clients.at(number).address.is_some_and(|it| it.seat.serial > address.seat.serial) {
            return;
        }
        self.unseat(cx, number);
        self.clients.seats.insert(address, number);
        self.clients.fronts.insert(attach.origin.place.member);
        let is_wanted = self.clients.arrivals.contains_key(&attach.name);
        let client = self.clients.at(number);
        client.address = Some(address);
        client.version = attach.terms.version;
        client.absent_at = client.absent_at.filter(|_| is_wanted);
        let reason = if is_wanted { Reason::TAKEN_OVER } else { Reason::ADMINISTRATIVE_ACTION };
        client.end = (is_wanted || client.is_dismissed).then_some((cx.now, reason));
        let session = client.session;
        let is_present = client.record.was_present;
        self.signal(address, Signal::Attached { is_present, is_hosted: session.is_some() });
        if let Some(key) = session {
            self.hub.check_rights(cx, key, &attach.rights);
            self.hub.attach(key, address, attach.terms, attach.received);
        }
        self.review(cx, number);
    }

    fn unseat(&mut self, cx: &mut Context<'_>, number: Number) -> Option<Address> {
        let client = self.clients.at(number);
        let address = client.address.take()?;
        client.session.into_iter().for_each(|key| self.hub.detach(cx, key));
        self.clients.seats.remove(&address);
        Some(address)
    }

    pub(super) fn handle_close(&mut self, cx: &mut Context<'_>, address: Address, ending: Ending) {
        match self.clients.seats.get(&address) {
            Some(number) => self.close(cx, *number, ending),
            None => self.clients.arrivals.retain(|_, arrival| arrival.address != address),
        }
    }

    pub(super) fn handle_link_end(&mut self, cx: &mut Context<'_>, link: LinkId) {
        self.clients.arrivals.retain(|_, arrival| arrival.address.link != Some(link));
        let seats = self.clients.seats.iter().filter(|(address, _)| address.link == Some(link));
        for number in seats.map(|(_, number)| *number).collect::<Vec<_>>() {
            self.unseat(cx, number);
            self.clients.at(number).absent_at.get_or_insert(cx.now.plus(ABSENCE_MAX));
            self.review(cx, number);
        }
    }

    /// Closes the connections of dead processes. The timers spread that over the next turns.
    pub(super) fn handle_map(&mut self, cx: &Context<'_>) {
        let Clients { all, fronts, timers, .. } = &mut self.clients;
        let dead: Vec<_> = fronts.extract_if(.., |member| !cx.node.is_alive(*member)).collect();
        if dead.is_empty() {
            return;
        }
        for (number, client) in all {
            if client.record.closed_ns.is_none() && dead.contains(&client.record.origin.place.member) {
                client.absent_at = Some(cx.now);
                timers.set(*number, &mut client.timer, client.absent_at);
            }
        }
    }

    fn close(&mut self, cx: &mut Context<'_>, number: Number, ending: Ending) {
        if let Some((key, seconds)) = self.clients.at(number).session.zip(ending.session_expiry_s) {
            self.hub.set_expiry(cx, key, seconds);
        }
        if let Some(address) = self.unseat(cx, number) {
            self.signal(address, Signal::Closed(Reason::UNAVAILABLE));
        }
        let client = self.clients.at(number);
        client.absent_at = None;
        client.end = None;
        client.is_dismissed = false;
        client.record.closed_ns = Some(cx.node.cluster_ns());
        client.record.will.take_if(|_| ending.drops_will);
        if let Some(key) = client.session {
            // A DISCONNECT cannot revive a deleted session.
            let expiry_s = &mut client.record.session_expiry_s;
            *expiry_s = ending.session_expiry_s.filter(|_| *expiry_s > 0).unwrap_or(*expiry_s);
            self.hub.disconnect(cx, key);
        }
        let name = client.record.name.clone();
        self.store_client(number);
        self.review(cx, number);
        self.admit(cx, &name);
    }

    /// Takes the steps of a client that are due, and sets its timer.
    pub(super) fn review(&mut self, cx: &mut Context<'_>, number: Number) {
        let client = self.clients.at(number);
        if client.absent_at.is_some_and(|at| at <= cx.now) {
            return self.close(cx, number, Ending::default());
        }
        if let Some((_, reason)) = client.end.take_if(|(at, _)| *at <= cx.now) {
            client.absent_at.get_or_insert(cx.now.plus(ABSENCE_MAX));
            self.hub.common.out.extend(client.address.map(|it| (it, Down::Signal(Signal::End(reason)))));
        }
        let mut next = earliest([client.absent_at, client.end.map(|(at, _)| at)]);
        if client.record.closed_ns.is_some()
            && let Some(passed) = client.offline_for(cx.node.cluster_ns())
        {
            let left = |seconds: u32| Duration::from_secs(seconds.into()).saturating_sub(passed);
            let mut expiry = client.expiry(cx.settings).saturating_sub(passed);
            if let Some(removed) = removed_for(cx, &client.record.name) {
                expiry = expiry.min(REMOVAL_GRACE.saturating_sub(removed));
            }
            let mut will = client.record.will.as_ref().map(|will| left(will.delay_s).min(expiry));
            if will.take_if(|left| left.is_zero()).is_some() {
                self.send_will(cx, number);
            }
            if expiry.is_zero() {
                return self.remove(cx, number);
            }
            next = Some(cx.now.plus(will.unwrap_or(expiry)));
        }
        let Clients { all, timers, .. } = &mut self.clients;
        all.entry(number).and_modify(|client| timers.set(number, &mut client.timer, next));
    }

    fn send_will(&mut self, cx: &Context<'_>, number: Number) {
        let record = &mut self.clients.at(number).record;
        let Some(will) = record.will.take() else { return };
        let name = record.name.clone();
        if removed_for(cx, &name).is_none() {
            let cause = Cause::Will(name.clone(), record.origin);
            self.promises.add(cx, &mut self.hub.common.changes, will.message.clone(), cause);
            self.clients.open_wills.insert(name, will.message);
        }
        self.store_client(number);
    }

    pub(super) fn store_client(&mut self, number: Number) {
        let client = self.clients.at(number);
        let hub = &mut self.hub.common;
        hub.changes.put(Kind::Client, number, &client.record);
        hub.fixed_bytes -= std::mem::replace(&mut client.counted_bytes, cost(&client.record));
        hub.fixed_bytes += client.counted_bytes;
    }

    pub(super) fn remove(&mut self, cx: &mut Context<'_>, number: Number) {
        let Some(mut client) = self.clients.all.remove(&number) else { unreachable!("there is no client {number:?}") };
        self.clients.by_name.remove(&client.record.name);
        self.clients.timers.set(number, &mut client.timer, None);
        self.hub.common.fixed_bytes -= client.counted_bytes;
        client.unreleased.end(&mut self.hub);
        self.hub.common.changes.remove(Kind::Client, number);
        if let Some(key) = client.session {
            self.clients.receiving.insert(number);
            self.hub.remove(cx, key);
        }
    }
}

fn cost(record: &records::Client) -> usize {
    CLIENT_BYTES
        + 2 * (record.name.id.len() + record.name.user.len())
        + record.will.as_ref().map_or(0, |it| it.message.len())
}
