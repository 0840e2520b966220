//! A subscription whose deliveries are decoded one message at a time.
//!
//! The undecoded messages stay in the shard's memory, where they count towards the node's limit. A copy has a charge.

use std::array;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1::{self, ErrorCode, subscribe_request};
use broky_proto::wire::{Part, Span, scan_delivery};
use bytes::Bytes;
use futures_util::{FutureExt as _, stream};
use prost::Message as _;

use crate::memory::account::{Purpose, copied_bytes};
use crate::worker::{Session, StreamTicket, SubscribeCall, Subscriber, Turn, is_costly};

/// The next part of a delivery. The parts come in this order.
pub(super) enum Item<M = v1::Message> {
    Gaps(Vec<v1::Gap>),
    /// A message of the log, or a retained value.
    Message(Part, M),
    /// The other fields of the delivery. Every delivery ends with this item.
    Rest(v1::Delivery),
}

/// An open subscription.
pub(super) struct Deliveries {
    call: SubscribeCall<stream::Iter<array::IntoIter<Result<Bytes, Refusal>, 1>>>,
    /// A costly delivery that waits for its turn.
    waiting: Option<Box<Turn>>,
    current: Option<Box<Current>>,
    /// A costly message of the current delivery that waits for its turn.
    waiting_message: Option<Box<(Part, Turn)>>,
}

/// A delivery whose items are not all taken.
struct Current {
    encoded: Bytes,
    messages: std::vec::IntoIter<(Part, Span)>,
    rest: v1::Delivery,
}

impl Deliveries {
    /// For a client that resumes by itself.
    pub(super) fn leave_when_aside(&mut self) {
        self.call.leave_when_aside();
    }

    /// For a client whose resumes show its progress.
    pub(super) fn await_resume(&mut self, subscriber: Subscriber) {
        self.call.await_resume(subscriber);
    }

    pub(super) fn issue_ticket(&self) -> Option<StreamTicket> {
        self.call.issue_ticket()
    }

    /// Opens a subscription, and waits for its confirmation. The first items are those of the confirming delivery.
    pub(super) async fn open(session: &Session, open: v1::Open) -> Result<(Self, v1::Confirmed), Refusal> {
        let request = v1::SubscribeRequest { request: Some(subscribe_request::Request::Open(open)) };
        let call = session.subscribe(stream::iter([Ok(request.encode_to_vec().into())]), String::new());
        let mut deliveries = Self { call, waiting: None, current: None, waiting_message: None };
        let first = poll_fn(|cx| deliveries.poll_delivery(cx)).await?;
        let Some(confirmed) = first.rest.confirmed.clone() else { unreachable!("the first delivery confirms") };
        deliveries.current = Some(first);
        Ok((deliveries, confirmed))
    }

    /// The next item, or the error that ends the subscription.
    pub(super) fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Result<Item, Refusal>> {
        Poll::Ready(Ok(match ready!(self.poll_decodable(cx))? {
            Item::Message(part, encoded) => Item::Message(part, decode(encoded)?),
            Item::Gaps(gaps) => Item::Gaps(gaps),
            Item::Rest(rest) => Item::Rest(rest),
        }))
    }

    /// Like [`Deliveries::poll_item`], but a message stays encoded. A costly one has its turn, so [`decode`] it at once.
    pub(super) fn poll_decodable(&mut self, cx: &mut Context<'_>) -> Poll<Result<Item<Bytes>, Refusal>> {
        loop {
            if let Some((part, turn)) = self.waiting_message.as_deref_mut() {
                let item = Item::Message(*part, ready!(turn.poll_unpin(cx)));
                self.waiting_message = None;
                return Poll::Ready(Ok(item));
            }
            match ready!(self.poll_encoded(cx))? {
                // The turn of its delivery may be over, because a transport takes one message at a time.
                Item::Message(part, encoded) if is_costly(&encoded, 0) => {
                    self.waiting_message = Some(Box::new((part, self.call.session().turn_for(encoded))));
                }
                item @ (Item::Message(..) | Item::Gaps(_) | Item::Rest(_)) => return Poll::Ready(Ok(item)),
            }
        }
    }

    /// Like [`Deliveries::poll_decodable`], but no message waits for a turn.
    pub(super) fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Result<Item<Bytes>, Refusal>> {
        let mut current = match self.current.take() {
            Some(current) => current,
            None => ready!(self.poll_delivery(cx))?,
        };
        let item = if !current.rest.gaps.is_empty() {
            Item::Gaps(std::mem::take(&mut current.rest.gaps))
        } else if let Some((part, span)) = current.messages.next() {
            Item::Message(part, current.encoded.slice_ref(span.of(&current.encoded)))
        } else {
            return Poll::Ready(Ok(Item::Rest(current.rest)));
        };
        self.current = Some(current);
        Poll::Ready(Ok(item))
    }

    fn poll_delivery(&mut self, cx: &mut Context<'_>) -> Poll<Result<Box<Current>, Refusal>> {
        let encoded = ready!(self.poll_frame(cx))?.slice(PREFIX_LEN..);
        let mut messages = Vec::new();
        let rest = scan_delivery(&encoded, |span, _, _, part| messages.push((part, span))).map_err(undecodable)?;
        let rest = v1::Delivery::decode(Bytes::from(rest)).map_err(undecodable)?;
        Poll::Ready(Ok(Box::new(Current { encoded, messages: messages.into_iter(), rest })))
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Refusal>> {
        loop {
            if let Some(waiting) = &mut self.waiting {
                let framed = ready!(waiting.poll_unpin(cx));
                self.waiting = None;
                return Poll::Ready(Ok(framed));
            }
            let Some(framed) = ready!(self.call.poll_next(cx)) else {
                unreachable!("no `until` ends the subscription, and a list is read only to its end")
            };
            let framed = framed?;
            let session = self.call.session();
            let framed = session.account().force(Purpose::Answer, copied_bytes(&framed)).attach(framed);
            if !is_costly(framed.split_at(PREFIX_LEN).1, 1) {
                return Poll::Ready(Ok(framed));
            }
            self.waiting = Some(Box::new(session.turn_for(framed)));
        }
    }
}

pub(super) fn decode(encoded: Bytes) -> Result<v1::Message, Refusal> {
    v1::Message::decode(encoded).map_err(undecodable)
}

/// The bytes of a delivery can come from another node, so invalid ones end only this subscription.
fn undecodable(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(ErrorCode::Unspecified, format!("a delivery cannot be decoded: {error}"))
}
