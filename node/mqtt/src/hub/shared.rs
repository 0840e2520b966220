//! Shared subscriptions. While a session is attached, it is a member of one consumer group for each of them.
//!
//! The group keeps the messages, so a host makes no records of them. When a member leaves, the group gives its unsettled
//! messages to another one. Each join names its subscription, so the group ends with the last of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, ConsumeResponse, Join, Settle, SettleKind, Settlement, SharedSubscription};
use bytes::Bytes;
use prost::Message as _;

use super::queue::Keeper;
use super::session::MqttSession;
use super::source::{RETRY_PAUSE, Scanned, scan};
use super::{Common, copy};
use crate::codec::Header;
use crate::driver::{Action, Context, MESSAGE_BYTES_MAX, Ticket};
use crate::host::ABSENCE_MAX;
use crate::records::{HostId, Lane, Number};
use crate::report::{Loss, Note};
use crate::table::stable_hash;
use crate::topic::{group_of, matches, patterns, split_shared};

/// The most unsettled messages of a member. Other members cannot get them.
const CREDIT_MAX: u32 = 64;
/// A third of a group's default deadline.
const EXTEND_PERIOD: Duration = Duration::from_secs(10);
const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// A message for which the session has no room returns after this time.
const POSTPONE_MS: u32 = 1_000;
/// A group of clean sessions outlasts a failover, in which it has no members.
const CLEAN_IDLE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Members(Vec<Member>);

#[derive(Default)]
struct Member {
    /// With `$share/NAME/`.
    filter: Box<str>,
    call: Option<Ticket>,
    /// The coordinator's epoch, once the member has joined.
    epoch: Option<u64>,
    is_refused: bool,
    held: BTreeSet<(VBucketId, Offset)>,
    settled: Vec<Settlement>,
    /// Without a call: the next attempt. Otherwise: the next extension of the deadlines.
    due: Timestamp,
}

impl Members {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn has(&self, call: Ticket) -> bool {
        self.0.iter().any(|member| member.call == Some(call))
    }

    /// Ignores a filter that is not shared.
    pub(super) fn add(&mut self, filter: &str) {
        if split_shared(filter).is_some() && self.0.iter().all(|member| *member.filter != *filter) {
            self.0.push(Member { filter: filter.into(), ..Member::default() });
        }
    }

    /// `None` while the group has not answered.
    pub(super) fn is_accepted(&self, filter: &str) -> Option<bool> {
        let Some(member) = self.0.iter().find(|member| *member.filter == *filter) else { return Some(true) };
        (member.epoch.is_some() || member.is_refused).then_some(member.epoch.is_some())
    }

    pub(super) fn settle(&mut self, call: Ticket, place: (VBucketId, Offset), kind: SettleKind) {
        if let Some(member) = self.find(call) {
            member.held.remove(&place);
            member.settled.push(settlement(place, kind));
        }
    }

    pub(super) fn leave(&mut self, cx: &mut Context<'_>, is_meant: impl Fn(&str) -> bool) {
        for Member { call, epoch, settled, .. } in self.0.extract_if(.., |member| is_meant(&member.filter)) {
            let Some(call) = call else { continue };
            if let Some(epoch) = epoch {
                send(
                    cx,
                    call,
                    Request::Settle(Settle { epoch, settlements: settled, leave: true, ..Settle::default() }),
                );
            }
            cx.act(Action::EndCall(call));
        }
    }

    fn find(&mut self, call: Ticket) -> Option<&mut Member> {
        self.0.iter_mut().find(|member| member.call == Some(call))
    }
}

impl MqttSession {
    /// Joins the groups, and sends the settlements. Returns when to do that again.
    pub(super) fn serve_groups(&mut self, cx: &mut Context<'_>, hub: &Common) -> Option<Timestamp> {
        let terms = self.attachment?.terms;
        for member in &mut self.members.0 {
            if member.call.is_none() && member.due <= cx.now {
                let call = *member.call.insert(cx.ticket(hub.changes.host, Some(self.key)));
                let Some((serial, _)) = self.filters.find(&member.filter) else {
                    unreachable!("a member has no filter")
                };
                let join = join_of(self.publisher, &member.filter, *serial, terms.session_expiry_s);
                let credit = terms.receive_max.min(CREDIT_MAX).into();
                let join = Join { name: self.name.id.to_string(), credit, ..join };
                cx.act(Action::Call(call, join.group.clone()));
                send(cx, call, Request::Join(join));
            }
            member.flush(cx);
        }
        self.members
            .0
            .iter()
            .filter(|it| it.call.is_none() || it.epoch.is_some() && !it.held.is_empty())
            .map(|it| it.due)
            .min()
    }

    /// Lets the groups last for a longer session expiry. Only a join can tell them, so a further member joins and leaves.
    pub(super) fn prolong_groups(&self, cx: &mut Context<'_>, hub: &Common, session_expiry_s: u32) {
        if self.attachment.is_none_or(|it| it.terms.session_expiry_s >= session_expiry_s) {
            return;
        }
        for (serial, filter) in self.filters.all.iter().filter(|(_, it)| split_shared(&it.text).is_some()) {
            let member_id = stable_hash(&(self.publisher, session_expiry_s));
            let join = join_of(self.publisher, &filter.text, *serial, session_expiry_s);
            call_once(cx, hub.changes.host, Join { member_id, ..join });
        }
    }

