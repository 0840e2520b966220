//! Pushes the batches of a host, one request at a time. The requests have a producer id, so the shard stores no record after
//! one that it has rejected. They name the leader epoch, so a deposed host commits nothing.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, VBucketId};
use broky_proto::system::MQTT_ROUND_HEADER;
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, OutcomeKind, PushRequest, PushResponse};
use bytes::{Bytes, BytesMut};
use prost::Message as _;

use crate::driver::{Action, Context, Lead, Route, Ticket};
use crate::hub::Hub;
use crate::records::{Changes, Head, HostId, Kind, Number};
use crate::report::Note;
use crate::table::{earliest, stable_hash};

/// A request takes no further record after this many bytes.
const REQUEST_BYTES: usize = 256 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The cursors of a round come from all shards within this time, and then need one record.
const CURSORS_PAUSE: Duration = Duration::from_millis(20);
/// With more moved positions, the head has all of them.
const MOVED_MAX: usize = 128;

pub(super) struct Journal {
    host: HostId,
    epoch: Epoch,
    /// The fields of the next request, besides its messages.
    numbering: PushRequest,
    /// The encoded messages of each uncommitted request, and their count.
    requests: VecDeque<(Vec<u8>, u64)>,
    ticket: Option<Ticket>,
    retry_at: Option<Timestamp>,
    cursors_at: Option<Timestamp>,
    /// The next number and the producer epoch in the latest head.
    pub(super) head: (Number, u32),
}

impl Journal {
    pub(super) fn new(cx: &mut Context<'_>, host: HostId, lead: Lead, head: (Number, u32)) -> Self {
        let numbering =
            PushRequest { producer_id: stable_hash(&(host, lead, cx.serial())), sequence: 1, ..PushRequest::default() };
        Self {
            host,
            epoch: lead.epoch,
            numbering,
            requests: VecDeque::new(),
            ticket: None,
            retry_at: None,
            cursors_at: None,
            head,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.requests.is_empty()
    }

    /// Begins a batch with the changes of a hub, if it has any.
    pub(super) fn begin(&mut self, cx: &Context<'_>, hub: &mut Hub, producer_epoch: u32) {
        hub.store_sessions();
        let head = (hub.common.changes.next, producer_epoch);
        let has_news = !hub.common.changes.is_empty() || head != self.head;
        let positions = hub.positions();
        // The messages and losses in the batch lie before the positions, so these must not wait then.
        let is_due =
            positions.has_skipped && (has_news || *self.cursors_at.get_or_insert(cx.now.plus(CURSORS_PAUSE)) <= cx.now);
        if is_due || head != self.head {
            self.head = head;
            self.cursors_at = None;
            positions.has_skipped = false;
            let moved = positions.moved.get_or_insert_default();
            let (number, vbuckets): (_, Vec<VBucketId>) = if moved.len() > MOVED_MAX {
                moved.clear();
                (Number(0), cx.settings.vbuckets.iter().collect())
            } else {
                (Number(1), moved.iter().copied().collect())
            };
            let positions = vbuckets.into_iter().map(|vbucket| (vbucket, positions.of(vbucket.0.into()))).collect();
            hub.common.changes.put(Kind::Head, number, &Head { next: head.0, producer_epoch, positions });
        }
        self.add(&mut hub.common.changes, !has_news);
    }

    /// With `answers_round`, the records get a header, and so do not count towards the next round of cursors.
    pub(super) fn add(&mut self, changes: &mut Changes, answers_round: bool) {
        if changes.is_empty() {
            return;
        }
        let partition = self.host.key_partition();
        let mut message =
            v1::Message { key_partition: partition.clone().into(), retain: true, ..v1::Message::default() };
        message.headers.extend(answers_round.then(|| (MQTT_ROUND_HEADER.to_owned(), Bytes::new())));
        let mut keys = BytesMut::with_capacity(1 << 10);
        let mut request = (Vec::new(), 0);
        for ((kind, number), payload) in changes.take() {
            if request.0.len() >= REQUEST_BYTES {
                self.requests.push_back(std::mem::take(&mut request));
            }
            // The buffer grows, so this cannot fail.
            let _ = write!(keys, "{partition}/{}/{}", kind.name(), number.0);
            message.key = keys.split().freeze();
            message.payload = payload.into();
            prost::encoding::message::encode(1, &message, &mut request.0);
            request.1 += 1;
        }
        self.requests.push_back(request);
    }

    pub(super) fn turn(&mut self, cx: &mut Context<'_>) {
        self.retry_at.take_if(|at| *at <= cx.now);
        if let Some((messages, _)) = self.requests.front().filter(|_| self.ticket.is_none() && self.retry_at.is_none())
        {
            let ticket = *self.ticket.insert(cx.ticket(Some(self.host), None));
            let request = [messages.as_slice(), &self.numbering.encode_to_vec()].concat();
            cx.act(Action::Push(ticket, Route::InEpoch(self.epoch), request.into()));
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Timestamp> {
        earliest([self.retry_at, self.cursors_at.filter(|_| self.is_idle())])
    }

    /// Ignores the tickets of others.
    pub(super) fn handle_pushed(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        response: &Result<PushResponse, Refusal>,
    ) {
        if self.ticket.take_if(|own| *own == ticket).is_none() {
            return;
        }
        let failed = response.iter().flat_map(|it| &it.outcomes).find(|it| it.kind() != OutcomeKind::Committed);
        match failed.map(|it| Refusal::new(it.code(), it.reason.clone())).or_else(|| response.as_ref().err().cloned()) {
            None => self.numbering.sequence += self.requests.pop_front().map_or(0, |(_, count)| count),
            Some(refusal) => {
                self.numbering.producer_epoch = self.numbering.producer_epoch.saturating_add(1);
                self.retry_at = Some(cx.now.plus(RETRY_PAUSE));
                cx.note(Note::Retries(refusal));
            }
        }
    }
}
