//! Writes the sessions of a host's hub to records, and restores them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::queue::{Keeper, Queue};
use super::{Hub, SessionKey};
use crate::message::{Blob, Message};
use crate::records::{Filter, Found, Kind, Lane, Number, Queued, Sent};
use crate::topic::is_read;

impl Hub {
    /// Adds the sessions that have changed to the next batch.
    pub(crate) fn store_sessions(&mut self) {
        let hub = &mut self.common;
        for (key, kind) in std::mem::take(&mut hub.touched) {
            let Some(session) = self.sessions.find(key) else { continue };
            if kind == Kind::Sent {
                let first =
                    |queue: &Queue| queue.entries().front().map_or(hub.changes.next, |it| hub.pool.of(it).number);
                let flights =
                    session.flights.iter().map(|(flight, it)| (*flight, it.as_ref().map(|it| hub.pool.of(it).number)));
                let sent = Sent {
                    values: first(&session.values),
                    live: first(&session.live),
                    delivery: session.delivery,
                    id: session.id,
                    flights: flights.collect(),
                };
                hub.changes.put(kind, session.number, &sent);
            } else if session.losses.is_empty() {
                hub.changes.remove(kind, session.number);
            } else {
                hub.changes.put(kind, session.number, &session.losses);
            }
        }
    }

    /// Fills the sessions that the host has opened for its clients. Removes the records that none of them needs.
    pub(crate) fn restore(&mut self, found: &mut Found) {
        let keys: BTreeMap<_, _> = self.sessions.values().map(|session| (session.number, session.key)).collect();
        for (number, filter) in found.take::<Filter>(Kind::Filter) {
            let Some(key) = keys.get(&filter.client) else {
                self.common.changes.remove(Kind::Filter, number);
                continue;
            };
            if is_read(&filter.text) {
                self.common.source.want(&filter.text);
            }
            self.sessions[*key].insert_filter(&mut self.common, number, filter);
        }
        self.common.source.restore();
        for (key, losses) in self.take_owned(found, Kind::Losses, &keys) {
            self.sessions[key].losses = losses;
        }
        let sent = self.take_owned::<Sent>(found, Kind::Sent, &keys);
        for (key, sent) in &sent {
            let session = &mut self.sessions[*key];
            session.delivery = sent.delivery;
            session.id = sent.id;
            session.flights = sent.flights.iter().map(|(flight, _)| (*flight, None)).collect();
        }
        for (first, queued) in found.take::<Queued>(Kind::Message) {
            let numbered = (first.0..).map(Number).zip(&queued.messages);
            let count = numbered.filter_map(|it| self.restore_message(it, &queued, &keys, &sent)).count();
            self.common.changes.adopt_messages(first, count);
        }
    }

    fn take_owned<T: DeserializeOwned>(
        &mut self,
        found: &mut Found,
        kind: Kind,
        keys: &BTreeMap<Number, SessionKey>,
    ) -> BTreeMap<SessionKey, T> {
        let mut owned = BTreeMap::new();
        for (number, record) in found.take(kind) {
            match keys.get(&number) {
                Some(key) => drop(owned.insert(*key, record)),
                None => self.common.changes.remove(kind, number),
            }
        }
        owned
    }

    /// `None` when no session needs the message.
    fn restore_message(
        &mut self,
        (number, stored): (Number, &Blob),
        queued: &Queued,
        keys: &BTreeMap<Number, SessionKey>,
        sent: &BTreeMap<SessionKey, Sent>,
    ) -> Option<()> {
        let message = Arc::new(Message::parse(stored.0.clone())?);
        let pool = &mut self.common.pool;
        let mut pooled = None;
        let nothing = Sent::default();
        for (key, header) in queued.receivers.iter().cloned().filter_map(|(client, it)| Some((*keys.get(&client)?, it)))
        {
            let session = &mut self.sessions[key];
            let sent = sent.get(&key).unwrap_or(&nothing);
            let entry = || {
                let key = *pooled.get_or_insert_with(|| pool.insert(message.clone(), number, Keeper::Record));
                pool.entry(key, header)
            };
            if number >= if queued.lane == Lane::Live { sent.live } else { sent.values } {
                let entry = entry();
                session.lane(queued.lane).push(pool, entry);
            } else if let Some((_, (_, slot))) =
                sent.flights.iter().zip(&mut session.flights).find(|((_, it), _)| *it == Some(number))
            {
                let entry = slot.insert(entry());
                session.flight_bytes += pool.cost(entry);
            }
        }
        pooled.map(drop)
    }
}
