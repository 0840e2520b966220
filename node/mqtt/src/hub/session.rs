//! One session: its queues, and the messages that it loses.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use broky_proto::limits::COUNTED_GAP_MAX;
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Gap, SettleKind};

use super::filters::Filters;
use super::lookup::Lookup;
use super::queue::{Entry, Keeper, Queue};
use super::rights::TopicRules;
use super::send::Attachment;
use super::shared::Members;
use super::values::Progress;
use super::{Common, SessionKey};
use crate::codec::{Header, PacketId};
use crate::driver::Context;
use crate::link::{Down, Signal};
use crate::message::Message;
use crate::records::{ClientName, Flight, Kind, Lane, Number};
use crate::report::{Loss, Note, SessionReport};
use crate::table::{Key, stable_hash};

/// A report has at most this many filters, each cut to this length.
const SHOWN_FILTERS_MAX: usize = 100;
const SHOWN_BYTES_MAX: usize = 256;

pub(super) struct MqttSession {
    pub(super) key: SessionKey,
    pub(super) number: Number,
    pub(super) name: Arc<ClientName>,
    /// The hash of `name`, as in the messages of this client.
    pub(super) publisher: u64,
    pub(super) is_connected: bool,
    /// `None` also while the front of a connected session looks for the host.
    pub(super) attachment: Option<Attachment>,
    pub(super) filters: Filters,
    /// A hash of the rights with which this hub has checked the session.
    pub(super) rights_hash: u64,
    pub(super) topic_rules: Option<Box<TopicRules>>,
    /// When the figures under `$SYS/` are due again.
    pub(super) figures_at: Option<Timestamp>,
    pub(super) lookup: Option<Lookup>,
    pub(super) looked_up: Option<Box<Progress>>,
    pub(super) members: Members,
    pub(super) values: Queue,
    pub(super) live: Queue,
    /// By rising delivery. A flight has no entry once its message is received or lost.
    pub(super) flights: VecDeque<(Flight, Option<Entry>)>,
    pub(super) flight_bytes: usize,
    /// The number and the packet id of the latest delivery.
    pub(super) delivery: u64,
    pub(super) id: PacketId,
    /// The losses of which the client has had no notice.
    pub(super) losses: BTreeMap<Loss, u64>,
    pub(super) is_ready: bool,
    pub(super) timer: Option<Timestamp>,
}

impl MqttSession {
    pub(super) fn new(key: SessionKey, number: Number, name: Arc<ClientName>) -> Self {
        Self {
            key,
            number,
            publisher: stable_hash(&*name),
            name,
            is_connected: true,
            attachment: None,
            filters: Filters::default(),
            rights_hash: 0,
            topic_rules: None,
            figures_at: None,
            lookup: None,
            looked_up: None,
            members: Members::default(),
            values: Queue::default(),
            live: Queue::default(),
            flights: VecDeque::new(),
            flight_bytes: 0,
            delivery: 0,
            id: PacketId(0),
            losses: BTreeMap::new(),
            is_ready: false,
            timer: None,
        }
    }

    /// Gives the session a step in the hub's next turn.
    pub(super) fn wake(&mut self, hub: &mut Common) {
        if self.attachment.is_some() && !std::mem::replace(&mut self.is_ready, true) {
            hub.ready.push(self.key);
        }
    }

    pub(super) fn signal(&self, hub: &mut Common, signal: Signal) {
        hub.out.extend(self.attachment.as_ref().map(|it| (it.address, Down::Signal(signal))));
    }

