//! Judges the messages that the model clients get.
//!
//! A message is *owed* to each session that has an acknowledged filter for it when it is first sent. It becomes *due* with
//! its PUBACK or PUBREC; a will becomes due when its connection breaks. At rest, each owed and due message has arrived, or
//! a later notice accounts for it. An UNSUBSCRIBE or the end of the session cancels the debt. So the checker also judges
//! each arrival at once: it must not pass an earlier owed message of its publisher, topic and QoS.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::time::Duration;

use broky_mqtt::{HostId, Loss};
use broky_proto::id::{Token, VBucketCount, VBucketId};
use broky_proto::time::Timestamp;

use super::coverage::{Count, MqttCoverage};
use super::packet::Publish;
use super::topics::{Filter, GAPS, GUARDED, Topic};
use super::{Broken, SocketId, require};

/// The life of a message or a session that expires, and the true times after which it may have ended and must have ended.
pub(super) const BRIEF_S: u32 = 1;
pub(super) const BRIEF_MIN: Duration = Duration::from_millis(700);
pub(super) const BRIEF_MAX: Duration = Duration::from_millis(1_500);

/// The text of a message's payload. Later messages have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct MessageId(usize);

/// Messages with equal values keep their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Flow {
    /// The first connection of the publisher's session. For QoS 0 and wills: the present one.
    pub(super) origin: SocketId,
    pub(super) topic: Topic,
    pub(super) qos: u8,
}

#[derive(Debug)]
pub(super) struct Message {
    pub(super) flow: Flow,
    pub(super) padding_bytes: usize,
    pub(super) is_due: bool,
    /// Whether the log may have it twice.
    pub(super) may_repeat: bool,
    /// Whether it expires. Then it is owed to no session.
    pub(super) is_brief: bool,
    pub(super) acked_at: Option<Timestamp>,
    /// For a will: its earliest arrival, and the host whose lost copies excuse its absence.
    pub(super) not_before: Option<Timestamp>,
    pub(super) host: Option<HostId>,
    /// Whether only a fault can cause this will.
    pub(super) is_withheld: bool,
    /// Whether its vbucket has lost all copies since it was sent.
    is_lost: bool,
}

#[derive(Default)]
pub(super) struct Checker {
    pub(super) root: &'static str,
    pub(super) coverage: MqttCoverage,
    pub(super) has_faults: bool,
    messages: Vec<Message>,
    /// By the number of the client.
    sessions: BTreeMap<usize, Session>,
    /// The clients to which [`GUARDED`] is never owed.
    pub(super) limited: BTreeSet<usize>,
    /// The messages that are owed to the shared subscription. `None` while its group may not exist.
    jobs: Option<BTreeSet<MessageId>>,
    /// The time of the latest loss of all copies of a vbucket.
    lost_at: Timestamp,
}

#[derive(Default)]
struct Session {
    filters: BTreeMap<Filter, State>,
    /// Each message has the filters for which it is owed.
    owed: BTreeMap<(Flow, MessageId), Vec<Filter>>,
    /// For each retained topic: the session must get this message or a later one.
    owed_values: BTreeMap<Topic, MessageId>,
    /// The connection and the packet id of each message's latest arrival.
    seen: BTreeMap<MessageId, (SocketId, u16)>,
    /// For each flow and QoS of delivery: the newest message.
    newest: BTreeMap<(Flow, u8), MessageId>,
    /// Each notice has the first message that was sent after it, and its count. Lost copies have no count.
    notices: Vec<(MessageId, Option<u64>)>,
    /// Whether a node has logged a loss. The notice can follow later messages.
    has_losses: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    ChangingSince(Timestamp),
    On,
    /// This message and all later ones were sent after the UNSUBACK.
    OffSince(MessageId),
}

impl Checker {
    pub(super) fn new(root: &'static str) -> Self {
        Self { root, ..Self::default() }
    }

