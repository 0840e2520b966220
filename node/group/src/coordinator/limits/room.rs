//! The room of a running group: sets its limits from the memory of the nodes, and reports its demand to them.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::id::UserId;
use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;
use broky_proto::v1::ErrorCode;
use broky_records::Action::CountHeap;

use crate::coordinator::driver::{Action, Context, Settings};
use crate::group::Group;
use crate::limit::{Room, with_margin};
use crate::options::{BACKLOG_BYTES_MIN, Options, WhenFull};
use crate::rounds::{GroupShare, Rejects, ShareRoom, limit_for, working_bytes};

/// The node's budget learns of the memory of a coordinator's groups in steps of this size.
const STEP_BYTES: usize = 16 << 10;
/// A group with more unsaved jobs asks its replicas for their room. A burst could otherwise outgrow them before the first save.
const UNASKED_BYTES_MAX: usize = 4 << 20;
/// The memory of the lists and tables that a group needs from its first message on.
const WORK_BYTES: usize = 4 << 10;
/// A running group counts in its user's share with this much besides its backlog.
const CLAIM_BYTES_MIN: usize = 8 << 10;
/// The share learns of a backlog's size in steps of this size.
const CLAIM_STEP_BYTES: usize = 4 << 10;
/// A queue stays a rival for the room of its share this long after a push.
const RIVAL_TIME: Duration = Duration::from_secs(2);

/// The state with which a running group takes part in the rounds between nodes.
#[derive(Default)]
pub(crate) struct GroupRoom {
    /// The number of the group's updates that its demand reflects. `None` while the group has no demand, because it neither
    /// rejects nor has saved messages.
    updates: Option<u64>,
    /// The bytes that the group has read since the last report.
    pub(crate) arrived_bytes: usize,
    /// The group's part of [`Action::CountSaving`], as of the last report. Small batches count nothing, so they cause no action.
    pub(crate) saving_bytes: usize,
    /// The latest limit that the memory of the nodes has allowed. `None` before the first one.
    allowed_bytes: Option<usize>,
    /// The advice that the demand has for rejected producers.
    cure: String,
    /// The end of the history, as the demand has it.
    history_until: Option<i64>,
    /// The number of the group's updates for which each living node has had its gate.
    gated_updates: Option<u64>,
    /// The latest [`Action::Claim`].
    claimed_bytes: usize,
    /// The latest limit that the user's share has allowed. `None` outside shares.
    limit_in_share: Option<usize>,
    /// Until when a queue is a rival for the room of its share.
    rival_until: Timestamp,
}

/// The memory of all groups of a coordinator, besides their records.
#[derive(Default)]
pub(crate) struct Heap {
    pub(crate) bytes: usize,
    /// The figure in the node's budget. It is at least `bytes`, and does not change with each message.
    counted_bytes: usize,
    /// The latest [`Action::CountSaving`].
    saving_bytes: usize,
}

impl Heap {
    /// Replaces the memory of one group.
    pub(crate) fn replace(&mut self, of_group: &mut usize, bytes: usize, out: &mut Vec<Action>) {
        self.bytes = self.bytes - std::mem::replace(of_group, bytes) + bytes;
        let needed = self.bytes.next_multiple_of(STEP_BYTES);
        let slack = STEP_BYTES.min(needed);
        if !(needed..=needed + slack).contains(&self.counted_bytes) {
            self.counted_bytes = needed;
            out.push(Action::Records(CountHeap(needed)));
        }
    }

    /// Replaces the [`GroupRoom::saving_bytes`] of one group.
    pub(crate) fn replace_saving(&mut self, of_group: &mut usize, bytes: usize, out: &mut Vec<Action>) {
        if *of_group != bytes {
            self.saving_bytes = self.saving_bytes - std::mem::replace(of_group, bytes) + bytes;
            out.push(Action::CountSaving(self.saving_bytes));
        }
    }
}

/// The memory of a group besides its records, as the node's budget counts it.
pub(crate) fn heap_bytes(settings: &Settings, group: &Group) -> usize {
    let work = if group.jobs().is_empty() { 0 } else { WORK_BYTES };
    settings.group_bytes + group.position_bytes() + work + group.heap_bytes()
}

