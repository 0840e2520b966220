//! The raft leader finds the processes whose calls pass in only one direction.
//!
//! A firewall rule breaks only the connections that one side dials, and a wrong MTU only large packets. Bytes of such a process
//! still arrive, so it does not count as silent. But it gets no forwarded push, or can propose no change of an ISR.
//!
//! So outside quiet mode, the raft leader calls each process with an *echo* of two packets. It compares the results with the
//! heartbeats, which the process dials, and with empty echoes. When one kind of call fails while another is prompt,
//! the leader fences the process. A fenced process returns only after it has answered an echo. If it wins an election meanwhile,
//! most voters must call it and answer its echoes.
//!
//! The hard case is a saturated link or a starved host, on which any call can fail. There no kind stays prompt. The
//! other hard case is a rule at the leader itself, which makes most voters look blocked. The leader then fences itself, and resigns.
//! When it cannot commit that, it asks for an election, or [the voters replace it](super::blocked_leader).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use broky_ring::command::Command;
use broky_ring::map::ClusterMap;
use bytes::Bytes;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

use super::Monitor;
use super::detector::{decide, second_opinions};
use super::heard::Beats;
use super::resignation::give_up_lead;
use super::unheard::Unheard;
use crate::peer::links::{CallError, Use};
use crate::raft::group::RaftGroup;
use crate::sync::lock;
use crate::timing;

/// More than one packet holds with the usual MTU.
const ECHO_PADDING: &[u8] = &[0; 2_000];
/// The pause between two echoes to one process.
pub(super) const ECHO_PAUSE: Duration = timing::HEARTBEAT.saturating_mul(2);
/// A prompt call takes at most this much longer than twice the fastest one.
const JITTER: Duration = Duration::from_millis(48);

/// The duration of the fastest call to one process. The full queues of a saturated link make all later calls far slower.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fastest(Duration);

/// The latest echoes of one process, as far as they had the same result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Echoes {
    /// The starts of the first and the latest one.
    Prompt(Instant, Instant),
    /// The last but one, and the latest one. After a single failure, the former is missing.
    Failed(Option<Failure>, Failure),
    Slow,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Failure {
    begun: Instant,
    /// Whether an empty echo was prompt at the same time, and another one just afterwards.
    passes_small: bool,
}

/// The raft leader's echoes to each process.
#[derive(Default)]
pub(super) struct Tests {
    records: Mutex<BTreeMap<Member, Record>>,
    /// Notified after each result.
    answered: Notify,
}

#[derive(Clone, Copy)]
struct Record {
    echoes: Echoes,
    is_calling: bool,
}

/// A process has a [`Record`] until this value is dropped.
struct Called {
    monitor: Arc<Monitor>,
    member: Member,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// Calls pass in both directions.
    Connected,
    /// The process answers promptly, but sends no heartbeat.
    CannotCall,
    /// Its heartbeats or its empty echoes are prompt, but it answers no large echo.
    CannotBeCalled,
    Unclear,
}

impl Fastest {
    pub(super) const UNKNOWN: Self = Self(timing::PROMPT);

    /// Records the duration of an answered call. Returns whether that call was prompt.
    pub(super) fn note(&mut self, took: Duration) -> bool {
        self.0 = self.0.min(took);
        took < timing::PROMPT.min(self.0 * 2 + JITTER)
    }
}

impl Tests {
    /// Whether an echo is under way or has failed. Quiet mode would end its test.
    pub(super) fn are_open(&self) -> bool {
        lock(&self.records).values().any(|record| record.is_calling || matches!(record.echoes, Echoes::Failed(..)))
    }
}

impl Called {
    /// `None` when another task calls this process.
    fn begin(monitor: &Arc<Monitor>, member: Member) -> Option<Self> {
        let mut records = lock(&monitor.tests.records);
        let Entry::Vacant(place) = records.entry(member) else { return None };
        place.insert(Record { echoes: Echoes::Slow, is_calling: true });
        Some(Self { monitor: monitor.clone(), member })
    }

