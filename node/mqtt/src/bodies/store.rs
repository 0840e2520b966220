//! The bodies that one host keeps in its records. Their bytes are only there, and not on the heap.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Duration;

use broky_proto::id::Epoch;
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_records::Lead;

use super::{BodyId, Channel, ToHolder, ToStore};
use crate::driver::Context;
use crate::link::{Item, LinkId};
use crate::message::Blob;
use crate::records::{Changes, Found, HostId, Kind, Number, read_body};

const AUDIT_PAUSE: Duration = Duration::from_millis(500);
/// The memory of a body besides its record.
const BODY_BYTES: usize = 96;

pub(crate) struct Store {
    host: HostId,
    lead: Lead,
    bodies: BTreeMap<BodyId, Body>,
    /// The bodies that are not committed. The present batch has those with a number below `batch_end`.
    unstored: BTreeMap<Number, BodyId>,
    batch_end: Number,
    /// Whether the latest attempt to store a batch has failed.
    is_failing: bool,
    /// The newest channel of each holder.
    seats: BTreeMap<HostId, Seat>,
    pub(crate) audit_at: Option<Timestamp>,
}

struct Body {
    number: Number,
    /// One [`HostId::bit`] for each host that may have a reference.
    holders: u64,
}

#[derive(Clone, Copy)]
struct Seat {
    epoch: Epoch,
    serial: u64,
    /// `None` once the channel has ended.
    link: Option<LinkId>,
}

impl Store {
    pub(crate) fn load(now: Timestamp, (host, lead): (HostId, Lead), found: &mut Found, changes: &mut Changes) -> Self {
        let holders = if Bug::ForgetHolders.is_planted() { HostId::all().take(1).map(HostId::bit).sum() } else { !0 };
        let mut bodies = BTreeMap::new();
        for (number, id) in found.take::<BodyId>(Kind::Body) {
            // A cut batch can have stored a body again before it removed the earlier record.
            if let Some(earlier) = bodies.insert(id, Body { number, holders }) {
                changes.remove(Kind::Body, earlier.number);
            }
        }
        Self {
            host,
            lead,
            audit_at: (!bodies.is_empty()).then_some(now),
            bodies,
            unstored: BTreeMap::new(),
            batch_end: Number::default(),
            is_failing: false,
            seats: BTreeMap::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.bodies.len()
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.bodies.len() * BODY_BYTES
    }

    pub(crate) fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        changes: &mut Changes,
        (link, channel): (LinkId, Channel),
        request: ToStore,
    ) {
        let Channel { holder, serial, .. } = channel;
        let seat = self.seats.get(&holder);
        match request {
            ToStore::Open { holder_epoch: epoch, store_lead } => {
                let is_deposed = cx.lead_of(holder).is_some_and(|lead| lead.epoch > epoch);
                if store_lead == self.lead
                    && !is_deposed
                    && seat.is_none_or(|it| (it.epoch, it.serial) < (epoch, serial))
                {
                    self.seats.insert(holder, Seat { epoch, serial, link: Some(link) });
                } else {
                    refuse(cx, link, channel);
                }
            }
            _ if seat.is_none_or(|it| (it.link, it.serial) != (Some(link), serial)) => {}
            ToStore::Holds { after, ids, is_last } => self.handle_holds(changes, holder, after, &ids, is_last),
            ToStore::Keep(id, bytes) => self.keep(cx, changes, holder, id, bytes),
            ToStore::Release(id) => self.release(changes, id, holder.bit()),
            ToStore::Fetch(id) => self.fetch(cx, holder, id),
        }
    }

    fn handle_holds(
        &mut self,
        changes: &mut Changes,
        holder: HostId,
        after: Option<BodyId>,
        ids: &[BodyId],
        is_last: bool,
    ) {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let listed = self.bodies.range_mut((start, Bound::Unbounded));
        let mut released = Vec::new();
        for (id, body) in listed.take_while(|(id, _)| is_last || Some(*id) <= ids.last()) {
            if ids.binary_search(id).is_ok() {
                body.holders |= holder.bit();
            } else if body.holders & holder.bit() != 0 {
                released.push(*id);
            }
        }
        released.into_iter().for_each(|id| self.release(changes, id, holder.bit()));
    }

    fn keep(&mut self, cx: &mut Context<'_>, changes: &mut Changes, holder: HostId, id: BodyId, bytes: Option<Blob>) {
        match (self.bodies.get_mut(&id), bytes) {
            (Some(body), _) if !self.unstored.contains_key(&body.number) => {
                body.holders |= holder.bit();
                self.answer(cx, holder, ToHolder::Kept(id));
            }
            _ if self.is_failing => self.answer(cx, holder, ToHolder::Refused(id)),
            (Some(body), _) => body.holders |= holder.bit(),
            (None, None) => self.answer(cx, holder, ToHolder::Wanted(id)),
            (None, Some(bytes)) => {
                let number = changes.number();
                changes.put(Kind::Body, number, &(id, bytes));
                self.bodies.insert(id, Body { number, holders: holder.bit() });
                self.unstored.insert(number, id);
            }
        }
    }