/// The limit of a group's backlog while the nodes have room.
pub(crate) fn backlog_bytes_max(settings: &Settings, options: &Options) -> usize {
    options.backlog_bytes_max().unwrap_or(settings.backlog_bytes_max)
}

/// Checks that the `backlog_max` of a creation or an update fits into the group's share. Members and producers skip this check,
/// because they must be able to create their group again after a change of the shares.
pub(crate) fn check_share(cx: &Context<'_>, options: &Options) -> Result<(), Refusal> {
    let Some(GroupShare { name, bytes_max, .. }) = cx.host.share_of(&cx.site.name) else { return Ok(()) };
    let Some(wanted) = options.backlog_bytes_max().filter(|wanted| *wanted > bytes_max) else { return Ok(()) };
    let reason = format!(
        "`backlog_max` is {wanted} bytes, but the share of {name} has {bytes_max} bytes; lower the one, or raise \
         the other in the access file"
    );
    Err(cx.refusal(ErrorCode::LimitExceeded, reason))
}

/// Whether a share can pay for its group to run.
pub(crate) fn can_run(share: GroupShare<'_>) -> bool {
    share.room.left_for(share.own_bytes) >= CLAIM_BYTES_MIN
}

/// The least limit of a group with members. The limit also bounds the running jobs, and members must be able to drain a full share.
/// All such groups together grow by an eighth of the share at most.
fn floor_bytes(share: GroupShare<'_>, backlog_bytes: usize) -> usize {
    let limit_bytes = share.room.limit_bytes + (share.bytes_max / 8).max(BACKLOG_BYTES_MIN);
    let left = ShareRoom { limit_bytes, ..share.room }.left_for(share.own_bytes);
    left.saturating_sub(CLAIM_BYTES_MIN).max(backlog_bytes).min(BACKLOG_BYTES_MIN)
}

/// The size to which jobs from a backup may fill a backlog, when its replicas allow `elsewhere` bytes. The margin is that of the whole
/// share, because the values and groups that were restored earlier have grown too.
fn restore_bytes(share: GroupShare<'_>, elsewhere: usize) -> usize {
    let limit_bytes = with_margin(share.room.limit_bytes);
    let here = ShareRoom { limit_bytes, ..share.room }.left_for(share.own_bytes);
    here.min(elsewhere.saturating_add(limit_bytes - share.room.limit_bytes))
}

/// Checks that this node can hold the backlog of a group with these options.
pub(crate) fn check_backlog_max(cx: &Context<'_>, options: &Options) -> Result<(), Refusal> {
    let wanted = backlog_bytes_max(cx.settings, options);
    let share = cx.host.shard().room().memory_bytes / 3;
    if wanted <= share {
        return Ok(());
    }
    let reason = format!(
        "`backlog_max` is {wanted} bytes, but the backlogs of a node may take {share} bytes, a third of its --memory; \
         lower the one, or raise the other"
    );
    Err(cx.refusal(ErrorCode::LimitExceeded, reason))
}

impl GroupRoom {
    pub(crate) fn has_demand(&self) -> bool {
        self.updates.is_some()
    }

    /// Whether the nodes pin each new message that the group must get, as of the latest [`GroupRoom::limits`].
    pub(crate) fn has_gates(&self, group: &Group) -> bool {
        group.options().when_full() != WhenFull::Reject || self.gated_updates == Some(group.timeline().updates)
    }

