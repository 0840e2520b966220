//! A subscription whose deliveries are decoded one message at a time.
//!
//! The undecoded messages stay in the shard's memory, where they count towards the node's limit.

use std::array;
use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1::{self, ErrorCode, subscribe_request};
use broky_proto::wire::{Part, Span, scan_delivery};
use bytes::Bytes;
use futures_util::stream;
use prost::Message as _;

use crate::worker::{Session, StreamTicket, SubscribeCall};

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
    current: Option<Box<Current>>,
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

    pub(super) fn issue_ticket(&self) -> Option<StreamTicket> {
        self.call.issue_ticket()
    }

    /// Opens a subscription, and waits for its confirmation. The first items are those of the confirming delivery.
    pub(super) async fn open(session: &Session, open: v1::Open) -> Result<(Self, v1::Confirmed), Refusal> {
        let request = v1::SubscribeRequest { request: Some(subscribe_request::Request::Open(open)) };
        let call = session.subscribe(stream::iter([Ok(request.encode_to_vec().into())]), String::new());
        let mut deliveries = Self { call, current: None };
        let first = poll_fn(|cx| deliveries.poll_delivery(cx)).await?;
        let Some(confirmed) = first.rest.confirmed.clone() else { unreachable!("the first delivery confirms") };
        deliveries.current = Some(first);
        Ok((deliveries, confirmed))
    }

    /// The next item, or the error that ends the subscription.
    pub(super) fn poll_item(&mut self, cx: &mut Context<'_>) -> Poll<Result<Item, Refusal>> {
        Poll::Ready(Ok(match ready!(self.poll_encoded(cx))? {
            Item::Gaps(gaps) => Item::Gaps(gaps),
            Item::Message(part, encoded) => Item::Message(part, v1::Message::decode(encoded).map_err(undecodable)?),
            Item::Rest(rest) => Item::Rest(rest),
        }))
    }

    /// Like [`Deliveries::poll_item`], but a message stays encoded.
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
        let Some(framed) = ready!(self.call.poll_next(cx)) else { unreachable!("no `until` ends the subscription") };
        let (encoded, mut messages) = (framed?.slice(PREFIX_LEN..), Vec::new());
        let rest = scan_delivery(&encoded, |span, _, _, part| messages.push((part, span))).map_err(undecodable)?;
        let rest = v1::Delivery::decode(Bytes::from(rest)).map_err(undecodable)?;
        Poll::Ready(Ok(Box::new(Current { encoded, messages: messages.into_iter(), rest })))
    }
}

/// The bytes of a delivery can come from another node, so invalid ones end only this subscription.
fn undecodable(error: impl std::fmt::Display) -> Refusal {
    Refusal::new(ErrorCode::Unspecified, format!("a delivery cannot be decoded: {error}"))
}
