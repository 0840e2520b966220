//! The members of a consumer group. They share the messages, and record each delivery and each settlement.
//!
//! Each member has its own client, thread and runtime. To simulate the death of a member, the harness drops the
//! member's runtime. All tasks of the client stop at once, and its connections close. For the nodes, the effect is that
//! of a killed process: messages stay unsettled, and the latest settlements can be lost.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broky_client::{Client, GroupError, GroupEvent, GroupMember, GroupMessage, GroupStart, WhenFull};
use broky_proto::id::{Lineage, Token, VBucketCount};
use broky_proto::system::group_partition;
use broky_ring::lineage::STRETCH_BITS;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use rustc_hash::FxHashSet;
use tokio::sync::watch;

use super::arena::Arena;
use super::setup::Setup;
use super::verdict::Violations;
use super::workload::{Stamp, Workload, checksum, hash64};
use crate::error::HarnessError;
use crate::history::{
    self, Decision, Event, GapReason, GroupDeliver, GroupGap, GroupJoin, GroupLeave, GroupSettle, LeaveReason,
};
use crate::journal::{Folder, Journal};
use crate::secure::connect;

pub(super) const GROUP: &str = "chaos";
/// The key_partition of the records in which the group stores its progress. The group's coordinator is the leader of
/// this key_partition's vbucket.
pub(super) const RECORDS: &str = "!system/group/chaos";
/// The time that a member has to settle a message.
const ACK_DEADLINE: Duration = Duration::from_secs(10);
/// The longest time that a member works on a message.
const WORK_MAX: Duration = Duration::from_millis(20);
/// The most unsettled messages that a member can have at a time.
const CREDIT: u64 = 32;
/// The pause after a failed attempt to join the group.
const REJOIN_PAUSE: Duration = Duration::from_millis(100);
/// How often a wait checks its condition.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// When the members settle no new message for this time, the harness stops waiting for unsettled messages. The time is
/// longer than `ACK_DEADLINE`, so the group can redeliver a message before the harness gives up.
const PATIENCE: Duration = Duration::from_secs(20);

/// The running members of the group.
#[derive(Debug)]
pub(super) struct Members {
    phase: watch::Sender<Phase>,
    shared: Arc<Shared>,
    is_sparse: bool,
    /// The group skips the messages that were pushed before this time, because of a seek.
    since: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// If the scenario sets `member_life_max`, members leave or die at random, and new members replace them.
    Changing,
    /// All members leave, and no member joins.
    Absent,
    /// No member leaves or dies.
    Staying,
    /// The harness no longer waits for unsettled messages, and all members leave.
    Over,
}

#[derive(Default, Debug)]
struct Shared {
    /// Vbucket and offset of each settled message.
    settled: Mutex<FxHashSet<(u16, u64)>>,
    /// The number of members that have joined, or try to.
    present: AtomicUsize,
    /// Memberships that ended with an error.
    refused: Mutex<Violations>,
}

impl Members {
    /// Starts the members. They join in the background, and read from the oldest message on.
    ///
    /// # Errors
    /// When a thread cannot be started, or the history cannot be written.
    pub(super) fn start(
        setup: &Setup,
        addresses: &[String],
        folder: &Folder,
        cluster: &str,
    ) -> Result<Self, HarnessError> {
        let (phase, is_sparse) = (watch::Sender::new(Phase::Changing), setup.group.is_sparse);
        let members = Self { phase, shared: Arc::default(), is_sparse, since: None };
        let journal = (setup.group.members > 0).then(|| folder.journal("members")).transpose()?;
        for (number, journal) in (0..setup.group.members).zip(journal.iter().cycle()) {
            let mut addresses = addresses.to_vec();
            let first = number % addresses.len().max(1);
            addresses.rotate_left(first);
            let seat = Seat {
                number,
                addresses,
                cluster: cluster.to_owned(),
                journal: journal.clone(),
                pattern: if is_sparse { "*00" } else { "*" },
                life_max: setup.group.member_life_max,
                random: SmallRng::seed_from_u64(setup.conditions.seed ^ (number as u64) << 32),
                phase: members.phase.subscribe(),
                shared: Arc::clone(&members.shared),
            };
            let thread = std::thread::Builder::new().name(format!("member-{number}"));
            thread.spawn(move || seat.run()).map_err(HarnessError::io("start a thread"))?;
        }
        Ok(members)
    }

    /// From now on, no member leaves or dies.
    pub(super) fn stay(&self) {
        self.phase.send_replace(Phase::Staying);
    }

    /// Makes all members leave, and waits until they have left. New members join after [`Members::stay`].
    pub(super) async fn dismiss(&self) {
        self.phase.send_replace(Phase::Absent);
        let since = Instant::now();
        while self.shared.present.load(Ordering::SeqCst) > 0 && since.elapsed() < PATIENCE {
            tokio::time::sleep(POLL_PERIOD).await;
        }
    }

    /// Notes a seek to the messages that are pushed from the time `since` on. The members must settle these again.
    pub(super) fn expect_since(&mut self, since: Instant) {
        self.since = Some(since);
        self.shared.settled().clear();
    }

