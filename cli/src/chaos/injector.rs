//! Carries out the faults of a plan.
//!
//! **Invariant:** a fault begins only when every node reports that all copies are in sync. So the cluster must keep
//! every committed message. No wait has a limit of its own, because a slow machine is no failure.
//!
//! The faults must let the command end. So a kind comes again only after a pause, unless the command pushes or acknowledges.
//! Now and then, a command lives twice as long between two crashes as ever before.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use broky_client::Client;
use broky_node::json::Status;
use broky_proxy::Proxy;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::calls::Calls;
use super::connections::{Admission, Connections};
use super::flood::evict_history;
use super::plan::{Fault, Kind, Plan};
use super::program::Program;
use super::report::FaultRecord;
use crate::local::{Nodes, watch};
use crate::verify::Timeline;
use crate::verify::timeline::show_time;

/// The time between two looks at the nodes.
const PERIOD: Duration = Duration::from_millis(100);
/// The time between two notices about a wait that has not ended.
const REMIND_EVERY: Duration = Duration::from_secs(10);
/// An aimed run waits this long for the command's first connection.
const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// Long enough for a push and its delivery, and shorter than the time-outs of clients.
const ANSWERS_LOST: Duration = Duration::from_millis(900);
/// A crash waits this long for its moment. A command that is silent for as long counts as idle.
const WORK_WAIT: Duration = Duration::from_secs(2);
/// The pause of the faults beside an idle command. It doubles with each crash of such a command.
const IDLE_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Injector<'a> {
    pub plan: &'a Plan,
    pub nodes: &'a mut Nodes,
    /// The user's command. A restarted node must not count as one of its processes.
    pub command: &'a mut Program,
    pub connections: &'a Connections,
    pub calls: &'a Calls,
    /// No fault begins after this time.
    pub calm_after: Option<Duration>,
    pub client: &'a Client,
    pub timeline: &'a Timeline,
    pub records: Vec<FaultRecord>,
}

