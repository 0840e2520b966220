//! The messages that a host stores exactly once: wills, and the publishes with QoS 2 of persistent sessions.
//!
//! The host commits a record with the message and its sequence, and then pushes the message. Its successor repeats the
//! push as the same producer, so the leader recognises a duplicate.

use std::collections::BTreeMap;

use broky_proto::id::VBucketId;
use broky_proto::planted::Bug;
use broky_records::Lead;

use super::Host;
use crate::codec::{PacketId, Reason, Reply, Step};
use crate::driver::Context;
use crate::link::{Address, Signal};
use crate::message::Pushed;
use crate::producer::{Failure, Producer};
use crate::records::{Cause, Changes, ClientName, HostId, Kind, Number, Origin, Promised};
use crate::report::Note;
use crate::table::stable_hash;

/// A new host skips this many producer epochs, which its predecessor may have used after its last record.
pub(super) const EPOCHS_SKIPPED: u32 = 4_096;

pub(super) struct Promises {
    pub(super) producer: Producer<(Number, Cause)>,
    /// Above all sequences of earlier hosts.
    first_sequence: u64,
    /// The next sequence in each vbucket. Consecutive ones can share a request.
    sequences: BTreeMap<VBucketId, u64>,
    /// They wait for the next batch.
    pub(super) unstored: Vec<(Number, Promised)>,
}

impl Promises {
    pub(super) fn new(host: HostId, lead: Lead, epoch: u32) -> Self {
        let salt = if Bug::NewHostProducer.is_planted() { epoch } else { 0 };
        Self {
            producer: Producer::new(stable_hash(&("host", host, lead.lineage, salt)), Some(host), epoch),
            first_sequence: u64::from(epoch) << 31,
            sequences: BTreeMap::new(),
            unstored: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, cx: &Context<'_>, changes: &mut Changes, message: Pushed, cause: Cause) {
        let sequence =
            self.sequences.entry(cx.settings.vbuckets.vbucket_of(message.token)).or_insert(self.first_sequence);
        *sequence += 1;
        let promised = Promised { message, sequence: *sequence, cause };
        let number = changes.number();
        changes.put(Kind::Push, number, &promised);
        self.unstored.push((number, promised));
    }
}

impl Host {
    pub(super) fn handle_publish(
        &mut self,
        cx: &Context<'_>,
        number: Number,
        asker: (Address, u64),
        id: PacketId,
        message: Option<Pushed>,
    ) {
        let client = self.clients.at(number);
        if let Some(askers) = client.pushing.get_mut(&id) {
            askers.retain(|(address, _)| *address == asker.0);
            askers.push(asker);
        } else if client.unreleased.ids().contains(&id) {
            self.answer(asker, Some(Reply::Step(Step::Rec, id, Reason::SUCCESS)));
        } else if client.pushing.len() >= client.unreleased.room(cx, client.version) {
            self.signal(asker.0, Signal::End(Reason::RECEIVE_MAX_EXCEEDED));
        } else if let Some(message) = message {
            client.pushing.insert(id, vec![asker]);
            self.promises.add(cx, &mut self.hub.common.changes, message, Cause::Publish(number, id));
        } else {
            self.answer(asker, Some(Reply::Step(Step::Rec, id, Reason::NOT_AUTHORIZED)));
        }
    }

    /// The answer names no unknown packet id, because the front may only repeat its request.
    pub(super) fn handle_release(&mut self, number: Number, asker: (Address, u64), id: PacketId) {
        let client = self.clients.at(number);
        if client.pushing.contains_key(&id) {
            return self.signal(asker.0, Signal::End(Reason::PROTOCOL_ERROR));
        }
        if client.unreleased.remove(&mut self.hub, id) {
            self.clients.receiving.insert(number);
        }
        self.answer(asker, Some(Reply::Step(Step::Comp, id, Reason::SUCCESS)));
    }

    pub(super) fn handle_outcome(
        &mut self,
        cx: &mut Context<'_>,
        (push, cause): (Number, Cause),
        result: Result<(), Failure>,
    ) {
        self.hub.common.changes.remove(Kind::Push, push);
        let reason = result.err().map_or(Reason::SUCCESS, |failure| failure.fault().reason);
        let (number, id) = match cause {
            Cause::Will(name, origin) if matches!(result, Err(Failure::ValuesFull)) => {
                return self.repeat_will_unretained(cx, name, origin);
            }
            Cause::Will(name, _) => return self.handle_will_outcome(cx, &name, reason),
            Cause::Publish(number, id) => (number, id),
        };
        let Some(client) = self.clients.all.get_mut(&number) else { return };
        if result.is_ok() {
            client.unreleased.insert(&mut self.hub, id);
        }
        self.clients.receiving.insert(number);
        for asker in client.pushing.remove(&id).into_iter().flatten() {
            self.answer(asker, Some(Reply::Step(Step::Rec, id, reason)));
        }
    }

    /// Live subscribers must still learn that the client is gone (3.1.2-8).
    fn repeat_will_unretained(&mut self, cx: &mut Context<'_>, name: ClientName, origin: Origin) {
        // After a cut batch, both pushes of a will can be open, and the other one has ended.
        let Some(message) = self.clients.open_wills.get(&name).map(Pushed::unretained) else { return };
        cx.out.stats.unretained_wills += 1;
        cx.note(Note::WillNotRetained(name.id.to_string()));
        self.promises.add(cx, &mut self.hub.common.changes, message, Cause::Will(name, origin));
    }

    fn handle_will_outcome(&mut self, cx: &mut Context<'_>, name: &ClientName, reason: Reason) {
        if reason.is_error() {
            cx.note(Note::WillRejected(name.id.to_string(), reason))
        } else {
            cx.out.stats.wills += 1
        }
        self.clients.open_wills.remove(name);
        self.admit(cx, name);
    }

    /// Adds the changed packet ids to the next batch.
    pub(super) fn store_received(&mut self) {
        for number in std::mem::take(&mut self.clients.receiving) {
            let ids: Vec<_> = self.clients.all.get(&number).into_iter().flat_map(|it| it.unreleased.ids()).collect();
            let changes = &mut self.hub.common.changes;
            if ids.is_empty() {
                changes.remove(Kind::Received, number)
            } else {
                changes.put(Kind::Received, number, &ids)
            }
        }
    }
}