    fn note(&self, record: Record) {
        lock(&self.monitor.tests.records).insert(self.member, record);
    }
}

impl Drop for Called {
    fn drop(&mut self) {
        lock(&self.monitor.tests.records).remove(&self.member);
    }
}

/// Tests all processes that live or want to return, while this process is the raft leader. Never returns.
pub(crate) async fn keep_testing(monitor: Arc<Monitor>, group: Arc<RaftGroup>) {
    let mut metrics = group.raft.server_metrics();
    let mut callers = JoinSet::new();
    let mut unheard = Unheard::NONE;
    loop {
        tokio::select! {
            Ok(()) = metrics.changed() => {}
            Some(_) = callers.join_next() => {}
            // One verdict covers the echoes of one beat.
            () = monitor.tests.answered.notified(), if !callers.is_empty() => tokio::time::sleep(timing::WATCH).await,
            () = monitor.groups.quiet.rest(ECHO_PAUSE) => {}
        }
        let Some(me) = monitor.node.me().filter(|_| group.is_leader()) else {
            callers.shutdown().await;
            unheard = Unheard::NONE;
            set_blocked(&monitor, &group, false);
            continue;
        };
        let map = monitor.node.map();
        let members = map.nodes().map(|(node, it)| Member { node, incarnation: it.incarnation });
        for member in members.filter(|member| *member != me && address_to_test(&monitor, *member).is_some()) {
            if let Some(called) = Called::begin(&monitor, member) {
                callers.spawn(keep_calling(called));
            }
        }
        if !Bug::TrustAnyByte.is_planted() {
            let is_unheard = unheard.test(&monitor, &group, me).await;
            act(&monitor, &group, me, &judge_living(&monitor), is_unheard).await;
        }
    }
}

/// Each process has a task of its own. The echoes keep a leader that none can call from fencing the others, so the time-outs
/// of one process must not delay them.
async fn keep_calling(called: Called) {
    let Called { monitor, member } = &called;
    let mut echoes = Echoes::Slow;
    let mut fastest = Fastest::UNKNOWN;
    while let Some(address) = address_to_test(monitor, *member) {
        called.note(Record { echoes, is_calling: true });
        echoes = call_one(monitor, *member, &address, echoes, &mut fastest).await;
        called.note(Record { echoes, is_calling: false });
        monitor.tests.answered.notify_one();
        if !echoes.has_failed_once() {
            monitor.groups.quiet.rest(ECHO_PAUSE).await;
        }
    }
}

/// `None` unless the process lives or wants to return.
fn address_to_test(monitor: &Monitor, member: Member) -> Option<String> {
    let map = monitor.node.map();
    let is_wanted = map.is_alive(member) || monitor.evidence.heard().is_returning(member, Instant::now());
    Some(map.node(member.node).filter(|_| is_wanted && map.is_current(member))?.addresses.peer.clone())
}

/// Sends a large and an empty echo to one process, and adds the result to those `before`.
pub(super) async fn call_one(
    monitor: &Monitor,
    member: Member,
    address: &str,
    before: Echoes,
    fastest: &mut Fastest,
) -> Echoes {
    let begun = Instant::now();
    let (large, small) = tokio::join!(echo(monitor, Use::Echo, address), echo(monitor, Use::Small, address));
    match large {
        Ok(took) => {
            let mut heard = monitor.evidence.heard();
            heard.note_answer(member, Instant::now());
            // Without this, a leader that no process can call would find all others silent, and fence them.
            heard.note_data(member, begun);
            if fastest.note(took) { before.and_prompt(begun) } else { Echoes::Slow }
        }
        // A node of 0.7.0 has no echo.
        Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
            monitor.evidence.heard().note_answer(member, Instant::now());
            Echoes::Slow
        }
        Err(CallError::Status(_)) => Echoes::Slow,
        Err(CallError::Dial(_) | CallError::Silent(_)) => {
            let passes_small = small.is_ok_and(|took| fastest.note(took))
                && echo(monitor, Use::Small, address).await.is_ok_and(|took| fastest.note(took));
            before.and_failed(Failure { begun, passes_small })
        }
    }
}

