//! Carries out the faults of a plan.
//!
//! **Invariant:** a fault begins only when every node reports that all copies are in sync. So the cluster must keep
//! every committed message. No wait has a limit of its own, because a slow machine is no failure.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use broky_node::json::Status;
use broky_proxy::Proxy;
use broky_shell::process_tree::ProcessTree;
use rustix::process::Signal;
use tokio::time::sleep;

use super::plan::{Fault, Kind, Plan};
use super::report::FaultRecord;
use crate::local::{Nodes, watch};
use crate::verify::Timeline;
use crate::verify::timeline::show_time;

/// The time between two looks at the nodes.
const PERIOD: Duration = Duration::from_millis(100);
/// The time between two notices about a wait that has not ended.
const REMIND_EVERY: Duration = Duration::from_secs(10);

pub(super) struct Injector<'a> {
    pub plan: &'a Plan,
    pub nodes: &'a mut Nodes,
    /// The processes of the user's command. A restarted node must not count as one.
    pub command: &'a mut ProcessTree,
    pub timeline: &'a Timeline,
    pub records: Vec<FaultRecord>,
}

impl Injector<'_> {
    /// Injects faults until the caller drops the future, or a node ends by itself.
    pub(super) async fn run(&mut self) -> anyhow::Result<Infallible> {
        for (number, fault) in (1..=u64::MAX).zip(self.plan.faults()) {
            sleep(fault.calm).await;
            let name = self.nodes.iter().nth(fault.node).context("the plan names no node")?.name.clone();
            // A healed node gets its leads back after some seconds. Until then, a fault on it would disturb no push.
            let is_target = |status: &Status| watch::is_whole(status) && leads(status, &name);
            self.until("all copies are in sync, and the next node leads", None, &is_target).await?;
            self.begin(fault);
            self.timeline.say(format_args!("fault {number}: {} {name}: {}", fault.kind, effect(fault.kind)));
            self.records.push(FaultRecord { kind: fault.kind, node: name.clone(), healed: false });
            match fault.kind {
                Kind::Kill | Kind::Pause | Kind::Cut => self.hold(fault.node, &name).await?,
                Kind::Restart => {}
            }
            self.end(fault, &name).await?;
            self.until("all copies are in sync", None, &watch::is_whole).await?;
            if let Some(record) = self.records.last_mut() {
                record.healed = true;
            }
            // `broky.testing.Chaos` in the Python package reads this line.
            self.timeline.say(format_args!("fault {number} is healed: all copies are in sync"));
        }
        bail!("the plan has ended")
    }

    /// Ends a pause or a cut, so that the command's last processes can finish their work. Returns the faults so far.
    pub(super) fn finish(mut self) -> Vec<FaultRecord> {
        self.release();
        self.records
    }

    fn begin(&mut self, Fault { kind, node, .. }: Fault) {
        match kind {
            Kind::Kill => self.nodes.kill(node),
            Kind::Pause => self.nodes.signal(node, Signal::STOP),
            Kind::Cut => self.nodes.proxy().into_iter().for_each(|proxy| proxy.isolate(node)),
            Kind::Restart => self.nodes.signal(node, Signal::TERM),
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

    async fn end(&mut self, Fault { kind, node, .. }: Fault, name: &str) -> anyhow::Result<()> {
        match kind {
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
                    self.command.exclude(process);
                }
                self.timeline.say(format_args!("{name} starts again, empty"));
            }
        }
        Ok(())
    }

    fn release(&mut self) {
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

fn leads(status: &Status, name: &str) -> bool {
    status.cluster.nodes.iter().any(|node| node.name == name && node.leads > 0)
}

fn effect(kind: Kind) -> &'static str {
    match kind {
        Kind::Kill => "it dies at once, and loses its copies",
        Kind::Pause => "it is frozen, and its connections stay open",
        Kind::Cut => "it reaches no other node, but clients reach it",
        Kind::Restart => "it stops cleanly",
    }
}
