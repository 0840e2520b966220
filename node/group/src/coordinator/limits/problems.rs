//! Finds what keeps a group from working normally, for its report and for the log.

use std::borrow::Cow;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::time::Timestamp;

use super::room::backlog_bytes_max;
use crate::coordinator::driver::{Context, Note, Settings};
use crate::group::Group;
use crate::limit::Stop;
use crate::options::WhenFull;
use crate::stats::Stats;

/// A loss counts as a problem for this long.
const LOSS_SHOWN: Duration = Duration::from_secs(60);
/// The log has each problem of a group at most once in this time.
const LOG_PERIOD: Duration = Duration::from_secs(60);

/// A kind of problem.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Problem {
    Rejecting,
    Dropping,
    Oversized,
    NoRoom,
    NotReading,
    MissingZone,
    DeadLetters,
    Failing,
    Hanging,
    Abandoned,
    Stopped(Stop),
}

/// The facts about a group that only its coordinator knows.
pub(crate) struct Facts<'a> {
    /// The backlog's limit while the nodes have room.
    pub(crate) backlog_bytes_max: usize,
    /// Whether the group's subscription has begun, or waits only for other groups.
    pub(crate) is_reading: bool,
    /// Why the latest dead letters are not committed.
    pub(crate) dead_letter_failure: Option<&'a str>,
}

/// The problems of one group.
#[derive(Default)]
pub(crate) struct Problems {
    /// The problems of the last check.
    found: Vec<Problem>,
    /// The texts of the problems that the last two checks have both found.
    pub(crate) shown: Vec<String>,
    logged: Vec<(Problem, Timestamp)>,
    stats: Stats,
    dropped_at: Option<Timestamp>,
    oversized_at: Option<Timestamp>,
    /// While the group rejects pushes: the cause and the cure. Otherwise empty.
    pub(crate) cure: Cow<'static, str>,
}

/// Whether the nodes reject pushes for this group. Members free some room all the time, so the backlog need not be quite full.
pub(crate) fn is_rejecting(group: &Group) -> bool {
    group.options().when_full() == WhenFull::Reject && is_full(group)
}

