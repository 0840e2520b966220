//! The references of one host, and its channels to the stores.
//!
//! All hosts choose the same store for a message, so the cluster has one body. A host that cannot reach this store takes the next
//! one, so a failure costs a few more bodies, but stalls no reader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::{Epoch, Member};
use broky_proto::time::Timestamp;
use broky_records::Lead;

use super::{BodyId, Channel, Reference, ToHolder, ToStore};
use crate::driver::Context;
use crate::link::{Item, LinkId};
use crate::message::{Blob, Message};
use crate::records::HostId;

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// When a link ends with an open offer, new bodies go to the stores of other nodes for this long.
const AVOID_TIME: Duration = Duration::from_secs(5);
/// No further fetch begins while this many bytes are on their way, or wait for the host's next batch.
const FETCH_BYTES_MAX: usize = 512 << 10;
const LISTED_MAX: usize = 4_096;

pub(crate) struct Holder {
    host: HostId,
    epoch: Epoch,
    /// A reference counts until its removal is committed.
    held: BTreeMap<Reference, Held>,
    /// The large messages of the frame that the hub reads. Each counts once in `held`.
    offered: BTreeMap<BodyId, Offer>,
    /// The number of offers that no store has confirmed.
    unkept: usize,
    /// Each with the cost of its message.
    fetching: BTreeMap<Reference, usize>,
    fetching_bytes: usize,
    /// The fetched bytes since the host has begun its latest batch.
    fetched_bytes: usize,
    /// The bodies for the hub's next turn. The cache may have dropped them by then.
    arrived: BTreeMap<BodyId, Arc<Message>>,
    /// Since [`Holder::take_news`]: whether a fetch has ended or a channel has changed, and whether the limit has prevented a fetch.
    has_news: bool,
    was_limited: bool,
    channels: BTreeMap<HostId, Way>,
    /// The stores that need a new channel, from `retry_at` on.
    wanted: BTreeSet<HostId>,
    retry_at: Timestamp,
    avoided: BTreeMap<Member, Timestamp>,
}

#[derive(Default)]
struct Held {
    count: usize,
    is_lost: bool,
}

struct Offer {
    message: Arc<Message>,
    store: HostId,
    is_kept: bool,
    /// Whether the request includes the body.
    has_body: bool,
}

#[derive(Clone, Copy)]
struct Way {
    link: LinkId,
    lead: Lead,
    serial: u64,
}

/// Where a body is.
pub(crate) enum Lookup {
    Here(Arc<Message>),
    /// The holder must fetch it.
    AtStore,
    Lost,
}

