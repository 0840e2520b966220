//! Stores the batches of a group's records, and tells the group when a batch is committed.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::Epoch;
use broky_proto::time::Timestamp;
use broky_proto::v1::{Message, PushResponse};
use broky_records::{Backoff, Writer};

use super::partition::stored_record;
use super::positions::Positions;
use super::records::take_records;
use crate::coordinator::driver::{Context, Ticket};
use crate::group::Group;
use crate::outbox::Outbox;

/// The batch of records that has the present state of a group.
#[derive(Clone, Copy)]
pub(crate) struct Batch(u64);

pub(crate) struct Store {
    positions: Positions,
    writer: Writer<Ticket>,
    /// The names of the batch's records with newly saved messages.
    chunks: Vec<String>,
    /// Those of committed batches, until the jobs share their memory. That takes one step for each.
    unshared: Vec<String>,
}

/// The pauses between two attempts to push records or dead letters. They grow, because thousands of groups can fail at once.
pub(crate) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(20), Duration::from_secs(1))
}

impl Batch {
    pub(crate) fn next_of(group: &Group) -> Self {
        Self(group.batches().0 + 1)
    }

    pub(crate) fn is_stored(self, group: &Group) -> bool {
        group.is_stored() || self.is_committed(group)
    }

    /// Unlike [`Batch::is_stored`], this is false when the group had no need for the batch.
    pub(crate) fn is_committed(self, group: &Group) -> bool {
        group.batches().1 >= self.0
    }
}

impl Store {
    pub(crate) fn new(epoch: Epoch, positions: Positions) -> Self {
        Self { positions, writer: Writer::new(epoch, backoff()), chunks: Vec::new(), unshared: Vec::new() }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.writer.is_idle()
    }

    /// Whether the present batch has failed exactly once.
    pub(crate) fn is_first_failure(&self) -> bool {
        self.writer.is_first_failure()
    }

    /// Takes a batch of records out of `out`, which `group` has just filled. One request with the records `first` precedes them.
    pub(crate) fn add(&mut self, cx: &Context<'_>, group: &Group, first: Vec<Message>, out: &mut Outbox) {
        assert!(self.is_idle(), "group {} stores one batch at a time", cx.site.name);
        self.chunks.extend(out.saved.iter().filter(|it| it.chunk_number().is_some()).map(|it| it.name.clone()));
        self.writer.add(first, usize::MAX);
        let positions = self.positions.take_records(group, out);
        self.writer.add(take_records(&cx.site.name, positions, out), cx.settings.request_bytes_max);
    }

    /// Pushes the next request. Returns the time of the next attempt, if a pause delays it.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>, is_limited: bool) -> Option<Timestamp> {
        cx.write(&mut self.writer, is_limited);
        self.writer.next_timeout(cx.now())
    }

    /// Lets the jobs of one committed chunk share its memory. Returns the time of the next step.
    pub(crate) fn share(&mut self, cx: &Context<'_>, group: &mut Group) -> Option<Timestamp> {
        let name = self.unshared.pop()?;
        if let Some(record) = stored_record(cx.host.shard(), &cx.site.name, name) {
            group.share_record(&record);
        }
        self.unshared.last().map(|_| cx.now())
    }

    /// Handles the outcome of a push, if it is one of records. Tells the group when its whole batch is committed.
    ///
    /// # Errors
    /// Some records are not committed. A later turn pushes them again.
    pub(crate) fn handle_pushed(
        &mut self,
        cx: &Context<'_>,
        group: &mut Group,
        id: Ticket,
        outcome: &Result<PushResponse, Refusal>,
    ) -> Result<(), Refusal> {
        let Some(committed) = self.writer.handle_pushed(cx.now(), id, outcome) else { return Ok(()) };
        committed?;
        if self.is_idle() {
            self.unshared.append(&mut self.chunks);
            group.handle_stored();
        }
        Ok(())
    }
}
