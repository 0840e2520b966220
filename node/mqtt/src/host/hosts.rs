//! The hosts of one worker. They follow the cluster map, and only those with work get a turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_records::{Lead, Loader};

use super::Host;
use crate::bodies::{self, Channel, ToHolder, ToStore};
use crate::driver::Context;
use crate::link::{Address, Down, LinkId, Signal, Up};
use crate::records::{Found, HostId};
use crate::report::{Remedy, Selection};
use crate::room::Usage;
use crate::table::Timers;

const LOAD_PAUSE: Duration = Duration::from_millis(20);
/// When one turn has loaded this many records, further hosts load in the next turn.
const LOADED_RECORDS_MAX: usize = 256;

#[derive(Default)]
pub(crate) struct Hosts {
    slots: BTreeMap<HostId, Slot>,
    due: BTreeSet<HostId>,
    timers: Timers<HostId>,
    pub(crate) usage: Usage,
}

struct Slot {
    lead: Lead,
    loader: Loader,
    host: Option<Box<Host>>,
    timer: Option<Timestamp>,
    usage: Usage,
}

impl Hosts {
    pub(crate) fn handle_map(&mut self, cx: &mut Context<'_>) {
        for id in HostId::all() {
            let vbucket = cx.out.vbuckets.of(id);
            let lead = cx.node.shard().lead(vbucket);
            if lead != self.slots.get(&id).map(|slot| slot.lead) {
                self.stop(cx, id);
                let slot = |lead| Slot {
                    lead,
                    loader: Loader::new(cx.node.shard(), vbucket),
                    host: None,
                    timer: None,
                    usage: Usage::default(),
                };
                self.slots.extend(lead.map(|lead| (id, slot(lead))));
            }
            if let Some(host) = self.find(id) {
                host.handle_map(cx);
                host.holder().handle_map(cx);
                host.store.handle_map(cx);
            }
        }
    }

    fn stop(&mut self, cx: &mut Context<'_>, id: HostId) {
        let Some(mut slot) = self.slots.remove(&id) else { return };
        slot.host.iter_mut().for_each(|host| host.hub.stop(cx));
        self.timers.set(id, &mut slot.timer, None);
        self.usage.replace(&mut slot.usage, Usage::default());
    }

    /// The host, if it runs here. It gets the next turn.
    pub(crate) fn find(&mut self, id: HostId) -> Option<&mut Host> {
        let slot = self.slots.get_mut(&id)?;
        self.due.insert(id);
        slot.host.as_deref_mut()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Host> {
        self.slots.values().filter_map(|slot| slot.host.as_deref())
    }

    pub(crate) fn running_with_ids(&self) -> impl Iterator<Item = (HostId, &Host)> {
        self.slots.iter().filter_map(|(id, slot)| Some((*id, slot.host.as_deref()?)))
    }

    pub(crate) fn handle_up(&mut self, cx: &mut Context<'_>, id: HostId, address: Address, up: Up) {
        match self.find(id) {
            Some(host) => host.handle_up(cx, address, up),
            None if matches!(up, Up::Attach(_)) => cx.out.send_down(address, Down::Signal(Signal::Elsewhere)),
            None => {}
        }
    }

    pub(crate) fn handle_to_store(&mut self, cx: &mut Context<'_>, link: LinkId, channel: Channel, request: ToStore) {
        match self.find(channel.store) {
            Some(host) => host.store.handle_request(cx, &mut host.hub.common.changes, (link, channel), request),
            None if matches!(request, ToStore::Open { .. }) => bodies::refuse(cx, link, channel),
            None => {}
        }
    }

    pub(crate) fn handle_to_holder(&mut self, cx: &mut Context<'_>, link: LinkId, channel: Channel, answer: ToHolder) {
        if let Some(host) = self.find(channel.holder) {
            host.holder().handle_answer(cx, link, channel, answer);
        }
    }

    pub(crate) fn handle_link_end(&mut self, cx: &mut Context<'_>, link: LinkId) {
        self.for_each(|host| {
            host.handle_link_end(cx, link);
            host.holder().handle_link_end(cx, link);
            host.store.handle_link_end(cx.now, link);
        });
    }

    pub(crate) fn handle_users(&mut self, cx: &mut Context<'_>) {
        self.for_each(|host| host.handle_users(cx));
    }

    pub(crate) fn end_sessions(&mut self, cx: &mut Context<'_>, selection: &Selection, remedy: Remedy) -> usize {
        let mut count = 0;
        self.for_each(|host| count += host.end_sessions(cx, selection, remedy));
        count
    }

    fn for_each(&mut self, mut step: impl FnMut(&mut Host)) {
        HostId::all().for_each(|id| self.find(id).into_iter().for_each(&mut step));
    }

    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) {
        self.due.extend(self.timers.take_due(cx.now));
        let mut loaded_records = 0;
        while let Some(id) = self.due.pop_first() {
            let Some(slot) = self.slots.get_mut(&id) else { continue };
            if slot.host.is_none() && slot.loader.is_ready(cx.node.shard()) {
                if loaded_records >= LOADED_RECORDS_MAX {
                    self.timers.set(id, &mut slot.timer, Some(cx.now));
                    continue;
                }
                let found = Found::new(id.partition().read_all(cx.node.shard()).inspect(|_| loaded_records += 1));
                slot.host = Some(Box::new(Host::load(cx, id, slot.lead, found)));
            }
            let mut next = Some(cx.now.plus(LOAD_PAUSE));
            if let Some(host) = &mut slot.host {
                next = host.turn(cx);
                let other_bytes = host.promises.producer.bytes + host.store.heap_bytes();
                self.usage.replace(&mut slot.usage, Usage::of(&host.hub, other_bytes));
            }
            self.timers.set(id, &mut slot.timer, next);
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        self.timers.next()
    }
}
