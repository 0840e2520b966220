//! The subscription from which a group gets its messages. When it ends, the group opens another one at its positions.

use std::time::Duration;

use broky_proto::id::{Lineage, Offset, VBucketId};
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, Earliest, Live, Open, start};
use broky_records::Action;

use super::admission::Need;
use super::deliveries::DeliverySummary;
use crate::coordinator::driver::{Context, Ticket};
use crate::group::Group;
use crate::options::{Options, Start};
use crate::progress::Set;

/// The minimum time between two attempts to open the subscription.
const REOPEN_PERIOD: Duration = Duration::from_millis(100);
/// A subscription that has not begun, or not caught up, after this time no longer delays the subscriptions of other groups.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct LogReader {
    /// `None` while the group has no subscription.
    id: Option<Ticket>,
    /// Whether an [`Action::Read`] waits for its delivery.
    is_reading: bool,
    /// Whether the first delivery has confirmed the subscription.
    has_begun: bool,
    /// Whether the previous subscription has not begun in time.
    was_late: bool,
    /// The vbuckets in which the subscription has not reached the end of the log yet. `None` afterwards.
    behind: Option<Set>,
    reopen_at: Timestamp,
    permit: Permit,
}

/// A subscription at old positions needs a permit: see [`super::admission`].
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Permit {
    #[default]
    None,
    Wanted,
    Granted,
    /// The subscription is open, and has not begun.
    Opening {
        until: Timestamp,
    },
    /// The subscription has begun, and has not caught up.
    InUse {
        until: Timestamp,
    },
}

impl LogReader {
    pub(crate) fn id(&self) -> Option<Ticket> {
        self.id
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Whether the subscription has begun, or waits only for other groups.
    pub(crate) fn is_healthy(&self) -> bool {
        self.has_begun || self.permit == Permit::Wanted && !self.was_late
    }

    /// Whether the subscription has begun, and has sent fresh cursors or used up its time for that.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_begun && self.permit == Permit::None
    }

    /// Whether the group has read all messages from before the subscription.
    pub(crate) fn has_read_history(&self) -> bool {
        self.has_begun && self.behind.is_none()
    }

    /// Opens a subscription whose first delivery has the positions of `start`, and requests that delivery.
    pub(crate) fn open_at(&mut self, cx: &mut Context<'_>, options: &Options, start: Start) {
        let start = match start {
            Start::Live => start::Start::Live(Live {}),
            Start::Earliest => start::Start::Earliest(Earliest {}),
        };
        self.open(cx, options, start);
    }

    pub(crate) fn need(&self, has_members: bool) -> Need {
        match self.permit {
            Permit::None => Need::None,
            Permit::Wanted => Need::Permit { has_members },
            Permit::Granted | Permit::Opening { .. } | Permit::InUse { .. } => Need::Time,
        }
    }

    /// Lets the next turn open the subscription.
    pub(crate) fn grant_permit(&mut self) {
        if self.permit == Permit::Wanted {
            self.permit = Permit::Granted;
        }
    }

    pub(crate) fn note_delivery(&mut self, now: Timestamp, summary: &DeliverySummary) {
        self.is_reading = false;
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        match &mut self.behind {
            Some(behind) if is_first => behind.clone_from(&summary.cursors),
            Some(behind) if summary.is_at_end => behind.subtract(&summary.cursors),
            Some(_) | None => {}
        }
        self.behind.take_if(|behind| behind.is_empty());
        self.permit = match self.permit {
            Permit::Opening { .. } => Permit::InUse { until: now.plus(CATCH_UP_MAX) },
            Permit::InUse { .. } if self.behind.is_some() => self.permit,
            Permit::None | Permit::Wanted | Permit::Granted | Permit::InUse { .. } => Permit::None,
        };
    }

    pub(crate) fn ask_cursors(&self, cx: &mut Context<'_>) {
        if let Some(id) = self.id {
            cx.act(Action::AskCursors(id));
        }
    }

    pub(crate) fn close(&mut self, cx: &mut Context<'_>) {
        if let Some(id) = self.id {
            cx.act(Action::Close(id));
        }
        *self = Self { reopen_at: self.reopen_at, ..Self::default() };
    }

    /// Replaces a subscription with outdated patterns or positions in the next turn.
    pub(crate) fn reopen(&mut self, cx: &mut Context<'_>) {
        self.close(cx);
        self.reopen_at = Timestamp::default();
    }

    /// Opens the subscription, or requests its next delivery. Returns the time of the next attempt to open it.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>, group: &Group) -> Option<Timestamp> {
        match self.permit {
            Permit::InUse { until } if until <= cx.now() => self.permit = Permit::None,
            // A vbucket is not available. The group queues again, because each open subscription takes memory.
            Permit::Opening { until } if until <= cx.now() => {
                self.close(cx);
                self.was_late = true;
            }
            Permit::None | Permit::Wanted | Permit::Granted | Permit::Opening { .. } | Permit::InUse { .. } => {}
        }
        match self.id {
            None if cx.now() < self.reopen_at => return Some(self.reopen_at),
            None if self.permit == Permit::Granted => self.resume(cx, group),
            None => self.permit = Permit::Wanted,
            Some(id) if !self.is_reading && group.wants_more() => {
                self.is_reading = true;
                cx.act(Action::Read(id));
            }
            Some(_) => {}
        }
        None
    }

    fn resume(&mut self, cx: &mut Context<'_>, group: &Group) {
        let cluster_id = cx.host.shard().cluster().0.to_vec().into();
        let resume = v1::Resume { cluster_id, cursors: cursors_of(group), ..v1::Resume::default() };
        self.open(cx, group.options(), start::Start::Resume(resume));
        self.permit = Permit::Opening { until: cx.now().plus(CATCH_UP_MAX) };
    }

    fn open(&mut self, cx: &mut Context<'_>, options: &Options, start: start::Start) {
        let behind = (!matches!(start, start::Start::Live(_))).then(Set::default);
        let open = Open {
            patterns: options.patterns().to_vec(),
            key_partitions: options.key_partitions().to_vec(),
            start: Some(v1::Start { start: Some(start) }),
            name: format!("group {}", cx.site.name),
            ..Open::default()
        };
        let id = cx.next_id();
        cx.act(Action::Open(id, Box::new(open)));
        cx.act(Action::Read(id));
        let reopen_at = cx.now().plus(REOPEN_PERIOD);
        *self = Self { id: Some(id), is_reading: true, behind, reopen_at, ..Self::default() };
    }
}

/// The positions from which a group reads on.
pub(crate) fn cursors_of(group: &Group) -> Vec<v1::Cursor> {
    let cursor = |(vbucket, lineage, offset): (VBucketId, Lineage, Offset)| v1::Cursor {
        vbucket: u32::from(vbucket.0),
        lineage: lineage.0,
        offset: offset.0,
        epoch: 0,
    };
    group.positions().map(cursor).collect()
}