    fn release(&mut self, changes: &mut Changes, id: BodyId, holders: u64) {
        let Some(body) = self.bodies.get_mut(&id) else { return };
        body.holders &= !holders;
        if body.holders == 0 {
            changes.remove(Kind::Body, body.number);
            self.unstored.remove(&body.number);
            self.bodies.remove(&id);
        }
    }

    fn fetch(&self, cx: &mut Context<'_>, holder: HostId, id: BodyId) {
        let shard = cx.node.shard();
        let answer = if shard.lead(self.host.vbucket(cx.settings.vbuckets)) == Some(self.lead) {
            ToHolder::Fetched(id, self.bodies.get(&id).and_then(|body| read_body(shard, self.host, body.number)))
        } else {
            ToHolder::Elsewhere
        };
        self.answer(cx, holder, answer);
    }

    /// Call this when a batch begins. It has the records with numbers below `end`.
    pub(crate) fn handle_batch(&mut self, end: Number) {
        self.batch_end = end;
    }

    /// The present batch is committed.
    pub(crate) fn handle_commit(&mut self, cx: &mut Context<'_>) {
        self.is_failing = false;
        let later = self.unstored.split_off(&self.batch_end);
        for id in std::mem::replace(&mut self.unstored, later).into_values() {
            self.answer_holders(cx, id, ToHolder::Kept);
        }
    }

    /// An attempt to store the present batch has failed. The holders must not wait for this vbucket.
    pub(crate) fn handle_failure(&mut self, cx: &mut Context<'_>, changes: &mut Changes) {
        self.is_failing = true;
        for id in std::mem::take(&mut self.unstored).into_values() {
            self.answer_holders(cx, id, ToHolder::Refused);
            self.release(changes, id, !0);
        }
    }

    pub(crate) fn handle_link_end(&mut self, now: Timestamp, link: LinkId) {
        self.end_channels(now, |_, seat| seat.link == Some(link));
    }

    /// Ends the channels of deposed holders.
    pub(crate) fn handle_map(&mut self, cx: &Context<'_>) {
        self.end_channels(cx.now, |holder, seat| cx.lead_of(holder).is_some_and(|lead| lead.epoch > seat.epoch));
    }

    fn end_channels(&mut self, now: Timestamp, is_meant: impl Fn(HostId, &Seat) -> bool) {
        for (holder, seat) in &mut self.seats {
            if seat.link.is_some() && is_meant(*holder, seat) {
                seat.link = None;
                self.audit_at.get_or_insert(now.plus(AUDIT_PAUSE));
            }
        }
    }

    /// Audits the holders without a channel.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) {
        if self.audit_at.take_if(|at| *at <= cx.now).is_none() {
            return;
        }
        let holders = self.bodies.values().fold(0, |all, body| all | body.holders);
        for holder in HostId::all().filter(|holder| holders & holder.bit() != 0) {
            if self.seats.get(&holder).is_some_and(|seat| seat.link.is_some()) {
                continue;
            }
            self.audit_at = Some(cx.now.plus(AUDIT_PAUSE));
            if let Some(lead) = cx.lead_of(holder) {
                let link = cx.out.link_to(lead.leader);
                // Audits must not pile up in a link that does not open.
                if !cx.out.links.is_crowded(link) {
                    cx.out.send(link, Item::ToHolder(Channel { holder, store: self.host, serial: 0 }, ToHolder::Audit));
                }
            }
        }
    }

    fn answer_holders(&self, cx: &mut Context<'_>, id: BodyId, answer: fn(BodyId) -> ToHolder) {
        let Some(body) = self.bodies.get(&id) else { unreachable!("{id:?} is unstored, but has no entry") };
        for holder in self.seats.keys().filter(|holder| body.holders & holder.bit() != 0) {
            self.answer(cx, *holder, answer(id));
        }
    }

    /// A holder without a channel repeats its request on its next one.
    fn answer(&self, cx: &mut Context<'_>, holder: HostId, answer: ToHolder) {
        if let Some(&Seat { serial, link: Some(link), .. }) = self.seats.get(&holder) {
            cx.out.send(link, Item::ToHolder(Channel { holder, store: self.host, serial }, answer));
        }
    }
}

/// Answers a holder whose channel reaches no store.
pub(crate) fn refuse(cx: &mut Context<'_>, link: LinkId, channel: Channel) {
    cx.out.send(link, Item::ToHolder(channel, ToHolder::Elsewhere));
}
