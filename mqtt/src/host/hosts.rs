//! The hosts of one worker. They follow the cluster map, and only those with work get a turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::time::Timestamp;
use broky_records::{Lead, Loader};

use super::Host;
use crate::driver::Context;
use crate::hub::Hub;
use crate::link::{Address, Down, LinkId, Signal, Up};
use crate::records::{Found, HostId};
use crate::room::Usage;
use crate::table::Timers;

const LOAD_PAUSE: Duration = Duration::from_millis(20);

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
            let vbucket = id.vbucket(cx.settings.vbuckets);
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
            self.find(id).into_iter().for_each(|host| host.handle_map(cx));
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

    pub(crate) fn hubs(&self) -> impl Iterator<Item = &Hub> {
        self.slots.values().filter_map(|slot| Some(&slot.host.as_ref()?.hub))
    }

    pub(crate) fn handle_up(&mut self, cx: &mut Context<'_>, id: HostId, address: Address, up: Up) {
        match self.find(id) {
            Some(host) => host.handle_up(cx, address, up),
            None if matches!(up, Up::Attach(_)) => cx.out.send_down(address, Down::Signal(Signal::Elsewhere)),
            None => {}
        }
    }

    pub(crate) fn handle_link_end(&mut self, cx: &mut Context<'_>, link: LinkId) {
        for id in HostId::all() {
            self.find(id).into_iter().for_each(|host| host.handle_link_end(cx, link));
        }
    }

    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) {
        self.due.extend(self.timers.take_due(cx.now));
        while let Some(id) = self.due.pop_first() {
            let Some(slot) = self.slots.get_mut(&id) else { continue };
            if slot.host.is_none() && slot.loader.is_ready(cx.node.shard()) {
                let found = Found::new(id.partition().read_all(cx.node.shard()));
                slot.host = Some(Box::new(Host::load(cx, id, slot.lead, found)));
            }
            let mut next = Some(cx.now.plus(LOAD_PAUSE));
            if let Some(host) = &mut slot.host {
                next = host.turn(cx);
                self.usage.replace(&mut slot.usage, Usage::of(&host.hub, host.promises.producer.bytes));
            }
            self.timers.set(id, &mut slot.timer, next);
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        self.timers.next()
    }
}