    /// Vbucket and offset of the group's messages that were pushed successfully, and that no member has settled.
    pub(super) fn unsettled(&self, workload: &Workload) -> Vec<(u16, u64)> {
        let mut unsettled = Vec::new();
        workload.for_each(|attempt| {
            let is_matched = !self.is_sparse || attempt.sequence.0 > 0 && attempt.sequence.0.is_multiple_of(100);
            let position = attempt.position.filter(|_| is_matched && Some(attempt.pushed) >= self.since);
            unsettled.extend(position.map(|position| (position.vbucket.0, position.offset.0)));
        });
        self.remove_settled(&mut unsettled);
        unsettled
    }

    pub(super) fn remove_settled(&self, messages: &mut Vec<(u16, u64)>) {
        let settled = self.shared.settled();
        messages.retain(|message| !settled.contains(message));
    }

    /// Waits until the members have settled every message that was pushed successfully before this call, or until
    /// [`PATIENCE`] passes without progress. Returns the number of unsettled messages.
    pub(super) async fn catch_up(&self, workload: &Workload) -> usize {
        let mut missing = self.unsettled(workload);
        let (mut known, mut since) = (missing.len(), Instant::now());
        while !missing.is_empty() && since.elapsed() < PATIENCE {
            tokio::time::sleep(POLL_PERIOD).await;
            self.remove_settled(&mut missing);
            if missing.len() != known {
                (known, since) = (missing.len(), Instant::now());
            }
        }
        missing.len()
    }

    /// Waits until the members have caught up. Then all members leave.
    pub(super) async fn drain(&self, workload: &Workload) {
        if self.phase.receiver_count() == 0 {
            return;
        }
        self.catch_up(workload).await;
        // When the coordinator has missed a settlement, it redelivers the message after `ACK_DEADLINE`. Wait until the
        // deadline has passed, so that the history contains these redeliveries.
        tokio::time::sleep(ACK_DEADLINE + Duration::from_secs(1)).await;
        self.phase.send_replace(Phase::Over);
        self.phase.closed().await;
    }

