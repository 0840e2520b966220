//! The accidents, and the rules after each. Each method returns whether its fault has happened as planned.

use std::time::{Duration, Instant};

use super::burst::Burst;
use super::{LIMIT, MACHINE_BYTES, NODES, PERIOD, Site};
use crate::error::HarnessError;

/// During a burst, this many nodes pause in turn.
const PAUSES: usize = 2;
const PAUSE: Duration = Duration::from_secs(3);
/// A save can end before the kill. The scenario then repeats the stop.
const SAVE_ATTEMPTS: usize = 3;
const UNREPORTED: &str = "loss without a report";
const FORGOTTEN: &str = "report of a loss that a planned restart ends";

impl Site<'_> {
    /// Many producers push large messages into a full history, and nodes pause.
    pub(super) async fn burst(&mut self) -> Result<bool, HarnessError> {
        self.fill().await?;
        let kills = self.kills()?;
        let producers = match self.rounds {
            _ if self.is_mild => 2,
            0 => 200,
            _ => 200 + self.arena.below(801),
        };
        let burst = Burst::start(self.arena.cluster.addresses(), producers).await?;
        let first = self.arena.any();
        for paused in NODES.into_iter().cycle().skip(first).take(PAUSES) {
            // On a slow machine, the nodes need longer to fill their buffers.
            let goal_bytes = burst.settled_bytes() + MACHINE_BYTES / 4;
            let since = Instant::now();
            while burst.settled_bytes() < goal_bytes && self.kills()? == kills && since.elapsed() < LIMIT / 3 {
                self.arena.pass(PERIOD).await;
            }
            self.arena.pass_some(Duration::ZERO, Duration::from_secs(1)).await;
            self.arena.pause(paused)?;
            self.arena.pass(PAUSE).await;
            self.arena.resume(paused)?;
        }
        self.arena.pass(Duration::from_secs(1)).await;
        let totals = burst.stop().await?;
        let killed = self.kills()? - kills;
        let words = format!("{producers} producers kill {killed} nodes");
        self.judge("node killed in a burst", (killed > 0).then_some(words));
        if killed > 0 {
            // The kernel may be about to kill the other nodes, and the remaining accidents need a cluster.
            self.arena.kill_together(&NODES)?;
            self.start_all().await?;
            self.ledger.missing().await?;
            return Ok(true);
        }
        self.arena.until_full(LIMIT).await?;
        self.judge_ledger("value or job lost in a burst").await?;
        Ok(totals.committed > 0 && totals.buffered_bytes > MACHINE_BYTES)
    }

    /// All nodes crash while their disks hold the files of an earlier stop. They then get new values, and a planned stop.
    pub(super) async fn crash(&mut self) -> Result<bool, HarnessError> {
        self.fill().await?;
        self.restart_all().await?;
        self.judge_ledger("value or job lost in a planned stop").await?;
        let mut are_files_large = true;
        for at in NODES {
            are_files_large &= self.machine(at)?.saved_bytes() > self.memory_bytes / 3;
        }
        self.arena.kill_together(&NODES)?;
        self.start_all().await?;
        let is_lost = self.ledger.missing().await?.is_some();
        let is_reported = is_lost && self.judge_report(UNREPORTED).await?;
        self.ledger.write(self.retained_bytes * 2 / 3).await?;
        self.restart_all().await?;
        if is_reported && !self.is_mild {
            self.judge_report(FORGOTTEN).await?;
        }
        self.judge_ledger("value or job lost in a planned stop after a crash").await?;
        Ok(are_files_large)
    }

    /// The nodes restart in turn. The disk of one node, or each disk, holds only half of the newest messages.
    pub(super) async fn small_disk(&mut self) -> Result<bool, HarnessError> {
        // Nodes evict the oldest messages first, and the history has room for several times this size.
        let newest_bytes = self.memory_bytes / 4;
        self.ledger.push(newest_bytes).await?;
        let had = self.ledger.messages().await?;
        let small = if self.arena.below(2) == 0 { vec![self.arena.any()] } else { NODES.to_vec() };
        let mut is_cut = true;
        let mut order = NODES;
        order.rotate_left(self.arena.below(NODES.len()));
        for at in order {
            let is_small = small.contains(&at) && !self.is_mild;
            if is_small {
                self.machine(at)?.delete_saved_files()?;
                self.machine(at)?.set_room(newest_bytes / 2)?;
            }
            self.arena.stop(at).await?;
            is_cut &= !is_small || self.machine(at)?.saved_bytes() < had.bytes();
            self.arena.start(at)?;
            self.arena.until_full(LIMIT).await?;
        }
        let missing = self.ledger.missing_messages(&had).await?;
        let missing = missing.map(|words| format!("{words}, with small disks at {small:?}"));
        self.judge("message lost in a rolling restart", missing);
        self.judge_ledger("value or job lost in a rolling restart").await?;
        Ok(is_cut)
    }

    /// After a planned stop, one machine starts with a clock that is hours ahead or behind.
    pub(super) async fn wrong_clock(&mut self) -> Result<bool, HarnessError> {
        // Two clocks that have changed during the stop would rightly outvote the third.
        self.correct_clocks().await?;
        self.ledger.write_timed().await?;
        // The raft leader is the most likely node to be the first in the cluster again.
        let wrong = if self.rounds == 0 { self.arena.raft_leader().await } else { self.arena.any() };
        let sign = if self.rounds == 0 || self.arena.below(3) > 0 { 1 } else { -1 };
        let error_hours = sign * self.some_hours();
        self.arena.stop_together(&NODES).await?;
        self.machine(wrong)?.set_clock(self.hours + error_hours)?;
        self.arena.start(wrong)?;
        self.arena.pass_some(Duration::ZERO, Duration::from_millis(300)).await;
        self.start_all().await?;
        let is_wrong = self.machine(wrong)?.follows_clock();
        // Otherwise the clock stays wrong during the next accidents.
        if self.arena.below(2) == 0 {
            self.machine(wrong)?.set_clock(self.hours)?;
        }
        for (rule, violation) in self.ledger.check_timed().await? {
            self.judge(rule, violation.map(|words| format!("{words}, with {error_hours:+} h at n{wrong}")));
        }
        self.judge_ledger("value or job lost in a planned stop").await?;
        Ok(is_wrong)
    }

    /// The nodes stop in turn. Hours later, only the last machine returns, and new machines replace the others.
    pub(super) async fn last_machine(&mut self) -> Result<bool, HarnessError> {
        self.ledger.push(self.memory_bytes / 32).await?;
        let had = self.ledger.messages().await?;
        let last = self.arena.any();
        let gone = self.arena.others(last);
        for at in gone.iter().chain([&last]) {
            self.arena.stop(*at).await?;
        }
        self.hours += self.some_hours();
        for at in NODES {
            self.machine(at)?.set_clock(self.hours)?;
        }
        self.arena.start(last)?;
        self.continue_without(last, &gone).await?;
        let is_later = self.machine(last)?.follows_clock();
        self.replace(&gone).await?;
        let missing = self.ledger.missing_messages(&had).await?;
        self.judge("message lost with the last machine's file", missing);
        self.judge_ledger("value or job lost with the last machine's file").await?;
        Ok(is_later)
    }

    /// In a planned stop of all nodes, one node or each is killed while it saves.
    pub(super) async fn killed_save(&mut self) -> Result<bool, HarnessError> {
        self.fill().await?;
        for _ in 0..SAVE_ATTEMPTS {
            self.ledger.write(self.retained_bytes / 2).await?;
            let victims = if self.arena.below(2) == 0 { vec![self.arena.any()] } else { NODES.to_vec() };
            let is_early = self.arena.below(2) == 0;
            let is_interrupted = self.stop_and_kill(&victims, is_early).await?;
            let mut has_core = false;
            for at in NODES {
                has_core |= self.machine(at)?.data().join("saved.bin").exists();
            }
            self.start_all().await?;
            if has_core || victims.len() < NODES.len() {
                self.judge_ledger("value or job lost beside a finished save").await?;
            } else if self.ledger.missing().await?.is_some() && self.judge_report(UNREPORTED).await? && !self.is_mild {
                self.restart_all().await?;
                self.judge_report(FORGOTTEN).await?;
            }
            if is_interrupted {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stops all nodes, and kills each victim when its values are saved, or with `is_early` while it writes them. Returns whether a
    /// kill came in time.
    async fn stop_and_kill(&mut self, victims: &[usize], is_early: bool) -> Result<bool, HarnessError> {
        NODES.into_iter().try_for_each(|at| self.arena.ask_to_stop(at))?;
        let mut is_interrupted = false;
        let mut left = victims.to_vec();
        let since = Instant::now();
        while !left.is_empty() && since.elapsed() < LIMIT {
            for at in left.clone() {
                let data = self.machine(at)?.data();
                let is_saving = data.join("saved.bin").exists() || is_early && data.join("saved.part").exists();
                let has_ended = self.arena.cluster.has_ended(at)?;
                if is_saving && !has_ended {
                    self.arena.kill(at)?;
                    is_interrupted = true;
                }
                if is_saving || has_ended {
                    left.retain(|it| *it != at);
                }
            }
            self.arena.pass(Duration::from_millis(1)).await;
        }
        for at in NODES {
            self.arena.until_stopped(at).await?;
        }
        Ok(is_interrupted)
    }

    /// A time that is longer than the ledger's times to live.
    fn some_hours(&mut self) -> i64 {
        if self.is_mild { 0 } else { 2 + i64::try_from(self.arena.below(4)).unwrap_or(0) }
    }
}