    /// The present limits of a group.
    pub(crate) fn limits(&mut self, cx: &mut Context<'_>, group: &Group, has_members: bool) -> Room {
        if !self.has_gates(group) && cx.with_demands(|all, site| all.has_gates(&site.name)) {
            self.gated_updates = self.updates;
        }
        let elsewhere =
            self.updates.and_then(|_| cx.with_demands(|all, site| all.limit_bytes(&site.name, has_members)));
        let elsewhere = elsewhere.unwrap_or(usize::MAX);
        let wanted = backlog_bytes_max(cx.settings, group.options());
        self.limit_in_share = cx.host.share_of(&cx.site.name).map(|share| {
            let here = share.room.left_for(share.own_bytes).saturating_sub(CLAIM_BYTES_MIN);
            here.min(elsewhere).max(if has_members { floor_bytes(share, group.backlog_bytes()) } else { 0 })
        });
        let allowed =
            wanted.min(self.limit_in_share.unwrap_or_else(|| self.common_limit(cx, group, has_members, elsewhere)));
        self.allowed_bytes = Some(allowed);
        let in_share = cx.host.share_of(&cx.site.name).map_or(0, |share| restore_bytes(share, elsewhere));
        Room {
            backlog_bytes: allowed,
            is_short: allowed < wanted,
            is_in_share: self.limit_in_share.is_some(),
            restore_bytes: in_share.min(with_margin(wanted)),
            outstanding_bytes: cx.settings.outstanding_bytes_max,
            unsaved_messages: cx.settings.unsaved_messages_max,
            step_jobs: cx.settings.step_jobs,
        }
    }

    /// The limit of a backlog outside the shares of users, when its replicas allow `elsewhere` bytes.
    fn common_limit(&self, cx: &Context<'_>, group: &Group, has_members: bool, elsewhere: usize) -> usize {
        let mut node = cx.host.shard().room();
        node.backlogs += usize::from(group.record_bytes() == 0);
        // The node's figure still has a batch that is committed since the last report.
        node.used_bytes = node.used_bytes.saturating_sub(self.saving_bytes) + group.uncommitted_bytes();
        // The node's budget does not count the latest arrivals yet. With them, each would raise its own limit.
        let counted_bytes = group.backlog_bytes().saturating_sub(self.arrived_bytes);
        let here = limit_for(&node, counted_bytes, has_members);
        let allowed = here.min(elsewhere);
        if Bug::ErodeBacklog.is_planted() {
            return allowed;
        }
        // At a full node, the limit would follow the backlog downwards with each finished job, and the next arrival would find no
        // room. So a group keeps a little of the room that it has had, and only growth meets the limit.
        let before = self.allowed_bytes.unwrap_or(if group.record_bytes() > 0 { usize::MAX } else { 0 });
        allowed.max(before.min(counted_bytes + working_bytes(&node)))
    }

    /// Counts a group in its user's share. Returns that user.
    fn claim(&mut self, cx: &mut Context<'_>, group: &Group) -> Option<UserId> {
        let share = cx.host.share_of(&cx.site.name);
        let bytes = share.map_or(0, |_| CLAIM_BYTES_MIN + group.backlog_bytes() / CLAIM_STEP_BYTES * CLAIM_STEP_BYTES);
        // The node forgets a claim when it loses the share, even briefly.
        let is_forgotten = share.is_some_and(|share| share.own_bytes < bytes);
        if std::mem::replace(&mut self.claimed_bytes, bytes) != bytes || is_forgotten {
            cx.out.push(Action::Claim(cx.site.name.clone(), bytes));
        }
        share.map(|share| UserId(share.room.user))
    }

