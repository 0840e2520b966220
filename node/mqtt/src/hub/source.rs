//! The one subscription of a hub, and its positions.
//!
//! The patterns of a subscription are fixed. For other patterns, the hub opens a *successor* at the end of the log, and does
//! not read it yet. When the present subscription has reached the successor's start, the two change places. The positions
//! drop the messages that both deliver. So a change loses nothing, repeats nothing, and reads no old blocks.

use std::collections::BTreeSet;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, Cursor, Delivery, Gap, Open, start::Start};
use broky_proto::wire::Fields;
use broky_records::{Action, scan_frame};
use bytes::Bytes;

use super::cover::Cover;
use crate::driver::{Context, Ticket};
use crate::records::HostId;
use crate::report::Note;
use crate::table::earliest;

pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A subscription that stays behind gets no cursors. After this time, the hub resumes it with the new patterns instead.
const HANDOVER_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Source {
    pub(super) positions: Positions,
    pub(super) wanted: Cover,
    /// Whether `wanted` may differ from the newest subscription.
    pub(super) is_outdated: bool,
    /// The hub has seen all messages of these filters, up to its positions.
    cover: Cover,
    present: Option<Ticket>,
    is_reading: bool,
    successor: Option<Successor>,
    paused_until: Option<Timestamp>,
}

/// For each vbucket: the first offset that the hub has not seen.
#[derive(Default)]
pub(crate) struct Positions {
    offsets: Vec<Offset>,
    /// The vbuckets that have moved since a host has stored all positions. `None` at the hub of a worker.
    pub(crate) moved: Option<BTreeSet<VBucketId>>,
    /// Whether cursors or gaps have moved a position since the last batch. The log may soon evict the stored one.
    pub(crate) has_skipped: bool,
}

struct Successor {
    ticket: Ticket,
    cover: Cover,
    /// After the confirmation: the cursors that the hub has not reached, and the end of the wait for them.
    start: Option<(Vec<Cursor>, Timestamp)>,
}

/// The messages of a frame, and its other fields.
pub(super) struct Scanned<'a, T> {
    pub(super) messages: Vec<(&'a [u8], Fields)>,
    pub(super) rest: T,
}

pub(super) fn scan<T: prost::Message + Default>(frame: &Result<Bytes, Refusal>) -> Result<Scanned<'_, T>, Refusal> {
    let mut messages = Vec::new();
    let rest =
        scan_frame(frame.as_ref().map_err(Refusal::clone)?, |_, message, fields| messages.push((message, fields)))?;
    Ok(Scanned { messages, rest })
}

pub(super) fn open(patterns: Vec<Bytes>, start: Start) -> Box<Open> {
    Box::new(Open { patterns, start: Some(v1::Start { start: Some(start) }), ..Open::default() })
}

impl Source {
    /// Continues with the wanted filters at the stored positions.
    pub(super) fn restore(&mut self) {
        self.cover = self.wanted.clone();
    }

    pub(super) fn want(&mut self, filter: &str) {
        if !self.wanted.contains(filter) {
            self.wanted.insert(filter);
            self.is_outdated = true;
        }
    }

    /// Whether the hub sees all further messages of a wanted filter.
    pub(super) fn covers(&self, filter: &str) -> bool {
        self.cover.contains(filter) && self.successor.as_ref().is_none_or(|it| it.cover.contains(filter))
    }

    pub(super) fn next_timeout(&self) -> Option<Timestamp> {
        earliest([self.paused_until, self.successor.as_ref().and_then(|it| Some(it.start.as_ref()?.1))])
    }