/// Why a backlog is full, and how to make room. `is_stalled` says that the group has settled nothing for a while.
pub(crate) fn why_full(cx: &Context<'_>, group: &Group, is_stalled: bool) -> Cow<'static, str> {
    let cause = cause_and_cure(cx, group, is_stalled);
    if group.members().next().is_some() { cause } else { format!("{cause}; {}", if_unused(cx)).into() }
}

fn if_unused(cx: &Context<'_>) -> String {
    format!("if the group is unused, run `broky groups delete {}`", cx.site.name)
}

/// Whether a group seems forgotten. A rejecting one says so while it still has room, because it will stop its producers.
fn is_abandoned(cx: &Context<'_>, group: &Group) -> bool {
    let Some(idle) = group.idle_for(cx.now()).filter(|_| group.members().next().is_none()) else { return false };
    let options = group.options();
    let is_filling = options.when_full() == WhenFull::Reject && group.backlog_bytes() > group.backlog_bytes_max() / 2;
    let is_overdue = options.idle.is_none() && idle >= cx.settings.idle_max;
    (is_filling || is_overdue) && !is_rejecting(group)
}

fn cause_and_cure(cx: &Context<'_>, group: &Group, is_stalled: bool) -> Cow<'static, str> {
    let is_short = group.backlog_bytes_max() < backlog_bytes_max(cx.settings, group.options());
    let Some(share) = cx.host.share_of(&cx.site.name).filter(|_| is_short) else {
        return why_full_without_share(cx.settings, group, is_stalled).into();
    };
    let cause = if share.room.limit_bytes < share.bytes_max {
        "is not free yet, because older data of other users fills the node: remove that, or raise --memory"
    } else {
        "is full: finish or remove jobs, remove values, or raise the share in the access file"
    };
    format!("the share of {} ({} bytes) {cause}", share.name, share.bytes_max).into()
}

fn why_full_without_share(settings: &Settings, group: &Group, is_stalled: bool) -> &'static str {
    let jobs = group.jobs();
    let is_most = |count: usize| 2 * count > jobs.len();
    if is_most(jobs.dead_len()) {
        "most jobs are dead letters: retry or delete them"
    } else if group.backlog_bytes_max() < backlog_bytes_max(settings, group.options()) / 2 {
        "other groups use the memory of the nodes: raise --memory, or delete unused groups"
    } else if is_most(jobs.memos_len()) {
        "most of it keeps the names of finished jobs: shorten their window, or raise backlog_max"
    } else if is_most(jobs.scheduled_len() + jobs.delayed_len()) {
        "most jobs are not due yet: raise backlog_max"
    } else if group.options().is_paused() {
        "the group is paused: raise its rate"
    } else if group.members().next().is_none() {
        "no member runs: start one, or raise backlog_max"
    } else if group.options().rate.is_some() {
        "the group has a rate: raise that, or backlog_max"
    } else if is_stalled && jobs.in_flight().jobs > 0 {
        "the members finish no job; one that pushes to this group before its ack waits for itself: ack first, push to \
             another group, or raise backlog_max"
    } else if group.options().fair.has_limit() && jobs.first_queued().is_none() {
        "the waiting partitions are at their limit: raise `fair`, or backlog_max"
    } else {
        "add members, or raise backlog_max"
    }
}

fn is_full(group: &Group) -> bool {
    group.backlog_bytes() >= group.backlog_bytes_max() - group.backlog_bytes_max() / 16
}

/// The name of a member that has missed a deadline and has settled nothing since, and the late message.
fn hanging(group: &Group) -> Option<(String, (VBucketId, Offset))> {
    group.members().filter(|member| member.is_silent).find_map(|member| Some((member.name, member.hangs_on?)))
}

impl Problems {
    pub(crate) fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// Checks a group, and logs its lasting problems. Call this about once a second.
    pub(crate) fn check(&mut self, cx: &mut Context<'_>, group: &Group, facts: &Facts<'_>) {
        let now = cx.now();
        let before = std::mem::replace(&mut self.stats, group.stats());
        self.dropped_at = (self.stats.dropped > before.dropped).then_some(now).or(self.dropped_at);
        self.oversized_at = (self.stats.oversized > before.oversized).then_some(now).or(self.oversized_at);
        let is_stalled = self.stats.acks + self.stats.dead_letters == before.acks + before.dead_letters;
        let cure = why_full(cx, group, is_stalled);
        self.cure = if is_rejecting(group) { cure.clone() } else { "".into() };
        if is_rejecting(group) || self.stats.rejected > before.rejected {
            cx.note(Note::Rejects { cure: cure.to_string() });
        }
        if self.stats.dropped > before.dropped {
            cx.note(Note::Drops { cure: cure.to_string() });
        } else if self.stats.oversized > before.oversized {
            cx.note(Note::Drops { cure: "a message exceeds backlog_max: raise that".to_owned() });
        }
        let is_abandoned = is_abandoned(cx, group);
        if is_abandoned {
            cx.note(Note::Abandoned { cure: format!("start a member; {}", if_unused(cx)) });
        }
        let is_recent = |at: Option<Timestamp>| at.is_some_and(|at| now.since(at) < LOSS_SHOWN);
        let conditions = [
            (is_rejecting(group), Problem::Rejecting),
            (is_recent(self.dropped_at), Problem::Dropping),
            (is_recent(self.oversized_at), Problem::Oversized),
            (
                (is_full(group) || is_recent(self.dropped_at))
                    && group.backlog_bytes_max() < facts.backlog_bytes_max
                    && cx.host.share_of(&cx.site.name).is_none(),
                Problem::NoRoom,
            ),
            (!facts.is_reading, Problem::NotReading),
            (group.jobs().missing_zone().is_some(), Problem::MissingZone),
            (facts.dead_letter_failure.is_some(), Problem::DeadLetters),
            (group.failing().is_some(), Problem::Failing),
            (hanging(group).is_some(), Problem::Hanging),
            (is_abandoned, Problem::Abandoned),
        ];
        let found = conditions.into_iter().filter_map(|(applies, problem)| applies.then_some(problem));
        let earlier = std::mem::replace(&mut self.found, found.chain(group.stop().map(Problem::Stopped)).collect());
        // Thousands of groups can be abandoned for months, so each says it only once.
        self.logged
            .retain(|(problem, at)| now.since(*at) < LOG_PERIOD || is_abandoned && *problem == Problem::Abandoned);
        self.shown.clear();
        for problem in self.found.iter().copied().filter(|problem| earlier.contains(problem)) {
            let text = Self::text(cx, problem, group, facts, &cure);
            if !self.logged.iter().any(|(logged, _)| *logged == problem) {
                cx.note(Note::Problem(text.clone()));
                self.logged.push((problem, now));
            }
            self.shown.push(text);
        }
    }

    fn text(cx: &Context<'_>, problem: Problem, group: &Group, facts: &Facts<'_>, cure: &str) -> String {
        let (limit, wanted) = (group.backlog_bytes_max(), facts.backlog_bytes_max);
        match problem {
            Problem::Rejecting => format!("the backlog is full, so the nodes reject matching pushes; {cure}"),
            Problem::Dropping => format!("the backlog was full, so the group has dropped its oldest messages; {cure}"),
            Problem::Oversized => {
                format!("a message larger than backlog_max ({wanted} bytes) was dropped; raise backlog_max")
            }
            Problem::NoRoom => format!(
                "the backlogs of all groups fill a third of a node's memory, so this one is limited to {limit} of {wanted} \
                 bytes; raise --memory, or delete unused groups"
            ),
            Problem::NotReading => {
                "a vbucket is not available, so the group reads nothing; see `broky status`".to_owned()
            }
            Problem::MissingZone => format!(
                "the coordinator lacks the time zone {:?}, so schedules in it can run at wrong hours; update the zone \
                 data of all nodes",
                group.jobs().missing_zone().unwrap_or_default()
            ),
            Problem::DeadLetters => {
                let cause = facts.dead_letter_failure.unwrap_or_default();
                format!("dead letters are not stored: {cause}; remove the cause, or set another dead_letter_key")
            }
            Problem::Failing => {
                let Some(message) = group.failing() else { unreachable!("the check has just found the message") };
                format!(
                    "message {}:{} has failed {} times, and is retried without an end; correct the handler, or set \
                     max_attempts",
                    message.vbucket, message.offset, message.failures
                )
            }
            Problem::Hanging => {
                let Some((name, (vbucket, offset))) = hanging(group) else {
                    unreachable!("the check has just found the member")
                };
                format!(
                    "member {name:?} has missed the deadline of message {vbucket}:{offset}, and has settled nothing \
                     since; restart it if it hangs, or raise ack_deadline_ms for long work"
                )
            }
            Problem::Abandoned => {
                let outcome = match group.options().when_full() {
                    WhenFull::Reject => "reject matching pushes",
                    WhenFull::DropOldest => "drop its oldest messages",
                };
                format!("no member runs, and the group will {outcome} when it is full; start a member; {}", if_unused(cx))
            }
            Problem::Stopped(Stop::Backlog) => {
                format!("the backlog is full, and further messages wait in the log until it evicts them; {cure}")
            }
            Problem::Stopped(Stop::Unsaved) => {
                "messages arrive faster than the group saves them, and wait in the log; see `broky status`".to_owned()
            }
            Problem::Stopped(Stop::Outstanding) => {
                "the members hold as many bytes as they may; settle messages sooner, or raise backlog_max".to_owned()
            }
            Problem::Stopped(Stop::UnreadLease) => {
                "after a failover, the partition of a running job is unknown, so `fair` delays all deliveries until that \
                 job is read or ends; see `broky status`"
                    .to_owned()
            }
            Problem::Stopped(Stop::Suspect) => {
                "members have died or hung repeatedly, so they get the suspect messages a few at a time".to_owned()
            }
        }
    }
}