impl Injector<'_> {
    /// Injects faults until the caller drops the future, or a node ends by itself.
    pub(super) async fn run(&mut self) -> anyhow::Result<Infallible> {
        let Self { calls, calm_after, timeline, .. } = *self;
        let calm = async {
            if let Some(time) = calm_after {
                sleep(time).await;
                calls.calm();
                timeline.say("no further fault begins, because --calm-after has passed");
            }
            Ok(())
        };
        tokio::try_join!(self.inject_until_calm(), calm)?;
        std::future::pending().await
    }

    async fn inject_until_calm(&mut self) -> anyhow::Result<()> {
        let begun = Instant::now();
        let mut idle_pause = IDLE_PAUSE;
        while self.plan.aims() && self.connections.summary().connections == 0 && begun.elapsed() < CONNECT_WAIT {
            sleep(PERIOD).await;
        }
        for (number, fault) in (1..=u64::MAX).zip(self.plan.faults()) {
            sleep(fault.calm).await;
            let is_known = self.records.iter().any(|record| record.kind == fault.kind);
            if is_known && !self.await_work(idle_pause).await && fault.kind == Kind::Crash {
                idle_pause *= 2;
            }
            let node = self.await_target(fault).await?;
            if self.calm_after.is_some_and(|time| begun.elapsed() >= time) {
                break;
            }
            self.inject(number, fault.kind, node).await?;
            self.until("all copies are in sync", None, &watch::is_whole).await?;
            self.connections.note_healed();
            if let Some(record) = self.records.last_mut() {
                record.healed = true;
            }
            // `broky.testing.Chaos` in the Python package reads this line.
            self.timeline.say(format_args!("fault {number} is healed: all copies are in sync"));
        }
        Ok(())
    }

    /// Waits while the command is idle, because it may be checking its results. Returns whether it works again.
    async fn await_work(&self, pause: Duration) -> bool {
        if timeout(WORK_WAIT, self.calls.next_work()).await.is_ok() {
            return true;
        }
        self.timeline.say(format_args!("the faults pause for up to {}, while the command is idle", show_time(pause)));
        timeout(pause, self.calls.next_work()).await.is_ok()
    }

    /// Ends a pause or a cut, so that the command's last processes can finish their work. Returns the faults so far.
    pub(super) fn finish(mut self) -> Vec<FaultRecord> {
        self.release();
        self.records
    }

    /// Chooses the node of a fault, and waits until the fault may begin. Returns the node's index and name.
    async fn await_target(&mut self, Fault { kind, node: planned, .. }: Fault) -> anyhow::Result<(usize, String)> {
        // A program that knows only one address usually takes the first.
        let aimed = if kind == Kind::Block { 0 } else { self.connections.aim(planned) };
        let node = if self.plan.aims() { aimed } else { planned };
        let name = self.nodes.iter().nth(node).context("the plan names no node")?.name.clone();
        // A healed node gets its leads back after some seconds. Until then, a fault on it would disturb no push.
        let is_target = |status: &Status| watch::is_whole(status) && (kind.is_aimed() || leads(status, &name));
        self.until("all copies are in sync, and the next node leads", None, &is_target).await?;
        Ok((node, name))
    }

    async fn inject(&mut self, number: u64, kind: Kind, (node, name): (usize, String)) -> anyhow::Result<()> {
        let frozen = match kind == Kind::Crash {
            true => timeout(WORK_WAIT, self.calls.freeze_for_crash()).await.ok().flatten(),
            false => None,
        };
        let target = (!matches!(kind, Kind::Drop | Kind::Gap | Kind::Crash)).then_some(node);
        let shown = match target {
            Some(_) => &name,
            None if kind == Kind::Crash => "command",
            None => "all",
        };
        let connections = self.connections.note_fault(target);
        if matches!(kind, Kind::Pause | Kind::Cut | Kind::Hang) {
            self.connections.measure(target, number);
        }
        self.begin(kind, node);
        self.timeline.say(format_args!("fault {number}: {kind} {shown}: {}", effect(kind)));
        frozen.iter().for_each(|frozen| self.timeline.say(format_args!("the command dies {}", frozen.moment)));
        self.records.push(FaultRecord { kind, node: shown.to_owned(), connections, healed: false });
        match kind {
            Kind::Kill | Kind::Pause | Kind::Cut => self.hold(node, &name).await?,
            Kind::Drop | Kind::Gap => sleep(ANSWERS_LOST).await,
            Kind::Hang => sleep(self.plan.hold).await,
            Kind::Crash => self.command.crash(self.nodes).await?,
            Kind::Restart | Kind::Block | Kind::Lose | Kind::Refuse | Kind::Repeat => {}
        }
        drop(frozen);
        self.end(kind, node, &name).await
    }

    fn begin(&mut self, kind: Kind, node: usize) {
        match kind {
            Kind::Kill => self.nodes.kill(node),
            Kind::Pause => self.nodes.signal(node, Signal::STOP),
            Kind::Cut => self.nodes.proxy().into_iter().for_each(|proxy| proxy.isolate(node)),
            Kind::Restart => self.nodes.signal(node, Signal::TERM),
            Kind::Drop | Kind::Gap => self.connections.set_admission(Admission::WithoutAnswers),
            Kind::Hang => self.connections.hang(node),
            Kind::Block => self.connections.block(node),
            Kind::Crash | Kind::Lose | Kind::Refuse | Kind::Repeat => {}
        }
    }

    async fn hold(&mut self, at: usize, name: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        let is_out = |status: &Status| !leads(status, name);
        self.until("the other nodes take over", Some(at), &is_out).await?;
        self.timeline.say(format_args!("the others have taken over from {name}, after {}", show_time(began.elapsed())));
        sleep(self.plan.hold.saturating_sub(began.elapsed())).await;
        Ok(())
    }

    async fn end(&mut self, kind: Kind, node: usize, name: &str) -> anyhow::Result<()> {
        match kind {
            Kind::Hang | Kind::Block | Kind::Lose | Kind::Refuse | Kind::Repeat => {}
            // The command needs time to get some work done.
            Kind::Crash => {
                let crashes = self.records.iter().filter(|record| record.kind == Kind::Crash).count();
                sleep(self.plan.hold.saturating_mul(life_factor(crashes))).await;
            }
            Kind::Drop | Kind::Gap => {
                self.connections.set_admission(Admission::Refused);
                if kind == Kind::Gap {
                    let begun = Instant::now();
                    evict_history(self.client, self.plan.nodes).await?;
                    self.release();
                    // The command's pauses between attempts have grown meanwhile.
                    sleep(self.plan.hold + 2 * begun.elapsed()).await;
                }
                self.release();
            }
            Kind::Pause | Kind::Cut => {
                self.release();
                self.timeline.say(format_args!("the {kind} of {name} ends"));
            }
            Kind::Kill | Kind::Restart => {
                while self.nodes.running(node).is_some() {
                    sleep(PERIOD).await;
                }
                self.nodes.start_one(node)?;
                if let Some(process) = self.nodes.running(node) {
                    self.command.processes.exclude(process);
                }
                self.timeline.say(format_args!("{name} starts again, empty"));
            }
        }
        Ok(())
    }

    fn release(&mut self) {
        self.connections.set_admission(Admission::Open);
        (0..self.plan.nodes).for_each(|at| self.nodes.signal(at, Signal::CONT));
        self.nodes.proxy().into_iter().for_each(Proxy::heal);
    }

    /// Waits until the status of every node but `broken` meets the condition. Without a fault, each must also be ready.
    async fn until(
        &mut self,
        goal: &str,
        broken: Option<usize>,
        is_met: &dyn Fn(&Status) -> bool,
    ) -> anyhow::Result<()> {
        let nodes = self.nodes.iter().enumerate().filter(|(at, _)| Some(*at) != broken);
        let nodes: Vec<_> = nodes.map(|(at, node)| (at, node.name.clone(), node.admin.clone())).collect();
        let mut reminded = Instant::now();
        for (_, _, admin) in &nodes {
            let is_ready = async || broken.is_some() || watch::is_ready(admin).await;
            while !(is_ready().await && watch::fetch(admin).await.is_ok_and(|status| is_met(&status))) {
                if let Some((_, name, _)) = nodes.iter().find(|(at, ..)| self.nodes.running(*at).is_none()) {
                    bail!("{name} has ended, and no fault explains it");
                }
                if reminded.elapsed() > REMIND_EVERY {
                    reminded = Instant::now();
                    self.timeline.show(format_args!("still waiting until {goal}; see broky status --admin {admin}"));
                }
                sleep(PERIOD).await;
            }
        }
        Ok(())
    }
}

/// After the 4th, 8th and 16th crash, the command lives 2, 4 and 8 times as long as usual. The factors in between are smaller.
fn life_factor(crashes: usize) -> u32 {
    2_u32.saturating_pow(crashes.trailing_zeros().saturating_sub(1))
}

fn leads(status: &Status, name: &str) -> bool {
    status.cluster.nodes.iter().any(|node| node.name == name && node.leads > 0)
}

fn effect(kind: Kind) -> &'static str {
    match kind {
        Kind::Kill => "it dies at once, and loses its copies",
        Kind::Pause => "it is frozen, and its connections stay open",
        Kind::Cut => "it reaches no other node, but clients reach it",
        Kind::Restart => "it stops cleanly",
        Kind::Drop => "the command loses some answers, and then its connections",
        Kind::Hang => "the command's open connections to it stay silent for good, and new ones work",
        Kind::Block => "the command cannot reach it for the rest of the run",
        Kind::Gap => "the command is kept away until its unread messages are evicted",
        Kind::Crash => "it dies at once, and starts again; its unsettled jobs are repeated",
        Kind::Lose | Kind::Refuse | Kind::Repeat => unreachable!("{kind} hits calls"),
    }
}