    /// Tells the group of a removed filter, if it is shared. When this call is lost, the group lasts for the session's expiry.
    pub(super) fn end_subscription(&self, cx: &mut Context<'_>, hub: &mut Common, text: &str, serial: Number) {
        if split_shared(text).is_some() {
            let mut join = join_of(self.publisher, text, serial, 0);
            join.subscription.iter_mut().for_each(|it| it.has_ended = true);
            // Without patterns, the call creates no group.
            let join = Join { patterns: Vec::new(), credit: 0, ..join };
            if hub.changes.host.is_some() { hub.endings.push(join) } else { call_once(cx, None, join) }
        }
    }

    pub(super) fn handle_response(
        &mut self,
        cx: &mut Context<'_>,
        hub: &mut Common,
        call: Ticket,
        frame: &Result<Bytes, Refusal>,
    ) {
        self.wake(hub);
        let Some(member) = self.members.find(call) else { return };
        let Scanned { messages, rest: ConsumeResponse { joined, gaps, .. } } = match scan(frame) {
            Ok(scanned) => scanned,
            Err(refusal) => {
                let is_refused = !refusal.code.is_retryable();
                let due = cx.now.plus(if is_refused { REFUSED_PAUSE } else { RETRY_PAUSE });
                *member = Member { filter: member.filter.clone(), is_refused, due, ..Member::default() };
                cx.act(Action::EndCall(call));
                return cx.note(Note::Retries(refusal));
            }
        };
        member.epoch = member.epoch.or(joined.map(|joined| joined.epoch));
        let text = member.filter.clone();
        let (Some(options), Some((_, filter))) = (self.filters.options(&text), split_shared(&text)) else {
            unreachable!("{text} has a member, but is no shared filter of the session");
        };
        gaps.iter().for_each(|gap| self.lose_range(cx, hub, gap));
        for (stored, fields) in messages {
            let Ok(vbucket) = fields.vbucket.try_into().map(VBucketId) else { continue };
            let place = (vbucket, Offset(fields.offset));
            let mut message =
                matches(filter, &options, fields.key.of(stored)).then(|| copy(cx, stored, &fields)).flatten();
            if message.take_if(|_| stored.len() > MESSAGE_BYTES_MAX).is_some() {
                self.lose(cx, hub, Loss::TooLarge, 1);
            }
            let header =
                message.as_ref().and_then(|message| Header::merge(message, Lane::Live, [&options].into_iter()));
            let Some((message, header)) = message.zip(header) else {
                self.members.settle(call, place, SettleKind::Ack);
                continue;
            };
            self.members.find(call).into_iter().for_each(|member| _ = member.held.insert(place));
            let key = hub.pool.insert(Arc::new(message), hub.changes.number(), Keeper::Group(call));
            self.enqueue(cx, hub, key, header);
        }
    }
}

impl Member {
    fn flush(&mut self, cx: &mut Context<'_>) {
        let Some((call, epoch)) = self.call.zip(self.epoch) else { return };
        let mut settlements = std::mem::take(&mut self.settled);
        let credit = settlements.len() as u64;
        if self.due <= cx.now {
            self.due = cx.now.plus(EXTEND_PERIOD);
            settlements.extend(self.held.iter().map(|place| settlement(*place, SettleKind::Extend)));
        }
        if !settlements.is_empty() {
            send(cx, call, Request::Settle(Settle { epoch, settlements, ..Settle::default() }));
        }
        if credit > 0 {
            send(cx, call, Request::Credit(credit));
        }
    }
}

/// The join for a shared filter of the client with the hash `publisher`.
fn join_of(publisher: u64, text: &str, serial: Number, session_expiry_s: u32) -> Join {
    let Some((name, filter)) = split_shared(text) else { unreachable!("{text} is not shared") };
    // After a broken link, the member leaves at once, but the expiry of its session begins later.
    let expiry = Duration::from_secs(session_expiry_s.into());
    let idle_ms = if expiry.is_zero() { CLEAN_IDLE } else { expiry + ABSENCE_MAX }.as_millis();
    let id = stable_hash(&(publisher, text));
    let subscription = SharedSubscription {
        id,
        serial: serial.0,
        filter: filter.to_owned(),
        is_persistent: !expiry.is_zero(),
        has_ended: false,
    };
    Join {
        group: group_of(name, filter),
        patterns: patterns(filter).collect(),
        options: [("idle_ms".to_owned(), idle_ms.to_string())].into(),
        member_id: id,
        credit: 1,
        subscription: Some(subscription),
        ..Join::default()
    }
}

/// The broker ends this call at its first response.
pub(crate) fn call_once(cx: &mut Context<'_>, host: Option<HostId>, join: Join) {
    let call = cx.ticket(host, None);
    cx.act(Action::Call(call, join.group.clone()));
    send(cx, call, Request::Join(join));
}

fn settlement((vbucket, offset): (VBucketId, Offset), kind: SettleKind) -> Settlement {
    let delay_ms = if kind == SettleKind::Postpone { POSTPONE_MS } else { 0 };
    Settlement { vbucket: vbucket.0.into(), offset: offset.0, kind: kind.into(), delay_ms, ..Settlement::default() }
}

fn send(cx: &mut Context<'_>, call: Ticket, request: Request) {
    cx.act(Action::Request(call, ConsumeRequest { request: Some(request) }.encode_to_vec().into()));
}