impl Holder {
    pub(crate) fn new(host: HostId, epoch: Epoch) -> Self {
        Self {
            host,
            epoch,
            held: BTreeMap::new(),
            offered: BTreeMap::new(),
            unkept: 0,
            fetching: BTreeMap::new(),
            fetching_bytes: 0,
            fetched_bytes: 0,
            arrived: BTreeMap::new(),
            has_news: false,
            was_limited: false,
            channels: BTreeMap::new(),
            wanted: BTreeSet::new(),
            retry_at: Timestamp::default(),
            avoided: BTreeMap::new(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.held.len()
    }

    /// Asks a store to keep a message of the present frame. `is_first` says that no other host of the worker has had it.
    pub(crate) fn offer(&mut self, cx: &mut Context<'_>, message: Arc<Message>, is_first: bool) {
        let id = message.id();
        if !self.offered.contains_key(&id) {
            let store = self.usable_store(cx, HostId::of_body(id));
            self.offered.insert(id, Offer { message, store, is_kept: false, has_body: is_first });
            self.unkept += 1;
            self.hold(Reference { store, id });
            self.send_offer(cx, id);
        }
    }

    /// Whether the present frame must wait for a store.
    pub(crate) fn is_waiting(&self) -> bool {
        self.unkept > 0
    }

    /// A message of the present frame and its stub, if a store has its body.
    pub(crate) fn take_kept(&mut self, id: BodyId) -> Option<(Arc<Message>, Arc<Message>)> {
        let offer = self.offered.get(&id).filter(|offer| offer.is_kept)?;
        self.arrived.insert(id, offer.message.clone());
        Some((offer.message.clone(), Arc::new(Message::of_stub(offer.message.stub(offer.store)))))
    }

    /// Ends the present frame, and returns its references for [`Holder::release`].
    pub(crate) fn end_frame(&mut self) -> impl Iterator<Item = Reference> {
        assert_eq!(self.unkept, 0, "a frame ends while a store has its message");
        std::mem::take(&mut self.offered).into_iter().map(|(id, offer)| Reference { store: offer.store, id })
    }

    pub(crate) fn hold(&mut self, reference: Reference) {
        self.held.entry(reference).or_default().count += 1;
    }

    /// Call this when no committed record has the reference any more.
    pub(crate) fn release(&mut self, cx: &mut Context<'_>, reference: Reference) {
        let Some(held) = self.held.get_mut(&reference) else { unreachable!("{reference:?} is not held") };
        held.count -= 1;
        if held.count == 0 {
            self.held.remove(&reference);
            self.end_fetch(reference);
            self.send(cx, reference.store, ToStore::Release(reference.id));
        }
    }

    pub(crate) fn look_up(&self, cx: &Context<'_>, reference: Reference) -> Lookup {
        match self.arrived.get(&reference.id).cloned().or_else(|| cx.out.cache.find(reference.id)) {
            Some(message) => Lookup::Here(message),
            None if self.held.get(&reference).is_some_and(|held| held.is_lost) => Lookup::Lost,
            None => Lookup::AtStore,
        }
    }

    /// Requests a body, unless it is here or on its way. Returns false when the request must wait.
    pub(crate) fn fetch(&mut self, cx: &mut Context<'_>, reference: Reference, bytes: usize) -> bool {
        if self.fetching.contains_key(&reference) || !matches!(self.look_up(cx, reference), Lookup::AtStore) {
            return true;
        }
        // A store without a channel must not take the room of the others.
        if !self.channels.contains_key(&reference.store) {
            self.wanted.insert(reference.store);
            return false;
        }
        if !self.may_fetch() {
            self.was_limited = true;
            return false;
        }
        self.fetching.insert(reference, bytes);
        self.fetching_bytes += bytes;
        self.send(cx, reference.store, ToStore::Fetch(reference.id));
        true
    }

    pub(crate) fn is_fetching(&self, reference: Reference) -> bool {
        self.fetching.contains_key(&reference)
    }

    fn may_fetch(&self) -> bool {
        self.fetching_bytes + self.fetched_bytes < FETCH_BYTES_MAX
    }

    /// Returns the cost of the message, if it was being fetched.
    fn end_fetch(&mut self, reference: Reference) -> Option<usize> {
        self.fetching.remove(&reference).inspect(|bytes| self.fetching_bytes -= bytes)
    }

    /// Whether the sessions that wait for a body should try again.
    pub(crate) fn has_news(&self) -> bool {
        self.has_news || self.was_limited && self.may_fetch()
    }

    /// Like [`Holder::has_news`]. The sessions repeat the fetches that they still need.
    pub(crate) fn take_news(&mut self) -> bool {
        let has_news = self.has_news();
        self.has_news = false;
        self.was_limited &= !has_news;
        has_news
    }

    /// Call this after the sessions have sent their messages.
    pub(crate) fn end_turn(&mut self) {
        self.arrived.clear();
    }

    /// Call this when the host begins a batch.
    pub(crate) fn handle_batch(&mut self) {
        self.fetched_bytes = 0;
    }

    pub(crate) fn handle_answer(&mut self, cx: &mut Context<'_>, link: LinkId, channel: Channel, answer: ToHolder) {
        let store = channel.store;
        let is_present = self.channels.get(&store).is_some_and(|way| (way.link, way.serial) == (link, channel.serial));
        match answer {
            ToHolder::Audit => {
                self.channels.remove(&store);
                self.wanted.insert(store);
                self.end_fetches(store);
            }
            _ if !is_present => {}
            ToHolder::Elsewhere => {
                self.wanted.insert(store);
                self.end_channel(cx, store);
            }
            ToHolder::Kept(id) => {
                if let Some(offer) = self.open_offer(store, id) {
                    offer.is_kept = true;
                    self.unkept -= 1;
                    self.held.entry(Reference { store, id }).and_modify(|held| held.is_lost = false);
                }
            }
            ToHolder::Wanted(id) => {
                if let Some(offer) = self.open_offer(store, id) {
                    offer.has_body = true;
                    self.send_offer(cx, id);
                }
            }
            // The store has no channel for a while, so a cluster without any working store is not flooded.
            ToHolder::Refused(id) => {
                if self.open_offer(store, id).is_some() {
                    self.wanted.insert(store);
                    self.end_channel(cx, store);
                }
            }
            ToHolder::Fetched(id, bytes) => self.handle_fetched(cx, Reference { store, id }, bytes),
        }
    }

    fn handle_fetched(&mut self, cx: &mut Context<'_>, reference: Reference, bytes: Option<Blob>) {
        let Some(cost) = self.end_fetch(reference) else { return };
        self.has_news = true;
        match bytes.and_then(|bytes| Message::parse(bytes.0)).filter(|message| message.id() == reference.id) {
            Some(message) => {
                self.fetched_bytes += cost;
                self.arrived.insert(reference.id, cx.out.cache.share(cx.now, message));
            }
            None => _ = self.held.entry(reference).and_modify(|held| held.is_lost = true),
        }
    }

    pub(crate) fn handle_link_end(&mut self, cx: &mut Context<'_>, link: LinkId) {
        let ended: Vec<_> = self.channels.extract_if(.., |_, way| way.link == link).collect();
        for (store, way) in ended {
            let member = way.lead.leader.member;
            if member != cx.settings.me.member && !self.open_offers(store).is_empty() {
                self.avoided.insert(member, cx.now.plus(AVOID_TIME));
            }
            self.end_channel(cx, store);
        }
    }

    /// Ends the channels to deposed stores.
    pub(crate) fn handle_map(&mut self, cx: &mut Context<'_>) {
        let ended: Vec<_> = self.channels.extract_if(.., |store, way| cx.lead_of(*store) != Some(way.lead)).collect();
        for (store, _) in ended {
            // The same store may run on, and must learn of the releases that the channel has lost.
            self.wanted.extend(cx.lead_of(store).is_none().then_some(store));
            self.end_channel(cx, store);
        }
    }

    /// Moves the open offers of a store to the next one.
    fn end_channel(&mut self, cx: &mut Context<'_>, store: HostId) {
        self.channels.remove(&store);
        self.retry_at = cx.now.plus(RETRY_PAUSE);
        self.end_fetches(store);
        for id in self.open_offers(store) {
            let next = self.usable_store(cx, store.next());
            self.hold(Reference { store: next, id });
            self.release(cx, Reference { store, id });
            self.offered.entry(id).and_modify(|offer| offer.store = next);
            self.send_offer(cx, id);
        }
    }

    fn end_fetches(&mut self, store: HostId) {
        for (_, bytes) in self.fetching.extract_if(.., |reference, _| reference.store == store) {
            self.fetching_bytes -= bytes;
            self.has_news = true;
        }
    }

    /// Opens the channels that have waited.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) {
        if self.wanted.is_empty() || cx.now < self.retry_at {
            return;
        }
        self.avoided.retain(|_, until| cx.now < *until);
        for store in std::mem::take(&mut self.wanted) {
            match cx.lead_of(store) {
                _ if self.channels.contains_key(&store) => {}
                Some(lead) => self.open(cx, store, lead),
                None => {
                    self.wanted.insert(store);
                    self.end_channel(cx, store);
                }
            }
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        if self.has_news() { Some(Timestamp(0)) } else { (!self.wanted.is_empty()).then_some(self.retry_at) }
    }

    /// Sends the whole list of references, and then the open offers.
    fn open(&mut self, cx: &mut Context<'_>, store: HostId, lead: Lead) {
        self.channels.insert(store, Way { link: cx.out.link_to(lead.leader), lead, serial: cx.serial() });
        self.send(cx, store, ToStore::Open { holder_epoch: self.epoch, store_lead: lead });
        let own = self.held.range(Reference { store, id: BodyId::MIN }..).take_while(|(it, _)| it.store == store);
        let mut rest: Vec<_> = own.map(|(reference, _)| reference.id).collect();
        let mut after = None;
        while rest.len() > LISTED_MAX {
            let ids: Vec<_> = rest.drain(..LISTED_MAX).collect();
            let last = ids.last().copied();
            self.send(cx, store, ToStore::Holds { after, ids, is_last: false });
            after = last;
        }
        self.send(cx, store, ToStore::Holds { after, ids: rest, is_last: true });
        self.open_offers(store).into_iter().for_each(|id| self.send_offer(cx, id));
        self.has_news = true;
    }

    /// The first store from `first` on that this host can probably reach. Its own store always counts as such.
    fn usable_store(&self, cx: &Context<'_>, first: HostId) -> HostId {
        let is_usable = |lead: Lead| self.avoided.get(&lead.leader.member).is_none_or(|until| *until <= cx.now);
        let mut store = first;
        while store != self.host && !cx.lead_of(store).is_some_and(is_usable) {
            store = store.next();
        }
        store
    }

    fn open_offers(&self, store: HostId) -> Vec<BodyId> {
        self.offered.iter().filter(|(_, offer)| offer.store == store && !offer.is_kept).map(|(id, _)| *id).collect()
    }

    fn open_offer(&mut self, store: HostId, id: BodyId) -> Option<&mut Offer> {
        self.offered.get_mut(&id).filter(|offer| offer.store == store && !offer.is_kept)
    }

    fn send_offer(&mut self, cx: &mut Context<'_>, id: BodyId) {
        let Some(offer) = self.offered.get(&id) else { unreachable!("{id:?} is not offered") };
        let request = ToStore::Keep(id, offer.has_body.then(|| Blob(offer.message.stored.clone())));
        self.send(cx, offer.store, request);
    }

    /// Without a channel, the start of the next one has the same effect.
    fn send(&mut self, cx: &mut Context<'_>, store: HostId, request: ToStore) {
        match self.channels.get(&store) {
            Some(&Way { link, serial, .. }) => {
                cx.out.send(link, Item::ToStore(Channel { holder: self.host, store, serial }, request));
            }
            None => _ = self.wanted.insert(store),
        }
    }
}