    /// Returns the messages, the new gaps and the cursors of a frame. The caller advances the positions for each message, and
    /// then calls [`Source::end_frame`].
    pub(super) fn handle_frame<'a>(
        &mut self,
        cx: &mut Context<'_>,
        ticket: Ticket,
        frame: &'a Result<Bytes, Refusal>,
    ) -> Option<Scanned<'a, (Vec<Gap>, Vec<Cursor>)>> {
        let Scanned { messages, rest: Delivery { mut gaps, cursors, .. } } =
            scan(frame).map_err(|refusal| self.handle_failure(cx, ticket, refusal)).ok()?;
        if let Some(successor) = self.successor.as_mut().filter(|it| it.ticket == ticket) {
            successor.start = Some((cursors, cx.now.plus(HANDOVER_MAX)));
            if let Some(present) = self.present {
                cx.act(Action::AskCursors(present));
            }
            return None;
        }
        self.present.filter(|present| *present == ticket)?;
        gaps.retain_mut(|gap| {
            gap.from = gap.from.max(self.positions.of(gap.vbucket).0);
            self.positions.skip_to(gap.vbucket, gap.to)
        });
        Some(Scanned { messages, rest: (gaps, cursors) })
    }

    pub(super) fn end_frame(&mut self, cursors: &[Cursor]) {
        self.is_reading = false;
        cursors.iter().for_each(|cursor| _ = self.positions.skip_to(cursor.vbucket, cursor.offset));
    }

    fn handle_failure(&mut self, cx: &mut Context<'_>, ticket: Ticket, refusal: Refusal) {
        self.is_outdated |= self.successor.take_if(|it| it.ticket == ticket).is_some();
        self.present.take_if(|present| *present == ticket);
        self.paused_until = Some(cx.now.plus(RETRY_PAUSE));
        cx.act(Action::Close(ticket));
        cx.note(Note::Retries(refusal));
    }

    /// Lets a successor take over, and returns whether one has. With `is_unused`, no session needs the present subscription.
    pub(super) fn hand_over(&mut self, cx: &mut Context<'_>, is_unused: bool) -> bool {
        let Some((ahead, until)) = self.successor.as_mut().and_then(|it| it.start.as_mut()) else { return false };
        if is_unused {
            ahead.iter().for_each(|cursor| _ = self.positions.skip_to(cursor.vbucket, cursor.offset));
        }
        while ahead.pop_if(|cursor| self.positions.of(cursor.vbucket).0 >= cursor.offset).is_some() {}
        let is_reached = ahead.is_empty();
        let is_over = is_reached || cx.now >= *until;
        let Some(Successor { ticket, cover, .. }) = self.successor.take_if(|_| is_over) else { return false };
        self.close(cx);
        self.cover = cover;
        self.is_reading = false;
        if is_reached {
            self.present = Some(ticket)
        } else {
            cx.act(Action::Close(ticket))
        }
        true
    }

    pub(super) fn turn(&mut self, cx: &mut Context<'_>, host: Option<HostId>, may_read: bool) {
        self.paused_until.take_if(|until| *until <= cx.now);
        if self.wanted.is_empty() {
            self.cover = Cover::default();
            return self.close(cx);
        }
        if self.paused_until.is_none() {
            self.open_missing(cx, host);
        }
        if let Some(ticket) = self.present.filter(|_| may_read && !self.is_reading) {
            self.is_reading = true;
            cx.act(Action::Read(ticket));
        }
    }

    fn open_missing(&mut self, cx: &mut Context<'_>, host: Option<HostId>) {
        if self.present.is_none() && !self.cover.is_empty() {
            let cursor = |vbucket| Cursor { vbucket, offset: self.positions.of(vbucket).0, ..Cursor::default() };
            let cursors = (0..cx.settings.vbuckets.get().into()).map(cursor).collect();
            let resume =
                v1::Resume { cluster_id: cx.settings.cluster.0.to_vec().into(), cursors, ..v1::Resume::default() };
            let ticket = *self.present.insert(cx.ticket(host, None));
            self.is_reading = false;
            cx.act(Action::Open(ticket, open(self.cover.patterns(), Start::Resume(resume))));
        }
        if self.successor.is_none() && std::mem::take(&mut self.is_outdated) && self.wanted != self.cover {
            let ticket = cx.ticket(host, None);
            self.successor = Some(Successor { ticket, cover: self.wanted.clone(), start: None });
            cx.act(Action::Open(ticket, open(self.wanted.patterns(), Start::Live(v1::Live {}))));
            cx.act(Action::Read(ticket));
        }
    }

    pub(super) fn close(&mut self, cx: &mut Context<'_>) {
        let tickets = self.present.take().into_iter().chain(self.successor.take().map(|it| it.ticket));
        tickets.for_each(|ticket| cx.act(Action::Close(ticket)));
    }
}

impl Positions {
    pub(crate) fn of(&self, vbucket: u32) -> Offset {
        self.offsets.get(vbucket as usize).copied().unwrap_or_default()
    }

    /// Returns whether the position was lower.
    pub(crate) fn advance(&mut self, vbucket: u32, to: Offset) -> bool {
        let Some(id) = u16::try_from(vbucket).ok().filter(|_| self.of(vbucket) < to) else { return false };
        match self.offsets.get_mut(usize::from(id)) {
            Some(offset) => *offset = to,
            None => {
                self.offsets.resize(id.into(), Offset::ZERO);
                self.offsets.push(to);
            }
        }
        self.moved.iter_mut().for_each(|moved| _ = moved.insert(VBucketId(id)));
        true
    }

    fn skip_to(&mut self, vbucket: u32, offset: u64) -> bool {
        let has_moved = self.advance(vbucket, Offset(offset));
        self.has_skipped |= has_moved;
        has_moved
    }
}
