//! A host: a hub with records, and the owner of a share of all client ids. It runs at the leader of its records.
//!
//! Each input changes the host's state at once. The resulting packets and pushes wait until the batch with that change is
//! committed. So a failover can undo only changes that no client has seen.

mod clients;
mod hosts;
mod journal;
mod load;
mod operator;
mod promises;

use broky_proto::error::Refusal;
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Join, PushResponse};
use broky_records::Lead;

pub(crate) use self::clients::ABSENCE_MAX;
use self::clients::Clients;
pub(crate) use self::hosts::Hosts;
use self::journal::Journal;
use self::promises::Promises;
use crate::bodies::{Holder, Reference, Store};
use crate::codec::Reply;
use crate::driver::{Context, Ticket};
use crate::hub::{Hub, call_once};
use crate::link::{Address, Down, Request, Signal, Up};
use crate::records::{Number, Promised};
use crate::report::Stats;
use crate::table::earliest;

pub(crate) struct Host {
    lead: Lead,
    pub(crate) hub: Hub,
    clients: Clients,
    promises: Promises,
    journal: Journal,
    store: Store,
    held: Held,
}

/// The effects that wait for the commit of the present batch.
#[derive(Default)]
struct Held {
    out: Vec<(Address, Down)>,
    pushes: Vec<(Number, Promised)>,
    released: Vec<Reference>,
    endings: Vec<Join>,
}

impl Host {
    fn handle_up(&mut self, cx: &mut Context<'_>, address: Address, up: Up) {
        let number = self.clients.seats.get(&address).copied();
        let hosted = number.and_then(|number| Some((number, self.clients.at(number).session?)));
        match (up, hosted) {
            (Up::Attach(attach), _) => self.handle_attach(cx, address, attach),
            (Up::Close(ending), _) => self.handle_close(cx, address, ending),
            (Up::Written(bytes), Some((_, key))) => self.hub.handle_written(key, bytes),
            (Up::Request(serial, request), Some((number, key))) => match request {
                Request::Ack(ack) => {
                    let reply = self.hub.handle_ack(key, ack);
                    self.answer((address, serial), reply);
                }
                Request::Change(change) => self.hub.handle_change(cx, key, serial, change),
                Request::Publish(id, message) => self.handle_publish(cx, number, (address, serial), id, message),
                Request::Release(id) => self.handle_release(number, (address, serial), id),
            },
            // The connection has ended, or has attached again.
            (Up::Written(_) | Up::Request(..), None) => {}
        }
    }

    pub(crate) fn handle_pushed(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        response: &Result<PushResponse, Refusal>,
    ) {
        if self.journal.handle_pushed(cx, ticket, response).is_err() {
            self.store.handle_failure(cx, &mut self.hub.common.changes);
        }
        for (owner, result) in self.promises.producer.handle_pushed(cx, ticket, response) {
            self.handle_outcome(cx, owner, result);
        }
    }

    /// Returns the time of the next turn.
    fn turn(&mut self, cx: &mut Context<'_>) -> Option<Timestamp> {
        self.clients.timers.take_due(cx.now).into_iter().for_each(|number| self.review(cx, number));
        self.hub.turn(cx);
        if self.journal.is_idle() {
            self.release(cx);
            self.store_received();
            self.journal.begin(cx, &mut self.hub, self.promises.producer.epoch);
            self.store.handle_batch(self.hub.common.changes.next);
            self.holder().handle_batch();
            self.held = Held {
                out: std::mem::take(&mut self.hub.common.out),
                pushes: std::mem::take(&mut self.promises.unstored),
                released: std::mem::take(&mut self.hub.common.changes.released),
                endings: std::mem::take(&mut self.hub.common.endings),
            };
            if self.journal.is_idle() || Bug::SendUnstored.is_planted() {
                self.release(cx);
            }
        }
        self.journal.turn(cx);
        self.promises.producer.turn(cx);
        self.holder().turn(cx);
        self.store.turn(cx);
        earliest([
            self.store.audit_at,
            self.clients.timers.next(),
            self.hub.next_timeout(),
            self.journal.next_timeout(cx.now),
            self.promises.producer.next_timeout(),
        ])
    }

    fn release(&mut self, cx: &mut Context<'_>) {
        let Held { out, pushes, released, endings } = std::mem::take(&mut self.held);
        endings.into_iter().for_each(|join| call_once(cx, self.hub.common.changes.host, join));
        self.store.handle_commit(cx);
        released.into_iter().for_each(|reference| self.holder().release(cx, reference));
        out.into_iter().for_each(|(address, down)| cx.out.send_down(address, down));
        for (number, Promised { message, sequence, cause }) in pushes {
            self.promises.producer.push(cx, (number, cause), message, Some(sequence));
        }
    }

    fn holder(&mut self) -> &mut Holder {
        self.hub.common.holder.as_mut().unwrap_or_else(|| unreachable!("the hub of a host has no holder"))
    }

    pub(crate) fn stats(&self) -> Stats {
        Stats {
            persistent_sessions: self.hub.sessions_len(),
            stored_bodies: self.store.len(),
            body_references: self.hub.common.holder.as_ref().map_or(0, Holder::len),
            ..Stats::default()
        }
    }

    fn signal(&mut self, address: Address, signal: Signal) {
        self.hub.common.out.push((address, Down::Signal(signal)));
    }

    fn answer(&mut self, (address, request): (Address, u64), reply: Option<Reply>) {
        self.signal(address, Signal::Done(request, reply));
    }
}
