//! The raft leader finds the processes whose calls pass in only one direction.
//!
//! A firewall rule breaks only the connections that one side dials, and a wrong MTU only large packets. Bytes of such a process
//! still arrive, so it does not count as silent. But it gets no forwarded push, or can propose no change of an ISR.
//!
//! So outside quiet mode, the raft leader calls each process with an *echo* of two packets. It compares the results with the
//! heartbeats, which the process dials, and with small probes. When one kind of call fails while another is prompt,
//! the leader fences the process. A fenced process returns only after it has answered an echo.
//!
//! The hard case is a saturated link or a starved host, on which any call can fail. There no kind stays prompt. The
//! other hard case is a rule at the leader itself, which makes most voters look blocked. The leader then fences itself, and resigns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::peer_v1 as pb;
use broky_proto::planted::Bug;
use broky_ring::command::Command;
use broky_ring::map::ClusterMap;
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

use super::Monitor;
use super::detector::{decide, second_opinions};
use super::heard::Beats;
use crate::peer::links::{CallError, Use};
use crate::raft::group::RaftGroup;
use crate::timing;

/// More than one packet holds with the usual MTU.
const ECHO_PADDING: &[u8] = &[0; 2_000];
/// The pause between two rounds of echoes.
const ECHO_PAUSE: Duration = timing::HEARTBEAT.saturating_mul(2);
/// A prompt call takes at most this much longer than twice the fastest one.
const JITTER: Duration = Duration::from_millis(48);

/// The duration of the fastest call to one process. The full queues of a saturated link make all later calls far slower.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fastest(Duration);

/// The latest echoes of one process, as far as they had the same result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Echoes {
    /// The starts of the first and the latest one.
    Prompt(Instant, Instant),
    /// The last but one, and the latest one. After a single failure, the former is missing.
    Failed(Option<Failure>, Failure),
    Slow,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Failure {
    begun: Instant,
    /// Whether a probe, which has only small packets, was prompt just afterwards.
    passes_small: bool,
}

type Records = BTreeMap<Member, (Echoes, Fastest)>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    /// Calls pass in both directions.
    Connected,
    /// The process answers promptly, but sends no heartbeat.
    CannotCall,
    /// Its heartbeats or its probes are prompt, but it answers no echo.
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

/// Runs a round of echoes again and again, while this process is the raft leader. Never returns.
pub(crate) async fn keep_testing(monitor: Arc<Monitor>, group: Arc<RaftGroup>) {
    let mut records = Records::new();
    loop {
        // A verdict needs a second failure.
        if !records.values().any(|(echoes, _)| matches!(echoes, Echoes::Failed(None, _))) {
            monitor.groups.quiet.rest(ECHO_PAUSE).await;
        }
        let Some(me) = monitor.node.me().filter(|_| group.is_leader()) else {
            records.clear();
            monitor.is_testing.store(false, Ordering::Relaxed);
            monitor.is_blocked.store(false, Ordering::Relaxed);
            continue;
        };
        monitor.is_testing.store(true, Ordering::Relaxed);
        records = call_all(&monitor, me, &records).await;
        let has_failure = records.values().any(|(echoes, _)| matches!(echoes, Echoes::Failed(..)));
        monitor.is_testing.store(has_failure, Ordering::Relaxed);
        if !Bug::TrustAnyByte.is_planted() {
            act(&monitor, &group, me, &judge_living(&monitor, &records)).await;
        }
    }
}

/// Calls all processes at once that live or want to return, and adds the results to the `earlier` ones.
async fn call_all(monitor: &Arc<Monitor>, me: Member, earlier: &Records) -> Records {
    let map = monitor.node.map();
    let returning = monitor.evidence.heard().returning(Instant::now());
    let mut calls = JoinSet::new();
    for (id, node) in map.nodes() {
        let member = Member { node: id, incarnation: node.incarnation };
        if member == me || !map.is_alive(member) && !returning.contains(&member) {
            continue;
        }
        let monitor = monitor.clone();
        let address = node.addresses.peer.clone();
        let (before, mut fastest) = earlier.get(&member).copied().unwrap_or((Echoes::Slow, Fastest::UNKNOWN));
        calls.spawn(async move {
            let echoes = call_one(&monitor, member, &address, before, &mut fastest).await;
            (member, (echoes, fastest))
        });
    }
    calls.join_all().await.into_iter().collect()
}

