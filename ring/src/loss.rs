//! The record of losses, which is part of the cluster's state.
//!
//! A vbucket has a *loss* when it begins a new [lineage](crate::lineage). The raft entry that begins the lineage also records
//! the loss, so no death of a node can hide it. Only the shards know which copy is left. The leader adds that later, with the
//! date ([`Command::NoteLosses`](crate::command::Command::NoteLosses)).
//!
//! The recent losses form a *report*, which ends a day after the last one. The state has no clock, and wall clocks can be wrong.
//! So the nodes count the hours by elapsed time ([`Command::AgeLosses`](crate::command::Command::AgeLosses)). A restart of all
//! nodes loses a part of one hour, and so only prolongs the report. Afterwards, the record keeps the date.
//!
//! **Invariant:** from [`Level::LOSSES`](crate::level::Level::LOSSES) on, each loss stays in the report for [`REPORT_HOURS`].
//! A stored log can have entries from below that level. Their replay records nothing, as when they were first applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broky_proto::id::{Lineage, MapVersion, VBucketId};
use serde::{Deserialize, Serialize};

/// A report ends this many hours after its last loss.
pub const REPORT_HOURS: u8 = 24;
/// A report names this many groups, and one more to show that the list is incomplete.
pub const GROUPS_MAX: usize = 100;

/// The recent losses of a cluster, and the date of the last one.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Losses {
    /// Empty when no report is open.
    vbuckets: BTreeMap<VBucketId, Loss>,
    /// The groups that have started without their records during the report.
    groups: BTreeSet<String>,
    /// The whole hours since the last change of `vbuckets`.
    hours: u8,
    /// The entry that has begun the present hour.
    hour_began: MapVersion,
    /// `None` without a loss, and from each loss until a node has dated it.
    last_unix_s: Option<i64>,
}

/// The loss of one vbucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Loss {
    /// The lineage that follows the loss.
    pub lineage: Lineage,
    /// `kept` is the result of all losses from this lineage up to `lineage`. A copy tells nothing about the start of its own lineage.
    pub first: Lineage,
    /// The data with which `lineage` begins.
    pub kept: Kept,
}

/// The data that a vbucket has kept after a loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Kept {
    /// The recovery still runs, or its leader has died before its note. All data may be lost.
    Unknown,
    /// The best copy. It may lack the newest messages.
    Copy {
        /// The messages in its log.
        messages: u64,
        /// Its retained values, with the records of groups and of MQTT.
        values: u64,
    },
    /// No copy was left.
    Nothing,
}

impl Loss {
    /// The loss before `lineage`, while its result is unknown.
    #[must_use]
    pub fn unknown(lineage: Lineage) -> Self {
        Self { lineage, first: lineage, kept: Kept::Unknown }
    }

    /// The result of a recovery that has opened `lineage` with a log of the lineage `former`.
    #[must_use]
    pub fn recovered(Range { start: former, end: lineage }: Range<Lineage>, kept: Kept) -> Self {
        Self { lineage, first: lineage.min(after(former)), kept }
    }

    /// Combines two losses of one vbucket. The first loss of all copies stays, because no later recovery brings that data back.
    /// For the same reason, an unknown result stays until a copy from before that loss appears. Otherwise the later loss counts.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        match (self.kept, other.kept) {
            (Kept::Nothing, _) => self,
            (_, Kept::Nothing) => other,
            (Kept::Copy { .. }, _) if other.lineage <= self.lineage => self,
            (Kept::Copy { .. }, Kept::Copy { .. }) if other.first <= after(self.lineage) => {
                Self { first: self.first.min(other.first), ..other }
            }
            (Kept::Copy { .. }, _) => other,
            (Kept::Unknown, Kept::Copy { .. }) if other.first <= self.first => {
                let rest = Self { first: self.first.max(after(other.lineage)), ..self };
                if other.lineage < self.lineage { rest } else { other }
            }
            (Kept::Unknown, _) => Self { lineage: self.lineage.max(other.lineage), ..self },
        }
    }
}

impl Losses {
    /// The losses of the open report.
    #[must_use]
    pub fn vbuckets(&self) -> &BTreeMap<VBucketId, Loss> {
        &self.vbuckets
    }

    /// The groups of the open report. More than [`GROUPS_MAX`] mean that the list is incomplete.
    #[must_use]
    pub fn groups(&self) -> &BTreeSet<String> {
        &self.groups
    }

    /// When the last recovery was noted, in seconds since the Unix epoch. `None` without a loss, and until the first note of one.
    #[must_use]
    pub fn last_unix_s(&self) -> Option<i64> {
        self.last_unix_s
    }

    /// Names the present hour of the report. `None` when no report is open.
    #[must_use]
    pub fn hour(&self) -> Option<MapVersion> {
        (!self.vbuckets.is_empty()).then_some(self.hour_began)
    }

    /// Whether a note of this loss would change the record.
    #[must_use]
    pub fn lacks(&self, vbucket: VBucketId, loss: Loss) -> bool {
        self.vbuckets.get(&vbucket).is_none_or(|known| known.merge(loss) != *known)
    }

    /// Whether a note of this group would change the record.
    #[must_use]
    pub fn lacks_group(&self, name: &str) -> bool {
        self.hour().is_some() && self.groups.len() <= GROUPS_MAX && !self.groups.contains(name)
    }

    /// Whether the group `name`, whose records are in `vbucket`, may have lost them during the report.
    #[must_use]
    pub fn has_group(&self, name: &str, vbucket: VBucketId) -> bool {
        let has_no_copy = self.vbuckets.get(&vbucket).is_some_and(|loss| !matches!(loss.kept, Kept::Copy { .. }));
        self.groups.contains(name) || self.groups.len() > GROUPS_MAX && has_no_copy
    }

    /// Adds a loss, and begins the report's day again.
    pub(crate) fn add(&mut self, now: MapVersion, vbucket: VBucketId, loss: Loss) {
        self.vbuckets.entry(vbucket).and_modify(|known| *known = known.merge(loss)).or_insert(loss);
        self.hours = 0;
        self.hour_began = now;
        self.last_unix_s = None;
    }

    pub(crate) fn add_group(&mut self, name: String) {
        if self.lacks_group(&name) {
            self.groups.insert(name);
        }
    }

    /// Sets the date of the last loss, unless it has one.
    pub(crate) fn date(&mut self, unix_s: i64) {
        if self.hour().is_some() {
            self.last_unix_s.get_or_insert(unix_s);
        }
    }

    /// Ends the present hour. The last one ends the report.
    pub(crate) fn end_hour(&mut self, now: MapVersion) {
        self.hours += 1;
        self.hour_began = now;
        if self.hours >= REPORT_HOURS {
            *self = Self { last_unix_s: self.last_unix_s, ..Self::default() };
        }
    }

    /// Whether this record, which follows `earlier`, still has each loss that is younger than a day.
    pub(crate) fn continues(&self, earlier: &Self) -> bool {
        let is_due = earlier.hours + 1 == REPORT_HOURS;
        is_due || earlier.vbuckets.iter().all(|(vbucket, loss)| !self.lacks(*vbucket, *loss))
    }
}

fn after(lineage: Lineage) -> Lineage {
    Lineage(lineage.0.saturating_add(1))
}
