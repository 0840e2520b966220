//! The *sources*: the subscriptions of the owners of records, which are a worker's coordinator of groups and its MQTT broker.
//!
//! An owner asks for one frame at a time. The driver chooses when it polls a source, and so how the owners share its time.
//!
//! **Invariant:** the driver is asked for one poll of a source at a time, which bounds its queue.

use std::collections::BTreeMap;

use broky_delivery::Poll;
use broky_proto::error::Refusal;
use broky_proto::v1::{ErrorCode, Open};
use broky_shard::ReaderId;
use bytes::Bytes;

use super::{Core, Effects, Runtime, change_shard};

/// Identifies a push or a source, and its owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum OwnerTicket {
    /// A ticket of the coordinator.
    Group(broky_group::Ticket),
    /// A ticket of the broker.
    Mqtt(broky_mqtt::Ticket),
}

/// The result of [`Core::poll_source`].
#[derive(Debug)]
pub enum SourcePoll {
    /// The answer to the owner's read: a frame, or the reason for the source's end.
    Ready(Result<Bytes, Refusal>),
    /// There is no answer yet. [`Effects::woken_sources`] will list the source.
    Pending,
    /// The source searches old blocks. Poll it again after other work.
    Yield,
}

#[derive(Default)]
pub(super) struct Sources {
    by_ticket: BTreeMap<OwnerTicket, Source>,
    tickets: BTreeMap<ReaderId, OwnerTicket>,
}

struct Source {
    /// An error is the answer to the first read.
    reader: Result<ReaderId, Refusal>,
    read: Read,
}

/// The state of an owner's read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    Unwanted,
    /// The driver has to poll the source.
    Due,
    /// A poll has found no frame, so the read waits for the shard.
    Waiting,
}

impl<Caller, Peer> Core<Caller, Peer> {
    /// Carries out [`broky_records::Action::Open`]. Returns the subscription, unless the shard has rejected it.
    pub fn open_source(
        &mut self,
        runtime: &mut impl Runtime,
        ticket: OwnerTicket,
        open: Open,
        out: &mut Effects<Caller, Peer>,
    ) -> Option<ReaderId> {
        let reader = change_shard(&mut self.shard, runtime, out, |shard, out| shard.open_group_source(open, out));
        self.sources.insert(ticket, reader);
        self.settle(runtime, out);
        self.reader_of(ticket)
    }

    /// Carries out [`broky_records::Action::Read`]. Returns whether the driver now has to poll the source.
    #[must_use]
    pub fn read_source(&mut self, ticket: OwnerTicket) -> bool {
        let Some(source) = self.sources.by_ticket.get_mut(&ticket) else { return false };
        std::mem::replace(&mut source.read, Read::Due) != Read::Due
    }

    /// Looks for the answer to a source's read.
    pub fn poll_source(&mut self, runtime: &mut impl Runtime, ticket: OwnerTicket) -> SourcePoll {
        let source = self.sources.by_ticket.get(&ticket).filter(|source| source.read == Read::Due);
        // The owner may have closed the source meanwhile.
        let Some(reader) = source.map(|source| source.reader.clone()) else { return SourcePoll::Pending };
        let answer = match reader.map(|reader| self.poll_subscription(runtime, reader)) {
            Ok(Poll::Frame(frame)) => Ok(frame),
            Ok(Poll::Done) => Err(Refusal::new(ErrorCode::Unspecified, "the subscription has ended")),
            Ok(Poll::Ended(refusal)) | Err(refusal) => Err(refusal),
            Ok(Poll::Yield) => return SourcePoll::Yield,
            Ok(Poll::Pending) => {
                self.sources.set_read(ticket, Read::Waiting);
                return SourcePoll::Pending;
            }
        };
        self.sources.set_read(ticket, Read::Unwanted);
        SourcePoll::Ready(answer)
    }

    /// Carries out [`broky_records::Action::AskCursors`].
    pub fn ask_cursors(&mut self, runtime: &mut impl Runtime, ticket: OwnerTicket, out: &mut Effects<Caller, Peer>) {
        if let Some(reader) = self.reader_of(ticket) {
            self.act(runtime, out, |shard, out| shard.ask_cursors(reader, out));
        }
    }

    /// Carries out [`broky_records::Action::Close`]. Returns the closed subscription.
    pub fn close_source(
        &mut self,
        runtime: &mut impl Runtime,
        ticket: OwnerTicket,
        out: &mut Effects<Caller, Peer>,
    ) -> Option<ReaderId> {
        let reader = self.sources.remove(ticket)?;
        self.act(runtime, out, |shard, out| shard.close_subscription(reader, out));
        Some(reader)
    }

    /// The subscription of a source. `None` when the source is closed, or was rejected.
    #[must_use]
    pub fn reader_of(&self, ticket: OwnerTicket) -> Option<ReaderId> {
        self.sources.by_ticket.get(&ticket)?.reader.as_ref().ok().copied()
    }

    /// Removes the sources from the readers that the shard wants to wake or to cut, and handles them.
    pub(super) fn serve_sources(&mut self, runtime: &mut impl Runtime, out: &mut Effects<Caller, Peer>) {
        out.shard.wake.retain(|reader| !self.sources.wake(*reader, &mut out.woken_sources));
        if out.shard.cut.is_empty() {
            return;
        }
        // A source has no connection to close. The shard has woken it, and its poll returns the reason for its end.
        let is_source = |reader: &mut ReaderId| self.sources.tickets.contains_key(reader);
        let stalled: Vec<_> = out.shard.cut.extract_if(.., is_source).collect();
        for reader in stalled {
            change_shard(&mut self.shard, runtime, out, |shard, out| shard.release_subscription(reader, out));
        }
    }
}

impl Sources {
    /// Whether no subscription of the shard is a source.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.tickets.is_empty()
    }

    fn insert(&mut self, ticket: OwnerTicket, reader: Result<ReaderId, Refusal>) {
        if let Ok(reader) = reader {
            self.tickets.insert(reader, ticket);
        }
        self.by_ticket.insert(ticket, Source { reader, read: Read::Unwanted });
    }

    fn remove(&mut self, ticket: OwnerTicket) -> Option<ReaderId> {
        let reader = self.by_ticket.remove(&ticket)?.reader.ok()?;
        self.tickets.remove(&reader);
        Some(reader)
    }

    fn set_read(&mut self, ticket: OwnerTicket, read: Read) {
        let Some(source) = self.by_ticket.get_mut(&ticket) else { unreachable!("{ticket:?} is closed") };
        source.read = read;
    }

    /// Lists a reader's source in `woken`, if its read waits. Returns whether the reader is a source.
    fn wake(&mut self, reader: ReaderId, woken: &mut Vec<OwnerTicket>) -> bool {
        let Some(ticket) = self.tickets.get(&reader) else { return false };
        if let Some(source) = self.by_ticket.get_mut(ticket).filter(|source| source.read == Read::Waiting) {
            source.read = Read::Due;
            woken.push(*ticket);
        }
        true
    }
}