async fn call_one(monitor: &Monitor, member: Member, address: &str, before: Echoes, fastest: &mut Fastest) -> Echoes {
    let echo = pb::Padding { bytes: Bytes::from_static(ECHO_PADDING) };
    let call = |mut client: crate::peer::Client| async move { client.echo(echo).await };
    let begun = Instant::now();
    match monitor.peers.ask_for(Use::Echo, address, timing::CALL, call).await {
        Ok(_) => {
            let mut heard = monitor.evidence.heard();
            heard.note_answer(member);
            // Without this, a leader that no process can call would find all others silent, and fence them.
            heard.note_data(member, begun);
            if fastest.note(begun.elapsed()) { before.and_prompt(begun) } else { Echoes::Slow }
        }
        // A node of 0.7.0 has no echo.
        Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
            monitor.evidence.heard().note_answer(member);
            Echoes::Slow
        }
        Err(CallError::Status(_)) => Echoes::Slow,
        Err(CallError::Dial(_) | CallError::Silent(_)) => {
            let probed = Instant::now();
            let passes_small = monitor.peers.probe(member, address).await.is_ok() && fastest.note(probed.elapsed());
            before.and_failed(Failure { begun, passes_small })
        }
    }
}

impl Echoes {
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

fn judge_living(monitor: &Monitor, records: &Records) -> BTreeMap<Member, Verdict> {
    let map = monitor.node.map();
    let limit = monitor.peers.patience().limit_for_all(timing::ONE_WAY);
    let now = Instant::now();
    let heard = monitor.evidence.heard();
    let living = records.iter().filter(|(member, _)| map.is_alive(**member));
    living
        .filter_map(|(member, (echoes, _))| Some((*member, judge(*echoes, heard.beats(*member)?, limit, now))))
        .collect()
}

/// `limit` is the time for which a process may answer promptly without a heartbeat.
fn judge(echoes: Echoes, beats: Beats, limit: Duration, now: Instant) -> Verdict {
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

async fn act(monitor: &Arc<Monitor>, group: &RaftGroup, me: Member, verdicts: &BTreeMap<Member, Verdict>) {
    let map = monitor.node.map();
    let with =
        |wanted| BTreeSet::from_iter(verdicts.iter().filter(|(_, it)| **it == wanted).map(|(member, _)| *member));
    let apart = &with(Verdict::CannotCall) | &with(Verdict::CannotBeCalled);
    let is_blocked = has_majority(group, &map, &apart) && reach_each_other(monitor, &map, &apart).await;
    monitor.is_blocked.store(is_blocked, Ordering::Relaxed);
    if is_blocked && map.is_alive(me) {
        tracing::warn!(
            "the calls of most voters fail at this node, so it counts as dead: check its firewall and its MTU"
        );
        return decide(group, Command::Fence { member: me }).await;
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

fn has_majority(group: &RaftGroup, map: &ClusterMap, members: &BTreeSet<Member>) -> bool {
    let names: BTreeSet<&str> = members.iter().map(|member| map.name_of(member.node)).collect();
    let votes = |voters: &[String]| voters.iter().filter(|voter| names.contains(voter.as_str())).count();
    group.voter_names().iter().all(|voters| 2 * votes(voters) > voters.len())
}

/// Whether one of these processes can dial another. Otherwise the rules are at their own machines.
async fn reach_each_other(monitor: &Arc<Monitor>, map: &ClusterMap, members: &BTreeSet<Member>) -> bool {
    let with_address = |member: &Member| Some((*member, map.node(member.node)?.addresses.peer.clone()));
    let mut others: Vec<_> = members.iter().filter_map(with_address).collect();
    let Some((dialled, address)) = others.pop() else { return false };
    second_opinions(monitor, dialled, &address, others, &[pb::Reach::Ok], 1).await == 1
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
