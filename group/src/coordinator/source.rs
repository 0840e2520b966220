//! The subscription from which a group gets its messages. When it ends, the group opens another one at its positions.

use std::time::Duration;

use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, Earliest, Live, Open, start};

use super::action::{Action, SourceId};
use super::context::Context;
use crate::group::Group;
use crate::options::{Options, Start};

/// The minimum time between two attempts to open the subscription.
const REOPEN_PERIOD: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Source {
    /// `None` while the group has no subscription.
    id: Option<SourceId>,
    /// Whether an [`Action::Read`] waits for its delivery.
    is_reading: bool,
    /// Whether the first delivery has confirmed the subscription.
    has_begun: bool,
    reopen_at: Timestamp,
}

impl Source {
    pub(super) fn id(&self) -> Option<SourceId> {
        self.id
    }

    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Opens a subscription whose first delivery has the positions of `start`, and requests that delivery.
    pub(super) fn open_at(&mut self, cx: &mut Context<'_>, options: &Options, start: Start) {
        let start = match start {
            Start::Live => start::Start::Live(Live {}),
            Start::Earliest => start::Start::Earliest(Earliest {}),
        };
        self.open(cx, options, start);
    }

    pub(super) fn note_delivery(&mut self) {
        self.is_reading = false;
        self.has_begun = true;
    }

    pub(super) fn close(&mut self, cx: &mut Context<'_>) {
        cx.out.extend(self.id.map(Action::Close));
        *self = Self { reopen_at: self.reopen_at, ..Self::default() };
    }

    /// Replaces a subscription with outdated patterns or positions in the next turn.
    pub(super) fn reopen(&mut self, cx: &mut Context<'_>) {
        self.close(cx);
        self.reopen_at = Timestamp::default();
    }

    /// Opens the subscription, or requests its next delivery. Returns the time of the next attempt to open it.
    pub(super) fn turn(&mut self, cx: &mut Context<'_>, group: &Group) -> Option<Timestamp> {
        match self.id {
            None if cx.now() < self.reopen_at => return Some(self.reopen_at),
            None => self.resume(cx, group),
            Some(id) if !self.is_reading && group.wants_more() => {
                self.is_reading = true;
                cx.out.push(Action::Read(id));
            }
            Some(_) => {}
        }
        None
    }

    fn resume(&mut self, cx: &mut Context<'_>, group: &Group) {
        let cursor = |(vbucket, lineage, offset): (VBucketId, Lineage, Offset)| v1::Cursor {
            vbucket: u32::from(vbucket.0),
            lineage: lineage.0,
            offset: offset.0,
            epoch: 0,
        };
        let cluster_id = cx.host.shard().cluster().0.to_vec().into();
        let resume =
            v1::Resume { cluster_id, cursors: group.positions().map(cursor).collect(), ..v1::Resume::default() };
        self.open(cx, group.options(), start::Start::Resume(resume));
    }

    fn open(&mut self, cx: &mut Context<'_>, options: &Options, start: start::Start) {
        let open = Open {
            patterns: options.patterns().to_vec(),
            key_partitions: options.key_partitions().to_vec(),
            start: Some(v1::Start { start: Some(start) }),
            name: format!("group {}", cx.site.name),
            ..Open::default()
        };
        let id = SourceId(cx.next_id());
        cx.out.extend([Action::Open(id, Box::new(open)), Action::Read(id)]);
        *self = Self { id: Some(id), is_reading: true, has_begun: false, reopen_at: cx.now().plus(REOPEN_PERIOD) };
    }
}