    /// Reports the state of a group after a flush. `is_reading` says whether its subscription is open. `cure` is
    /// the advice for rejected producers.
    pub(crate) fn report(&mut self, cx: &mut Context<'_>, group: &Group, is_reading: bool, cure: &str) {
        let user = self.claim(cx, group);
        self.saving_bytes = if user.is_some() { 0 } else { group.uncommitted_bytes() / STEP_BYTES * STEP_BYTES };
        let options = group.options();
        let rejects = options.when_full() == WhenFull::Reject;
        let unsaved_bytes = group.jobs().unsaved().cost();
        let has_demand = rejects || group.record_bytes() > 0 || unsaved_bytes > UNASKED_BYTES_MAX;
        let arrived_bytes = std::mem::take(&mut self.arrived_bytes);
        if !has_demand && self.updates.is_none() {
            return;
        }
        let before = self.updates.replace(group.timeline().updates);
        let has_new_cure = self.cure != cure;
        if has_new_cure {
            cure.clone_into(&mut self.cure);
        }
        let history_until = group.timeline().history_until();
        let has_new_history = std::mem::replace(&mut self.history_until, history_until) != history_until;
        let message_bytes_max = backlog_bytes_max(cx.settings, options);
        let now = cx.now();
        if arrived_bytes > 0 {
            self.rival_until = now.plus(RIVAL_TIME);
        }
        let node = cx.host.shard().me().member.node;
        let is_due = cx.with_demands(|all, site| {
            if before.is_none() {
                all.open(&site.name, site.vbucket, site.epoch);
            }
            all.set_share(&site.name, user.map(|user| (user, group.record_bytes())));
            all.set_unsaved(&site.name, node, unsaved_bytes);
            let limited = || Rejects {
                patterns: options.patterns().to_vec(),
                key_partitions: options.key_partitions().to_vec(),
                message_bytes_max,
                cure: cure.to_owned(),
                history_until,
            };
            let has_changed = (before != self.updates || has_new_cure || has_new_history)
                && all.set_rejects(&site.name, rejects.then(limited));
            let mut free_bytes = group.free_bytes();
            if let Some(limit) = self.limit_in_share {
                let is_rival = now < self.rival_until || options.patterns() != [site.name.as_str()];
                let in_share = limit.saturating_sub(group.backlog_bytes());
                free_bytes = free_bytes.min(all.divide_share(&site.name, is_rival, in_share));
            }
            if !is_reading {
                all.keep_debt(now, &site.name);
            }
            let has_moved = all.update(now, &site.name, group.backlog_bytes(), free_bytes, arrived_bytes);
            before.is_none() || has_moved || has_changed
        });
        cx.out.extend(is_due.then_some(Action::RequestRound));
        if !has_demand {
            self.leave_rounds(cx);
        }
    }

    /// Removes the gates of a deleted group.
    pub(crate) fn close_gates(&self, cx: &mut Context<'_>) {
        if self.updates.is_some() && cx.with_demands(|all, site| all.set_rejects(&site.name, None)) {
            cx.out.push(Action::RequestRound);
        }
    }

    /// Ends the claim and the demand of a group that stops.
    pub(crate) fn end(&mut self, cx: &mut Context<'_>) {
        if std::mem::take(&mut self.claimed_bytes) > 0 {
            cx.out.push(Action::Claim(cx.site.name.clone(), 0));
        }
        self.leave_rounds(cx);
    }

    /// Takes a group out of the rounds, and leaves its gates to the next coordinator.
    fn leave_rounds(&mut self, cx: &mut Context<'_>) {
        if self.updates.take().is_some() {
            cx.with_demands(|all, site| all.close(&site.name));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_with_members_exceed_a_full_share_by_an_eighth_and_can_still_drain() {
        let room = ShareRoom { user: 1, limit_bytes: 16 << 20, used_bytes: 16 << 20 };
        let mut share = GroupShare { name: "ann", bytes_max: room.limit_bytes, room, own_bytes: CLAIM_BYTES_MIN };
        for _ in 0..2_000 {
            share.room.used_bytes += floor_bytes(share, 0);
        }
        assert_eq!(share.room.used_bytes, 18 << 20);
        assert_eq!(floor_bytes(share, 1 << 20), BACKLOG_BYTES_MIN);
    }

    #[test]
    fn budget_counts_many_small_backlogs_in_few_steps() {
        let mut heap = Heap::default();
        let mut out = Vec::new();
        let mut groups = [0; 1_024];
        groups.iter_mut().for_each(|group| heap.replace(group, 1_024, &mut out));
        assert!(matches!(out.last(), Some(Action::Records(CountHeap(0x10_0000)))));
        assert_eq!(out.len(), 64);
        for bytes in [2_000, 1_024].repeat(100) {
            heap.replace(&mut groups[0], bytes, &mut out);
        }
        assert_eq!(out.len(), 65);
        groups.iter_mut().for_each(|group| heap.replace(group, 0, &mut out));
        assert!(matches!(out.last(), Some(Action::Records(CountHeap(0)))));
    }
}
