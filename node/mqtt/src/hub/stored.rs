//! Writes the sessions of a host's hub to records, and restores them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::queue::{Keeper, Queue};
use super::rights::TopicRules;
use super::{Hub, SessionKey};
use crate::bodies::Stub;
use crate::driver::{Context, Rights};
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
    pub(crate) fn restore(&mut self, cx: &Context<'_>, found: &mut Found) {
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
        for (key, rights) in self.take_owned::<Rights>(found, Kind::Rights, &keys) {
            self.sessions[key].set_topic_rules(&mut self.common, TopicRules::of(cx, &rights));
        }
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
        let whole = parsed(found, Kind::Message, |stored: Blob| Message::parse(stored.0));
        let mut stubs = parsed(found, Kind::Stubs, |stub: Stub| Some(Message::of_stub(stub))).peekable();
        let mut restore = |(kind, first, mut queued): (Kind, Number, Queued<Option<Message>>)| {
            let numbered = (first.0..).map(Number).zip(std::mem::take(&mut queued.messages));
            let needed = numbered.filter_map(|(number, it)| self.restore_message((number, it?), &queued, &keys, &sent));
            let count = needed.count();
            self.common.changes.adopt_messages(kind, first, count);
        };
        // The queues need the order of the numbers.
        for record in whole {
            std::iter::from_fn(|| stubs.next_if(|(_, first, _)| *first < record.1)).for_each(&mut restore);
            restore(record);
        }
        stubs.for_each(restore);
        // No record has the progress of a lookup, so each begins again.
        self.sessions.values_mut().for_each(|session| _ = session.drop_unsent_values(&mut self.common));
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
        (number, message): (Number, Message),
        queued: &Queued<Option<Message>>,
        keys: &BTreeMap<Number, SessionKey>,
        sent: &BTreeMap<SessionKey, Sent>,
    ) -> Option<()> {
        let message = Arc::new(message);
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
        pooled.map(|_| self.common.hold(&message))
    }
}

/// The records of messages of one kind, by rising numbers.
fn parsed<T: DeserializeOwned>(
    found: &mut Found,
    kind: Kind,
    parse: fn(T) -> Option<Message>,
) -> impl Iterator<Item = (Kind, Number, Queued<Option<Message>>)> + use<T> {
    found.take(kind).into_iter().map(move |(first, Queued { messages, lane, receivers })| {
        (kind, first, Queued { messages: messages.into_iter().map(parse).collect(), lane, receivers })
    })
}