    /// The memberships that the broker ended with an error.
    pub(super) fn refused(&self) -> Violations {
        self.shared.refused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Shared {
    fn settled(&self) -> MutexGuard<'_, FxHashSet<(u16, u64)>> {
        self.settled.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A thread that runs one group member at a time. When the member leaves or dies, the thread starts a new member.
struct Seat {
    number: usize,
    addresses: Vec<String>,
    cluster: String,
    journal: Journal,
    pattern: &'static str,
    /// The longest time that a member stays. `None` when members stay for the whole run.
    life_max: Option<Duration>,
    random: SmallRng,
    phase: watch::Receiver<Phase>,
    shared: Arc<Shared>,
}

impl Seat {
    fn run(mut self) {
        // Start one member after another, until the run is over or the harness drops `Members`. The drop makes
        // `has_changed` fail.
        for life in 0.. {
            if *self.phase.borrow() == Phase::Over || self.phase.has_changed().is_err() {
                return;
            }
            if *self.phase.borrow() == Phase::Absent {
                std::thread::sleep(POLL_PERIOD);
                continue;
            }
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            // Building a runtime can fail while the process is out of file descriptors. Retry until one is free.
            let Ok(runtime) = runtime else { continue };
            let name = format!("member-{}-{life}", self.number);
            // The end of `block_on` simulates the end of the member's process: the client's tasks no longer run.
            // Dropping the runtime then closes the client's connections.
            self.shared.present.fetch_add(1, Ordering::SeqCst);
            runtime.block_on(self.live(&name));
            self.shared.present.fetch_sub(1, Ordering::SeqCst);
        }
    }

    async fn live(&mut self, name: &str) {
        let (client, mut member) = match self.join().await {
            Ok(joined) => joined,
            Err(error) => {
                self.note_refused(name, &error);
                return tokio::time::sleep(REJOIN_PAUSE).await;
            }
        };
        self.journal.note(Event::GroupJoin(GroupJoin {
            member: name.to_owned(),
            group: GROUP.to_owned(),
            cluster: self.cluster.clone(),
            patterns: vec![self.pattern.to_owned()],
            start: history::GroupStart::Earliest,
            ack_deadline_ms: u64::try_from(ACK_DEADLINE.as_millis()).unwrap_or(u64::MAX),
        }));
        let life = self.life_max.map(|max| {
            let reason = if self.random.random() { LeaveReason::Left } else { LeaveReason::Died };
            (self.random.random_range(Duration::ZERO..=max), reason)
        });
        let mut phase = self.phase.clone();
        let reason = tokio::select! {
            reason = end(&mut phase, life) => reason,
            error = self.work(name, &mut member) => {
                // `PositionLost` means that all replicas of the group's progress are lost. The checker judges such
                // losses, so do not count the error here. A new member replaces this one.
                if error != GroupError::PositionLost {
                    self.note_refused(name, &error);
                }
                LeaveReason::Refused
            }
        };
        // Do not `await` between the `select!` and this line. An `await` would let the client's tasks run, so a member
        // that has just "died" could still send data.
        self.journal.note(Event::GroupLeave(GroupLeave { member: name.to_owned(), reason }));
        match reason {
            LeaveReason::Done | LeaveReason::Left => {
                member.leave().await;
                client.close().await;
            }
            LeaveReason::Died | LeaveReason::Refused => {}
        }
    }

    async fn join(&self) -> Result<(Client, GroupMember), GroupError> {
        let client = connect(self.addresses.clone()).await.map_err(GroupError::Connect)?;
        let group = || {
            client.group(GROUP, [self.pattern]).start(GroupStart::Earliest).ack_deadline(ACK_DEADLINE).credit(CREDIT)
        };
        // The group must not slow the producers of a scenario, unless that scenario has changed the policy.
        let member = match group().when_full(WhenFull::DropOldest).await {
            Err(GroupError::Mismatch(_)) => group().await?,
            joined => joined?,
        };
        Ok((client, member))
    }

    /// Processes messages until the membership ends with an error.
    async fn work(&mut self, name: &str, member: &mut GroupMember) -> GroupError {
        loop {
            match member.next().await {
                Some(Ok(GroupEvent::Message(message))) => self.process(name, message).await,
                Some(Ok(GroupEvent::Gap(gap))) => {
                    let broky_client::Gap { vbucket, from, to, .. } = gap;
                    let reason = GapReason::from(gap.reason);
                    self.journal.note(Event::GroupGap(GroupGap { member: name.into(), vbucket, from, to, reason }));
                }
                Some(Err(error)) => return error,
                None => return GroupError::InvalidResponse("the membership ended without an error".to_owned()),
            }
        }
    }

    async fn process(&mut self, name: &str, message: GroupMessage) {
        let (vbucket, offset, stamp) = (message.vbucket(), message.offset(), Stamp::of(message.payload()));
        self.journal.note(Event::GroupDeliver(GroupDeliver {
            member: name.into(),
            vbucket,
            lineage: Lineage(offset.0 >> STRETCH_BITS),
            epoch: message.view().epoch(),
            offset,
            attempt: message.attempt(),
            coordinator: message.coordinator_epoch(),
            producer: stamp.map(|stamp| stamp.producer),
            sequence: stamp.map(|stamp| stamp.sequence),
            crc32: checksum(message.view().key_partition(), message.key(), message.payload()),
            hash64: hash64(message.payload()),
        }));
        tokio::time::sleep(self.random.random_range(Duration::ZERO..=WORK_MAX)).await;
        let decision = Decision::Ack;
        self.journal.note(Event::GroupSettle(GroupSettle { member: name.into(), vbucket, offset, decision }));
        message.ack();
        self.shared.settled().insert((vbucket.0, offset.0));
    }

    fn note_refused(&self, name: &str, error: &GroupError) {
        let mut refused = self.shared.refused.lock().unwrap_or_else(PoisonError::into_inner);
        refused.add(|| format!("{name}: {error}"));
    }
}

/// Waits until a member must stop, and returns the reason. `life` says after which time the member stops, and whether
/// it leaves or dies. If `life` is `None`, the member stays until the end of the run.
async fn end(phase: &mut watch::Receiver<Phase>, life: Option<(Duration, LeaveReason)>) -> LeaveReason {
    if let Some((time, reason)) = life
        && tokio::time::timeout(time, phase.wait_for(|phase| *phase != Phase::Changing)).await.is_err()
    {
        return reason;
    }
    // `wait_for` fails when the harness aborts the run and drops `Members`.
    match phase.wait_for(|phase| matches!(phase, Phase::Over | Phase::Absent)).await {
        Ok(phase) if *phase == Phase::Absent => LeaveReason::Left,
        Ok(_) => LeaveReason::Done,
        Err(_) => LeaveReason::Died,
    }
}

impl Arena {
    /// The index of the node that coordinates the consumer group. If the group has no coordinator at present, returns
    /// the index of a random running node.
    ///
    /// # Errors
    /// When no node answers.
    pub async fn coordinator(&mut self) -> Result<usize, HarnessError> {
        self.coordinator_of(GROUP).await
    }

    /// Like [`Arena::coordinator`], for any group.
    pub(super) async fn coordinator_of(&mut self, group: &str) -> Result<usize, HarnessError> {
        let map = self.map().await?;
        let vbucket = VBucketCount::new(self.setup.cluster.vbuckets)
            .map(|all| all.vbucket_of(Token::of(group_partition(group).as_bytes(), b"")));
        let leader = vbucket.and_then(|vbucket| map.vbucket(vbucket)?.leader);
        let name = leader.and_then(|leader| map.node(leader.node)).map(|node| node.name.clone());
        let known = self.cluster.running().find(|(_, node)| Some(&node.name) == name.as_ref()).map(|(at, _)| at);
        Ok(known.unwrap_or_else(|| self.any()))
    }
}