    pub(super) fn lane(&mut self, lane: Lane) -> &mut Queue {
        match lane {
            Lane::Values => &mut self.values,
            Lane::Live => &mut self.live,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.values.bytes + self.live.bytes + self.flight_bytes
    }

    pub(super) fn enqueue(&mut self, cx: &mut Context<'_>, hub: &mut Common, message: Key<'m'>, header: Header) {
        let entry = hub.pool.entry(message, header);
        let (bytes_max, loss) = match cx.settings.queue_bytes_max <= cx.out.fair_queue_bytes {
            true => (cx.settings.queue_bytes_max, Loss::QueueFull),
            false => (cx.out.fair_queue_bytes, Loss::MemoryFull),
        };
        self.shorten_queue(cx, hub, bytes_max.saturating_sub(hub.pool.cost(&entry)), loss);
        self.live.push(&hub.pool, entry);
        self.wake(hub);
    }

    /// Sends or drops the oldest live messages beyond a size.
    pub(super) fn shorten_queue(&mut self, cx: &mut Context<'_>, hub: &mut Common, bytes_max: usize, loss: Loss) {
        if self.live.bytes <= bytes_max {
            return;
        }
        self.send(cx, hub);
        self.drop_expired(cx, hub);
        while self.live.bytes > bytes_max
            && let Some(oldest) = self.live.pop(&hub.pool)
        {
            self.drop_entry(cx, hub, oldest, loss);
        }
        self.live.trim();
        self.wake(hub);
    }

    pub(super) fn drop_expired(&mut self, cx: &Context<'_>, hub: &mut Common) {
        for entry in self.live.extract_expired(&hub.pool, || cx.node.cluster_ns()) {
            self.release(hub, entry, SettleKind::Ack);
            self.wake(hub);
        }
    }

    /// Queues a retained value or a notice.
    pub(super) fn enqueue_value(&mut self, hub: &mut Common, message: Arc<Message>, header: Header) {
        let key = hub.keep(message, Lane::Values, [(self.number, &header)].into_iter());
        let entry = hub.pool.entry(key, header);
        self.values.push(&hub.pool, entry);
    }

    /// Returns the unsent values, or drops the oldest message that waits, or else the copies of those in flight.
    /// Notices stay, because they have the counts. So do the few values that no lookup would fetch again.
    pub(super) fn shed(&mut self, cx: &mut Context<'_>, hub: &mut Common) {
        if self.return_values(cx, hub) {
            return;
        }
        let is_spare = |hub: &Common, entry: &Entry| !hub.pool.of(entry).message.is_notice();
        if let Some(oldest) = self.live.pop(&hub.pool) {
            self.drop_entry(cx, hub, oldest, Loss::MemoryFull);
        } else {
            for (flight, entry) in &mut self.flights {
                flight.is_shed |=
                    entry.as_ref().is_some_and(|it| is_spare(hub, it) && hub.pool.of(it).keeper == Keeper::Record);
            }
            self.extract_flights(hub, is_spare).into_iter().for_each(|it| self.release(hub, it, SettleKind::Postpone));
        }
        self.live.trim();
        self.wake(hub);
    }

    /// Takes some entries out of the queues and the flights.
    pub(super) fn extract(&mut self, hub: &Common, is_meant: impl Fn(&Common, &Entry) -> bool) -> Vec<Entry> {
        let mut taken = self.extract_flights(hub, &is_meant);
        for queue in [&mut self.values, &mut self.live] {
            taken.extend(queue.extract(&hub.pool, |entry| is_meant(hub, entry)));
        }
        taken
    }

    fn extract_flights(&mut self, hub: &Common, is_meant: impl Fn(&Common, &Entry) -> bool) -> Vec<Entry> {
        let in_flight = self.flights.iter_mut().filter_map(|(_, entry)| entry.take_if(|entry| is_meant(hub, entry)));
        in_flight.inspect(|entry| self.flight_bytes -= hub.pool.cost(entry)).collect()
    }

    /// Ends an entry that the client does not get. A group takes its message back.
    pub(super) fn drop_entry(&mut self, cx: &mut Context<'_>, hub: &mut Common, entry: Entry, loss: Loss) {
        if matches!(hub.pool.of(&entry).keeper, Keeper::Group(_)) && loss != Loss::TooLarge {
            return self.release(hub, entry, SettleKind::Postpone);
        }
        self.lose(cx, hub, loss, 1);
        self.release(hub, entry, SettleKind::Ack);
    }

    pub(super) fn release(&mut self, hub: &mut Common, entry: Entry, kind: SettleKind) {
        let pooled = hub.pool.of(&entry);
        match pooled.keeper {
            Keeper::Group(call) => self.members.settle(call, pooled.message.place, kind),
            Keeper::Record if entry.header.is_acknowledged() => hub.touch(self.key, Kind::Sent),
            Keeper::Record | Keeper::None => {}
        }
        hub.pool.release(entry, &mut hub.changes);
    }

    pub(super) fn lose_range(&mut self, cx: &mut Context<'_>, hub: &mut Common, gap: &Gap) {
        match gap.to.saturating_sub(gap.from) {
            count @ 1..COUNTED_GAP_MAX => self.lose(cx, hub, Loss::Evicted, count),
            _ => self.lose(cx, hub, Loss::CopiesLost, 1),
        }
    }

    pub(super) fn lose(&mut self, cx: &mut Context<'_>, hub: &mut Common, loss: Loss, count: u64) {
        let own = self.losses.entry(loss).or_insert_with(|| {
            cx.note(Note::Lost(self.name.id.to_string(), loss));
            0
        });
        for total in cx.out.stats.lost_messages.get_mut(loss as usize).into_iter().chain([own]) {
            *total = total.saturating_add(count);
        }
        hub.touch(self.key, Kind::Losses);
        self.wake(hub);
    }

    pub(super) fn report(&self, is_persistent: bool, lists_filters: bool) -> SessionReport {
        let shown = self.filters.texts().take(if lists_filters { SHOWN_FILTERS_MAX } else { 0 });
        SessionReport {
            client_id: self.name.id.to_string(),
            user: self.name.user.to_string(),
            is_connected: self.is_connected,
            is_persistent,
            filters: self.filters.all.len(),
            queued_messages: self.values.entries().len() + self.live.entries().len(),
            in_flight_messages: self.flights.len(),
            bytes: self.bytes(),
            unreported_losses: self.losses.values().fold(0, |sum, count| sum.saturating_add(*count)),
            offline_seconds: None,
            expires_in_seconds: None,
            filter_texts: shown.map(|text| text.split_at(text.floor_char_boundary(SHOWN_BYTES_MAX)).0.into()).collect(),
        }
    }
}

impl Common {
    /// Pools a message for these clients. A host also makes its record, unless all get it with QoS 0.
    pub(super) fn keep<'a>(
        &mut self,
        message: Arc<Message>,
        lane: Lane,
        receivers: impl Iterator<Item = (Number, &'a Header)>,
    ) -> Key<'m'> {
        let number = self.changes.number();
        self.hold(&message);
        let receivers =
            receivers.filter(|(_, header)| header.is_acknowledged()).map(|(client, header)| (client, header.clone()));
        let receivers: Vec<_> = if self.changes.host.is_some() { receivers.collect() } else { Vec::new() };
        if receivers.is_empty() || Bug::ForgetQueues.is_planted() {
            // Such a message waits for the batch too.
            self.changes.bytes += self.changes.host.map_or(0, |_| message.cost());
            return self.pool.insert(message, number, Keeper::None);
        }
        // The body of a stub waits for the batch if a session sends it.
        self.changes.bytes += message.reference().map_or(0, |_| message.cost());
        self.changes.put_message(number, message.recorded(), lane, receivers);
        self.pool.insert(message, number, Keeper::Record)
    }

    /// Call this for each message that enters the pool of a host.
    pub(super) fn hold(&mut self, message: &Message) {
        if let Some((holder, reference)) = self.holder.as_mut().zip(message.reference()) {
            holder.hold(reference);
        }
    }
}