/// Returns the duration of the call. Only [`Use::Echo`] carries the padding.
pub(super) async fn echo(monitor: &Monitor, how: Use, address: &str) -> Result<Duration, CallError> {
    let echo = pb::Padding { bytes: Bytes::from_static(if how == Use::Echo { ECHO_PADDING } else { &[] }) };
    let call = |mut client: crate::peer::Client| async move { client.echo(echo).await };
    let begun = Instant::now();
    monitor.peers.ask_for(how, address, timing::CALL, call).await?;
    Ok(begun.elapsed())
}

impl Echoes {
    /// Whether the next echo is due at once, because a verdict needs a second failure.
    pub(super) fn has_failed_once(self) -> bool {
        matches!(self, Self::Failed(None, _))
    }

    /// Whether the latest large echo has failed, while the empty ones were prompt.
    pub(super) fn pass_only_small(self) -> bool {
        matches!(self, Self::Failed(_, Failure { passes_small: true, .. }))
    }

    fn and_prompt(self, begun: Instant) -> Self {
        match self {
            Self::Prompt(first, _) => Self::Prompt(first, begun),
            Self::Failed(..) | Self::Slow => Self::Prompt(begun, begun),
        }
    }

    fn and_failed(self, failure: Failure) -> Self {
        match self {
            Self::Failed(_, previous) => Self::Failed(Some(previous), failure),
            Self::Prompt(..) | Self::Slow => Self::Failed(None, failure),
        }
    }
}

fn judge_living(monitor: &Monitor) -> BTreeMap<Member, Verdict> {
    let map = monitor.node.map();
    let limit = monitor.peers.patience().limit_for_all(timing::ONE_WAY);
    let now = Instant::now();
    let heard = monitor.evidence.heard();
    let records = lock(&monitor.tests.records);
    let living = records.iter().filter(|(member, _)| map.is_alive(**member));
    living
        .filter_map(|(member, record)| Some((*member, judge(record.echoes, heard.beats(*member)?, limit, now))))
        .collect()
}

/// `limit` is the time for which a process may answer promptly without a heartbeat.
pub(super) fn judge(echoes: Echoes, beats: Beats, limit: Duration, now: Instant) -> Verdict {
    let is_beating = now.duration_since(beats.latest) < timing::SILENCE;
    match echoes {
        Echoes::Prompt(..) | Echoes::Slow if is_beating => Verdict::Connected,
        Echoes::Prompt(first, latest) if latest.duration_since(first.max(beats.latest)) >= limit => Verdict::CannotCall,
        Echoes::Failed(Some(previous), latest)
            if previous.passes_small && latest.passes_small
                || beats.were_prompt_throughout(previous.begun, latest.begun) =>
        {
            Verdict::CannotBeCalled
        }
        Echoes::Prompt(..) | Echoes::Failed(..) | Echoes::Slow => Verdict::Unclear,
    }
}

async fn act(
    monitor: &Arc<Monitor>,
    group: &RaftGroup,
    me: Member,
    verdicts: &BTreeMap<Member, Verdict>,
    is_unheard: bool,
) {
    let map = monitor.node.map();
    let with =
        |wanted| BTreeSet::from_iter(verdicts.iter().filter(|(_, it)| **it == wanted).map(|(member, _)| *member));
    let apart = &with(Verdict::CannotCall) | &with(Verdict::CannotBeCalled);
    let is_blocked = is_unheard || has_majority(group, &map, &apart) && reach_each_other(monitor, &map, &apart).await;
    set_blocked(monitor, group, is_blocked);
    if is_blocked && map.is_alive(me) {
        tracing::warn!(
            "the calls of most voters fail at this node, so it counts as dead: check its firewall and its MTU"
        );
        let limit = monitor.peers.patience().limit_for_all(timing::CALL);
        let _ = tokio::time::timeout(limit, decide(group, Command::Fence { member: me })).await;
        // After a fence, the steward resigns.
        if group.replicated.map().borrow().is_alive(me) {
            give_up_lead(&monitor.peers, group).await;
        }
        return;
    }
    let mut connected = with(Verdict::Connected);
    connected.insert(me);
    if !has_majority(group, &map, &connected) {
        return;
    }
    for member in with(Verdict::CannotCall) {
        tracing::warn!(
            node = map.name_of(member.node),
            "the node is dead: it answers, but cannot call; check its firewall"
        );
        decide(group, Command::Fence { member }).await;
    }
    for member in with(Verdict::CannotBeCalled) {
        tracing::warn!(
            node = map.name_of(member.node),
            "the node is dead: it runs, but cannot be called; check its firewall and its MTU"
        );
        decide(group, Command::Fence { member }).await;
    }
}

