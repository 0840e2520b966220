//! Starts a host from its records. They can end in the middle of a batch: see [`crate::records`].

use std::collections::BTreeSet;

use broky_proto::planted::Bug;
use broky_records::Lead;

use super::clients::{ABSENCE_MAX, Clients};
use super::journal::Journal;
use super::promises::{EPOCHS_SKIPPED, Promises};
use super::{Held, Host};
use crate::bodies::{Holder, Store};
use crate::codec::PacketId;
use crate::driver::Context;
use crate::hub::Hub;
use crate::records::{Cause, Client, Found, Head, HostId, Kind, Number, Promised};
use crate::report::Note;

impl Host {
    pub(super) fn load(cx: &mut Context<'_>, id: HostId, lead: Lead, mut found: Found) -> Self {
        let mut hub = Hub::new(Some(id));
        hub.common.holder = Some(Holder::new(id, lead.epoch));
        let mut stored_epoch = 0;
        for (number, head) in found.take::<Head>(Kind::Head) {
            hub.positions().moved = (number > Number(0)).then(BTreeSet::new);
            head.positions
                .into_iter()
                .for_each(|(vbucket, offset)| _ = hub.positions().advance(vbucket.0.into(), offset));
            hub.common.changes.next = hub.common.changes.next.max(head.next);
            stored_epoch = head.producer_epoch.max(stored_epoch);
        }
        hub.positions().moved.get_or_insert_default();
        let epoch = stored_epoch.saturating_add(EPOCHS_SKIPPED);
        let mut journal = Journal::new(cx, id, lead, (hub.common.changes.next, epoch));
        // These removals are a batch of their own, because the next head covers their numbers.
        found.discard_uncovered(&mut hub.common.changes);
        journal.add(&mut hub.common.changes, false);
        let promises = Promises::new(id, lead, epoch);
        let store = Store::load(cx.now, (id, lead), &mut found, &mut hub.common.changes);
        let mut host = Self { lead, hub, clients: Clients::default(), promises, journal, store, held: Held::default() };
        host.load_clients(cx, &mut found);
        host.hub.restore(cx, &mut found);
        for (number, promised) in found.take(Kind::Push) {
            // The new epoch must be stored before its first use.
            host.journal.head.1 = stored_epoch;
            host.load_promise(cx, number, promised);
        }
        for number in host.clients.all.keys().copied().collect::<Vec<_>>() {
            let client = host.clients.at(number);
            match client.record.closed_ns {
                None => client.absent_at = Some(cx.now.plus(ABSENCE_MAX)),
                Some(_) => client.session.into_iter().for_each(|key| host.hub.disconnect(cx, key)),
            }
            host.review(cx, number);
        }
        host.handle_map(cx);
        found.unreadable.into_iter().for_each(|name| cx.note(Note::Unreadable(id, name)));
        host
    }

    fn load_clients(&mut self, cx: &mut Context<'_>, found: &mut Found) {
        for (number, record) in found.take::<Client>(Kind::Client) {
            if let Some(replaced) = self.clients.by_name.get(&record.name) {
                self.remove(cx, *replaced);
            }
            self.insert(number, record);
        }
        for (number, ids) in found.take::<Vec<PacketId>>(Kind::Received) {
            match self.clients.all.get_mut(&number).filter(|_| !Bug::ForgetReceived.is_planted()) {
                Some(client) => ids.into_iter().for_each(|id| client.unreleased.insert(&mut self.hub, id)),
                None => self.hub.common.changes.remove(Kind::Received, number),
            }
        }
    }

    fn load_promise(&mut self, cx: &Context<'_>, push: Number, promised: Promised) {
        match &promised.cause {
            Cause::Publish(number, id) => {
                if let Some(client) = self.clients.all.get_mut(number) {
                    client.unreleased.remove(&mut self.hub, *id);
                    client.pushing.insert(*id, Vec::new());
                }
            }
            Cause::Will(name, origin) => {
                self.clients.open_wills.insert(name.clone(), promised.message.clone());
                let known = self.clients.by_name.get(name).copied();
                if let Some(number) = known.filter(|number| self.clients.at(*number).record.origin == *origin) {
                    let record = &mut self.clients.at(number).record;
                    record.will = None;
                    record.closed_ns.get_or_insert(cx.node.cluster_ns());
                    self.store_client(number);
                }
            }
        }
        self.promises.unstored.push((push, promised));
    }
}