    /// Notes a message before it is first sent.
    pub(super) fn add(&mut self, flow: Flow) -> MessageId {
        let id = MessageId(self.messages.len());
        self.messages.push(Message {
            flow,
            padding_bytes: 0,
            is_due: false,
            may_repeat: false,
            is_brief: false,
            acked_at: None,
            not_before: None,
            host: None,
            is_withheld: false,
            is_lost: false,
        });
        if matches!(flow.topic, Topic::Job(_)) {
            self.jobs.iter_mut().for_each(|jobs| _ = jobs.insert(id));
            return id;
        }
        let is_allowed = |client: &usize| flow.topic != GUARDED || !self.limited.contains(client);
        for (_, session) in self.sessions.iter_mut().filter(|(client, _)| flow.qos > 0 && is_allowed(client)) {
            let active = session.filters.iter().filter(|(it, state)| **state == State::On && it.matches(flow.topic));
            let filters: Vec<_> = active.map(|(filter, _)| *filter).collect();
            session.owed.extend((!filters.is_empty()).then_some(((flow, id), filters)));
        }
        id
    }

    /// Lets a message expire. Call this before it is first sent.
    pub(super) fn shorten(&mut self, id: MessageId) {
        self[id].is_brief = true;
        let flow = self[id].flow;
        self.sessions.values_mut().for_each(|session| _ = session.owed.remove(&(flow, id)));
    }

    /// Counts the messages that have expired while a session was offline.
    pub(super) fn note_resumed(&mut self, client: usize, now: Timestamp, offline_since: Timestamp) {
        let Some(session) = self.sessions.get(&client) else { return };
        let is_wanted = |topic| session.filters.iter().any(|(it, state)| *state == State::On && it.matches(topic));
        let has_expired = |it: &Message| it.acked_at.is_some_and(|at| offline_since < at && now.since(at) > BRIEF_MAX);
        let has_any = self.messages.iter().any(|it| it.is_brief && has_expired(it) && is_wanted(it.flow.topic));
        self.coverage.count_if(Count::ExpiredMessages, has_any);
    }

    /// Checks that a connection gets no message that had expired before it began. A message in flight is exempt (3.3.2-5).
    pub(super) fn check_fresh(&self, publish: &Publish, dialled_at: Timestamp) -> Result<(), Broken> {
        let message = publish.text.parse().ok().and_then(|at: usize| self.messages.get(at));
        let acked_at = message.filter(|it| it.is_brief && !it.may_repeat).and_then(|it| it.acked_at);
        // After a fault, the cluster clock can lag.
        let is_stale =
            !self.has_faults && !publish.is_repeat && acked_at.is_some_and(|at| at.plus(BRIEF_MAX) < dialled_at);
        require(!is_stale, "mqtt expiry", "the message has expired")
    }

    pub(super) fn packet(&self, id: MessageId) -> Publish {
        let Message { flow: Flow { topic, qos, .. }, padding_bytes, is_brief, .. } = self[id];
        let retain = matches!(topic, Topic::Value(_));
        Publish {
            topic: topic.text(self.root),
            text: id.0.to_string(),
            padding_bytes,
            qos,
            retain,
            expiry_s: is_brief.then_some(BRIEF_S),
            ..Publish::default()
        }
    }

    pub(super) fn end_session(&mut self, client: usize) {
        self.sessions.remove(&client);
    }

    /// Notes a SUBSCRIBE or an UNSUBSCRIBE before it is first sent.
    pub(super) fn begin_change(&mut self, now: Timestamp, client: usize, filter: Filter, is_on: bool) {
        let session = self.sessions.entry(client).or_default();
        // A repeated SUBSCRIBE does not interrupt the messages (3.8.4-4).
        if !is_on || session.filters.get(&filter) != Some(&State::On) {
            session.filters.insert(filter, State::ChangingSince(now));
            session.owed.values_mut().for_each(|filters| filters.retain(|it| *it != filter));
            session.owed.retain(|_, filters| !filters.is_empty());
        }
        if filter == Filter::Values {
            let messages = self.messages.iter().enumerate();
            let values = messages.filter(|(_, it)| is_on && it.is_due && filter.matches(it.flow.topic));
            session.owed_values = values.map(|(at, it)| (it.flow.topic, MessageId(at))).collect();
        }
    }