/// A blocked leader sends no raft heartbeats, so that the voters elect a successor even if its request for that is lost.
fn set_blocked(monitor: &Monitor, group: &RaftGroup, is_blocked: bool) {
    monitor.is_blocked.store(is_blocked, Ordering::Relaxed);
    group.raft.runtime_config().heartbeat(!is_blocked);
}

pub(super) fn has_majority(group: &RaftGroup, map: &ClusterMap, members: &BTreeSet<Member>) -> bool {
    let names: BTreeSet<&str> = members.iter().map(|member| map.name_of(member.node)).collect();
    let votes = |voters: &[String]| voters.iter().filter(|voter| names.contains(voter.as_str())).count();
    group.voter_names().iter().all(|voters| 2 * votes(voters) > voters.len())
}

/// Whether one of these processes can dial another. Otherwise the rules are at their own machines.
async fn reach_each_other(monitor: &Arc<Monitor>, map: &ClusterMap, members: &BTreeSet<Member>) -> bool {
    let with_address = |member: &Member| Some((*member, map.node(member.node)?.addresses.peer.clone()));
    let mut others: Vec<_> = members.iter().filter_map(with_address).collect();
    // The first dialled process may have a rule of its own.
    for _ in 0..2 {
        let Some((dialled, address)) = others.pop() else { break };
        if second_opinions(monitor, dialled, &address, others.clone(), &[pb::Reach::Ok], 1).await == 1 {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_kind_of_call_must_stay_prompt_while_another_fails() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let verdict = |echoes, prompt_since: Option<u64>, latest| {
            let beats = Beats { latest: at(latest), prompt_since: prompt_since.map(at) };
            judge(echoes, beats, timing::ONE_WAY, at(10))
        };
        let failure = |seconds, passes_small| Failure { begun: at(seconds), passes_small };
        let failed_once = Echoes::Slow.and_failed(failure(7, true));
        let failed_twice = failed_once.and_failed(failure(9, false));
        assert_eq!(verdict(failed_twice, Some(0), 10), Verdict::CannotBeCalled);
        assert_eq!(verdict(failed_twice, Some(8), 10), Verdict::Unclear, "a heartbeat was late too");
        assert_eq!(verdict(failed_twice, Some(0), 8), Verdict::Unclear, "the heartbeats have ended too");
        assert_eq!(verdict(failed_once, Some(0), 10), Verdict::Unclear);
        assert_eq!(verdict(failed_once.and_failed(failure(9, true)), None, 8), Verdict::CannotBeCalled);

        let prompt_since = |seconds| failed_twice.and_prompt(at(seconds)).and_prompt(at(10));
        assert_eq!(verdict(prompt_since(0), None, 10), Verdict::Connected);
        assert_eq!(verdict(prompt_since(0), None, 7), Verdict::CannotCall);
        assert_eq!(verdict(prompt_since(9), None, 7), Verdict::Unclear, "an echo was late too");
        assert_eq!(verdict(Echoes::Slow, None, 0), Verdict::Unclear);
    }

    #[test]
    fn call_through_full_queues_is_not_prompt() {
        let mut fastest = Fastest::UNKNOWN;
        let durations = [200, 100, 2, 100, 30].map(Duration::from_millis);
        assert_eq!(durations.map(|took| fastest.note(took)), [false, true, true, false, true]);
    }
}
