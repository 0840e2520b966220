//! Measures the stalls of this process, and proposes what [`broky_ring::health`] decides.
//!
//! The timer has a thread that does nothing else. On the control thread, a large map or a slow disk would look like a stall.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use broky_proto::id::Member;
use broky_proto::peer_v1 as pb;
use broky_proto::time::Timestamp;
use broky_ring::command::{Command, Effect, Outcome};
use broky_ring::health::{Health, REVIEW_PAUSE};
use broky_ring::level::Level;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Monitor;
use crate::sync::lock;
use crate::{host, timing};

/// A process that is aside checks this often whether it may return.
const RETURN_CHECK: Duration = Duration::from_secs(1);

pub(crate) struct Stalls {
    started: Instant,
    health: Mutex<Health>,
    noticed: Notify,
}

impl Stalls {
    pub(super) fn new() -> Self {
        Self { started: Instant::now(), health: Mutex::default(), noticed: Notify::new() }
    }

    /// See [`Health::stalled`].
    pub(crate) fn stalled(&self) -> Duration {
        lock(&self.health).stalled(self.now())
    }

    pub(crate) fn answer(&self) -> pb::StallsResponse {
        let stalled = lock(&self.health).handle_question(self.now());
        pb::StallsResponse { stalled_ms: u64::try_from(stalled.as_millis()).unwrap_or(u64::MAX) }
    }

    fn now(&self) -> Timestamp {
        Timestamp::default().plus(self.started.elapsed())
    }
}

/// Starts the timer and the decisions. Both end with `monitor`.
pub(crate) fn start(monitor: &Arc<Monitor>) -> io::Result<()> {
    tokio::spawn(keep_deciding(monitor.clone()));
    let stalls = Arc::downgrade(&monitor.stalls);
    let mut due = None;
    host::repeat_on_thread("broky-stalls", move || handle_timeout(&stalls, &mut due))
}

/// Returns the time until the next call, and notes its moment in `due`.
fn handle_timeout(stalls: &Weak<Stalls>, due: &mut Option<Timestamp>) -> Option<Duration> {
    let stalls = stalls.upgrade()?;
    let now = stalls.now();
    let mut health = lock(&stalls.health);
    if health.handle_timeout(now, due.unwrap_or(now)) {
        stalls.noticed.notify_one();
    }
    let period = health.period(now);
    *due = Some(now.plus(period));
    Some(period)
}

async fn keep_deciding(monitor: Arc<Monitor>) {
    let mut maps = monitor.node.watch_map();
    while !monitor.node.has_ended() {
        let is_aside = monitor.node.me().is_some_and(|me| monitor.node.map().aside() == Some(me));
        tokio::select! {
            biased;
            () = monitor.stalls.noticed.notified() => {}
            _ = maps.changed() => {}
            () = tokio::time::sleep(RETURN_CHECK), if is_aside => {}
        }
        if let Some(me) = monitor.node.me() {
            decide(&monitor, me).await;
        }
        tokio::time::sleep(REVIEW_PAUSE).await;
    }
}

async fn decide(monitor: &Arc<Monitor>, me: Member) {
    // A founder can register below this level. A node of 0.7.0 would then ignore the command, and its state would differ.
    if monitor.node.map().level() < Level::OLDEST {
        return;
    }
    let stalls = &monitor.stalls;
    let needs_answers = lock(&stalls.health).needs_answers(stalls.now());
    let answers = if needs_answers { ask_peers(monitor, me).await } else { Vec::new() };
    let Some(command) = lock(&stalls.health).decide(stalls.now(), &monitor.node.map(), me, &answers) else { return };
    let steps_aside = matches!(command, Command::SetAside { .. });
    // After a failure, the next decision repeats the command if it is still due.
    if monitor.groups.propose(command).await != Ok(Outcome::Node(Ok(Effect::Changed))) {
        return;
    }
    if steps_aside {
        tracing::warn!(stalled = ?stalls.stalled(), "this node keeps stalling, and is set aside: check its CPU limit and swap");
    } else {
        tracing::info!("this node no longer stalls more than the others, and is reinstated");
    }
}

async fn ask_peers(monitor: &Arc<Monitor>, me: Member) -> Vec<Duration> {
    let map = monitor.node.map();
    let mut asking = JoinSet::new();
    for (_, node) in map.nodes().filter(|(id, _)| *id != me.node && map.alive(*id).is_some()) {
        let peers = monitor.peers.clone();
        let address = node.addresses.peer.clone();
        asking.spawn(async move {
            let call = |mut client: crate::peer::Client| async move { client.stalls(pb::StallsRequest {}).await };
            peers.ask(&address, timing::CALL, call).await
        });
    }
    asking.join_all().await.into_iter().flatten().map(|answer| Duration::from_millis(answer.stalled_ms)).collect()
}
