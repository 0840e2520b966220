//! Stores the batches of a host, and decides when a batch needs a head with the host's positions.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{ProducerId, VBucketId};
use broky_proto::system::MQTT_ROUND_HEADER;
use broky_proto::time::Timestamp;
use broky_proto::v1::PushResponse;
use broky_records::{Backoff, Lead, Writer};
use bytes::Bytes;

use crate::driver::{Context, Ticket};
use crate::hub::Hub;
use crate::records::{Changes, Head, HostId, Kind, Number};
use crate::report::Note;
use crate::table::{earliest, stable_hash};

/// A request has at most this many bytes, unless it has only one record.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// The pause does not grow, because clients wait for each batch, and there are only 64 hosts.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The cursors of a round come from all shards within this time, and then need one record.
const CURSORS_PAUSE: Duration = Duration::from_millis(20);
/// With more moved positions, the head has all of them.
const MOVED_MAX: usize = 128;

pub(super) struct Journal {
    host: HostId,
    writer: Writer<Ticket>,
    cursors_at: Option<Timestamp>,
    /// The next number and the producer epoch in the latest head.
    pub(super) head: (Number, u32),
}

impl Journal {
    pub(super) fn new(cx: &mut Context<'_>, host: HostId, lead: Lead, head: (Number, u32)) -> Self {
        // A batch may end after any record, but must have no hole. So the records are numbered.
        let producer = ProducerId(stable_hash(&(host, lead, cx.serial())));
        let writer = Writer::new(lead.epoch, Backoff::new(RETRY_PAUSE, RETRY_PAUSE)).numbered(producer);
        Self { host, writer, cursors_at: None, head }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.writer.is_idle()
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
            changes.bytes = 0;
            return;
        }
        let mut partition = self.host.partition();
        let records = changes.take().into_iter().map(|((kind, number), payload)| {
            let mut record = partition.record(format_args!("{}/{}", kind.name(), number.0), payload.into());
            if answers_round {
                record.headers.insert(MQTT_ROUND_HEADER.to_owned(), Bytes::new());
            }
            record
        });
        self.writer.add(records, REQUEST_BYTES_MAX);
    }

    pub(super) fn turn(&mut self, cx: &mut Context<'_>) {
        if let Some(push) = self.writer.next_push(cx.now, false, || cx.ticket(Some(self.host), None)) {
            cx.act(push);
        }
    }

    pub(super) fn next_timeout(&self, now: Timestamp) -> Option<Timestamp> {
        earliest([self.writer.next_timeout(now), self.cursors_at.filter(|_| self.is_idle())])
    }

    /// Ignores the tickets of others. After an error, the journal repeats the request.
    pub(super) fn handle_pushed(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        response: &Result<PushResponse, Refusal>,
    ) -> Result<(), ()> {
        match self.writer.handle_pushed(cx.now, ticket, response) {
            Some(Err(refusal)) => {
                cx.note(Note::Retries(refusal));
                Err(())
            }
            Some(Ok(_)) | None => Ok(()),
        }
    }
}