    pub(super) fn finish_change(&mut self, client: usize, filter: Filter, is_on: bool, is_steady: bool) {
        let state = if is_on { State::On } else { State::OffSince(MessageId(self.messages.len())) };
        let before = self.sessions.entry(client).or_default().filters.insert(filter, state);
        let is_fresh = matches!(before, Some(State::ChangingSince(at)) if at > self.lost_at);
        // The group ends with its last subscription, and only a steady client keeps its own.
        if filter == Filter::SharedJobs && is_on && is_steady && is_fresh {
            self.jobs.get_or_insert_default();
        }
    }

    /// Checks a message that reaches the application of a client.
    pub(super) fn receive(
        &mut self,
        now: Timestamp,
        (client, socket): (usize, SocketId),
        publish: &Publish,
    ) -> Result<(), Broken> {
        let session = self.sessions.entry(client).or_default();
        if publish.topic == GAPS {
            let notice: serde_json::Value = serde_json::from_str(&publish.text).unwrap_or_default();
            session.notices.push((MessageId(self.messages.len()), notice["count"].as_u64()));
            self.coverage.count(Count::Notices);
            return require(session.has_losses, "mqtt loss", "no node has logged the loss in this notice");
        }
        let id = MessageId(publish.text.parse().unwrap_or(usize::MAX));
        let is_intact =
            |it: &&Message| it.flow.topic.text(self.root) == publish.topic && it.padding_bytes == publish.padding_bytes;
        let Some(message) = self.messages.get(id.0).filter(is_intact) else {
            return require(false, "mqtt phantom", "no client has sent this message");
        };
        session.check_wanted(id, message.flow, publish)?;
        require(message.not_before <= Some(now), "mqtt will", "the will comes before its delay has passed")?;
        require(!message.is_withheld || self.has_faults, "mqtt will", "the will is not due")?;
        self.coverage.count_if(Count::Received, !session.seen.contains_key(&id));
        self.coverage.count_if(Count::Values, publish.retain);
        self.coverage.count_if(Count::Large, publish.padding_bytes > 0);
        self.coverage.count_if(Count::Wills, message.host.is_some());
        self.coverage.count_if(Count::DelayedWills, message.not_before.is_some());
        if matches!(message.flow.topic, Topic::Job(_)) {
            self.coverage.count(Count::Jobs);
            self.jobs.iter_mut().for_each(|jobs| _ = jobs.remove(&id));
            return Ok(());
        }
        session.owed_values.retain(|topic, owed| *topic != message.flow.topic || id < *owed);
        if !publish.retain
            && let Some(before) = session.seen.insert(id, (socket, publish.id))
        {
            let is_resend = publish.qos == 1 && publish.is_repeat && before.0 != socket && before.1 == publish.id;
            return require(is_resend || message.may_repeat, "mqtt once", "the message comes again");
        }
        session.check_order(id, &self.messages, publish)
    }

    /// `client` is `None` for an abandoned session.
    pub(super) fn note_loss(&mut self, client: Option<usize>, loss: Loss) {
        client.into_iter().for_each(|client| self.sessions.entry(client).or_default().has_losses = true);
        self.coverage.count_if(Count::Denied, loss == Loss::Denied);
        self.coverage.count_if(Count::FullMemory, loss == Loss::MemoryFull);
        // A group reports an eviction to only one member, whose session may end before the notice.
        self.jobs.iter_mut().filter(|_| loss == Loss::Evicted).for_each(BTreeSet::clear);
    }

