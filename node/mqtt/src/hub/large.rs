//! The large messages of a host's hub. Its queues have stubs, whose [bodies](crate::bodies) a store keeps.

use broky_proto::id::Offset;
use broky_proto::wire::Fields;

use super::queue::Entry;
use super::send::WINDOW_BYTES;
use super::session::MqttSession;
use super::{Common, Hub, SessionKey, copy};
use crate::bodies::{BodyId, COPIED_BYTES_MAX, Holder, Lookup, SINGLE_BYTES_MAX};
use crate::codec::QoS;
use crate::driver::{Context, MESSAGE_BYTES_MAX};
use crate::message::Message;

/// A session looks this far ahead for bodies to fetch.
const AHEAD_MAX: usize = 64;

impl Hub {
    /// Asks the stores to keep the large messages of a new frame. The frame waits for all of them together.
    pub(super) fn offer_large(&mut self, cx: &mut Context<'_>, messages: &[(&[u8], Fields)]) {
        let is_large =
            |(stored, _): &&(&[u8], Fields)| (COPIED_BYTES_MAX + 1..=MESSAGE_BYTES_MAX).contains(&stored.len());
        let mut large = messages.iter().filter(is_large).peekable();
        if self.common.holder.is_none() || large.peek().is_none() {
            return;
        }
        for (stored, fields) in large {
            let is_unread = self.positions().of(fields.vbucket) <= Offset(fields.offset);
            let Some(id) = BodyId::of(fields).filter(|_| is_unread && self.needs_store(stored, fields)) else {
                continue;
            };
            let known = cx.out.cache.find(id);
            let is_first = known.is_none();
            let message = known.or_else(|| copy(cx, stored, fields).map(|it| cx.out.cache.share(cx.now, it)));
            if let Some((holder, message)) = self.common.holder.as_mut().zip(message) {
                holder.offer(cx, message, is_first);
            }
        }
    }

    /// Several receivers at one host mean that most hosts have some.
    fn needs_store(&mut self, stored: &[u8], fields: &Fields) -> bool {
        self.common.tree.find(fields.key.of(stored), &mut self.matched);
        self.matched.retain(|(key, _)| self.sessions[*key].may_read(fields.key.of(stored)));
        let has_qos = Message::qos_of(stored) > QoS::AtMostOnce;
        let mut receivers = 0;
        for filters in self.matched.chunk_by(|one, other| one.0 == other.0) {
            let is_recorded = has_qos && filters.iter().any(|(_, options)| options.qos > QoS::AtMostOnce);
            receivers += usize::from(is_recorded || filters.iter().any(|(key, _)| self.sessions[*key].is_connected));
            if receivers > 1 || is_recorded && stored.len() > SINGLE_BYTES_MAX {
                return true;
            }
        }
        false
    }

    /// Ends a finished frame, and wakes the sessions whose bodies may have come.
    pub(super) fn begin_serving_large(&mut self) {
        let hub = &mut self.common;
        let Some(holder) = &mut hub.holder else { return };
        if self.unfinished.is_none() && !holder.is_waiting() {
            hub.changes.released.extend(holder.end_frame());
        }
        if holder.take_news() {
            // The last woken session is served first, and takes the room for fetches. So the order rotates.
            let mut waiting: Vec<SessionKey> = std::mem::take(&mut hub.fetching).into_iter().collect();
            self.wakes = self.wakes.wrapping_add(1);
            let first = self.wakes.checked_rem(waiting.len()).unwrap_or(0);
            waiting.rotate_left(first);
            waiting.into_iter().for_each(|key| self.sessions[key].wake(hub));
        }
    }
}

impl Common {
    pub(super) fn waits_for_store(&self) -> bool {
        self.holder.as_ref().is_some_and(Holder::is_waiting)
    }

    /// The whole message of an entry.
    pub(super) fn look_up(&self, cx: &Context<'_>, entry: &Entry) -> Lookup {
        let message = &self.pool.of(entry).message;
        match self.holder.as_ref().zip(message.reference()) {
            Some((holder, reference)) => holder.look_up(cx, reference),
            None => Lookup::Here(message.clone()),
        }
    }
}

impl MqttSession {
    /// Fetches the bodies of the next window. `received` is the last delivery that the connection has had.
    pub(super) fn fetch_bodies(&self, cx: &mut Context<'_>, hub: &mut Common, received: u64) {
        let Some(holder) = &mut hub.holder else { unreachable!("a stub is at the hub of a worker") };
        hub.fetching.insert(self.key);
        let unsent = self.flights.iter().filter(|(flight, _)| flight.delivery > received);
        let entries = unsent.filter_map(|(_, entry)| entry.as_ref()).chain(self.live.entries());
        let mut bytes = 0;
        for (at, entry) in entries.take(AHEAD_MAX).enumerate() {
            let message = &hub.pool.of(entry).message;
            // Each wake-up would otherwise fetch the later bodies again that the cache has dropped.
            if at == 0 && message.reference().is_some_and(|it| holder.is_fetching(it)) {
                return;
            }
            let is_limited = message.reference().is_some_and(|it| !holder.fetch(cx, it, message.cost()));
            bytes += message.cost();
            if is_limited || bytes >= WINDOW_BYTES {
                break;
            }
        }
    }
}