    pub(super) fn lose(&mut self, now: Timestamp, vbuckets: VBucketCount, vbucket: VBucketId) {
        self.lost_at = now;
        self.jobs = None;
        for message in &mut self.messages {
            let topic = message.flow.topic.text(self.root);
            message.is_lost |= vbuckets.vbucket_of(Token::of(b"", topic.as_bytes())) == vbucket;
            // The body of a large message can be in any vbucket.
            message.is_lost |= message.padding_bytes > 0;
            // A recovered host pushes its open wills and messages again, as a new producer.
            message.may_repeat = true;
        }
        let is_kept = |id: MessageId| self.messages[id.0].host.is_none_or(|host| host.vbucket(vbuckets) != vbucket);
        self.sessions.values_mut().for_each(|session| session.owed.retain(|(_, id), _| is_kept(*id)));
    }

    /// One message that has yet to arrive.
    pub(super) fn unrest(&self) -> Option<Broken> {
        let of_sessions = self.sessions.iter().find_map(|(client, session)| {
            let (rule, id) = session.missing(&self.messages)?;
            Some((rule, format!("client {client} lacks {id:?}, {:?}, after {:?}", self[id], session.notices)))
        });
        let job = self.jobs.iter().flatten().find(|id| self[**id].is_due);
        of_sessions.or_else(|| job.map(|id| ("mqtt loss", format!("the shared subscription lacks {id:?}"))))
    }
}

impl Session {
    fn check_wanted(&self, id: MessageId, flow: Flow, publish: &Publish) -> Result<(), Broken> {
        let is_off = |state: &State| matches!(state, State::OffSince(first) if *first <= id);
        let possible = self.filters.iter().filter(|(filter, state)| filter.matches(flow.topic) && !is_off(state));
        let qos_max = possible.map(|(filter, _)| filter.qos().min(flow.qos)).max();
        let qos_min = self.owed.get(&(flow, id)).into_iter().flatten().map(|it| it.qos().min(flow.qos)).max();
        require((qos_min..=qos_max).contains(&Some(publish.qos)), "mqtt phantom", "no filter gives this topic and QoS")
    }

    /// Checks a retained value, or the first arrival of a live message.
    fn check_order(&mut self, id: MessageId, messages: &[Message], publish: &Publish) -> Result<(), Broken> {
        let Message { flow, may_repeat, is_lost, .. } = messages[id.0];
        let was_owed = self.owed.remove(&(flow, id)).is_some();
        let newest = self.newest.entry((flow, publish.qos)).or_insert(id);
        *newest = id.max(*newest);
        let may_be_second_copy = may_repeat && (!was_owed || self.has_losses || is_lost);
        require(*newest == id || may_be_second_copy, "mqtt order", "the message follows a newer one")?;
        let mut earlier = self.owed.range((flow, MessageId(0))..(flow, id)).map(|((_, id), _)| id);
        match earlier.find(|id| !self.has_losses && messages[id.0].is_due) {
            Some(skipped) => Err(("mqtt loss", format!("{skipped:?} is skipped"))),
            None => Ok(()),
        }
    }

    fn missing(&self, messages: &[Message]) -> Option<(&'static str, MessageId)> {
        let mut notices = self.notices.clone();
        let due: BTreeSet<_> = self.owed.keys().map(|(_, id)| *id).filter(|id| messages[id.0].is_due).collect();
        for id in due {
            if messages[id.0].is_lost && notices.iter().any(|(next, count)| id < *next && count.is_none()) {
                continue;
            }
            match notices.iter_mut().find(|(next, count)| id < *next && *count > Some(0)) {
                Some((_, count)) => *count = count.map(|count| count - 1),
                None => return Some(("mqtt loss", id)),
            }
        }
        let is_excused = |id: &MessageId| messages[id.0].is_lost || notices.iter().any(|(next, _)| id < next);
        self.owed_values.values().find(|id| !is_excused(id)).map(|id| ("mqtt retained", *id))
    }
}

impl Index<MessageId> for Checker {
    type Output = Message;

    fn index(&self, id: MessageId) -> &Message {
        &self.messages[id.0]
    }
}

impl IndexMut<MessageId> for Checker {
    fn index_mut(&mut self, id: MessageId) -> &mut Message {
        &mut self.messages[id.0]
    }
}
