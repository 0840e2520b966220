//! The steps of an operator, who knows only the manual and the status.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::{LIMIT, NODES, Site, patiently};
use crate::chaos::Arena;
use crate::error::HarnessError;
use crate::observer::{admin, metrics, status};

/// The room on a disk beside `--memory`, for the growth of the control log.
const SPARE_BYTES: u64 = 4 << 20;
/// When the status of a whole cluster has reported no loss for this time, it will not report one.
const REPORT_LIMIT: Duration = Duration::from_secs(15);

impl Site<'_> {
    /// Gives each disk room for one full file, but not for two.
    pub(super) fn provide_disks(&self) -> Result<(), HarnessError> {
        for at in NODES {
            let machine = self.machine(at)?;
            if self.is_mild {
                machine.delete_saved_files()?;
            } else {
                machine.set_room(self.memory_bytes + SPARE_BYTES)?;
            }
        }
        Ok(())
    }

    /// Fills the history, as in any cluster that has run for a while.
    pub(super) async fn fill(&mut self) -> Result<(), HarnessError> {
        let used_bytes = bytes(self.arena, 0, "broky_memory_used_bytes").await?;
        self.ledger.push(self.memory_bytes.saturating_sub(used_bytes) + self.memory_bytes / 16).await?;
        self.arena.until_full(LIMIT).await.map(drop)
    }

    pub(super) async fn restart_all(&mut self) -> Result<(), HarnessError> {
        self.arena.until_full(LIMIT).await?;
        self.arena.stop_together(&NODES).await?;
        self.start_all().await
    }

    /// Starts the stopped nodes, and waits until the cluster serves with all copies.
    pub(super) async fn start_all(&mut self) -> Result<(), HarnessError> {
        self.arena.mend_everything()?;
        self.arena.until_full(LIMIT).await.map(drop)
    }

    /// Sets all wall clocks right, and waits until the nodes have noticed it.
    pub(super) async fn correct_clocks(&self) -> Result<(), HarnessError> {
        for at in NODES {
            self.machine(at)?.set_clock(self.hours)?;
        }
        for at in NODES {
            let address = self.arena.cluster.node(at)?.spec.admin;
            patiently("the wall clocks agree", async || {
                let skew_seconds = metrics(address).await?.get("broky_clock_skew_seconds");
                if skew_seconds.abs() < 60.0 { Ok(()) } else { Err(format!("a skew of {skew_seconds} s").into()) }
            })
            .await?;
        }
        Ok(())
    }

    /// Follows the status of the node `last`, until it serves without the nodes `gone`.
    pub(super) async fn continue_without(&self, last: usize, gone: &[usize]) -> Result<(), HarnessError> {
        let address = self.arena.cluster.node(last)?.spec.admin;
        patiently("the last machine serves alone", async || {
            let status = status(address).await?;
            let awaited = status.pointer("/outlook/awaited").and_then(Value::as_array);
            let (names, action): (Vec<String>, _) = match state_of(&status) {
                "well" | "recovered" => return Ok(()),
                "no-majority" => {
                    (awaited.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect(), "gone")
                }
                "waiting" | "recovering" | "degraded" => (gone.iter().map(|at| format!("n{at}")).collect(), "forget"),
                _ => (Vec::new(), ""),
            };
            for name in names {
                // A refusal is no fault: the node may have left already, or the cluster does not yet know that it is dead.
                let _ = admin(address, "POST", &format!("/nodes/{name}/{action}")).await;
            }
            Err(format!("{:?}", status.get("outlook")).into())
        })
        .await
    }

    /// Starts these nodes with empty disks, and waits until they have their copies and their votes.
    pub(super) async fn replace(&mut self, nodes: &[usize]) -> Result<(), HarnessError> {
        for at in nodes {
            std::fs::remove_dir_all(self.machine(*at)?.data()).map_err(HarnessError::io("empty a disk"))?;
            self.arena.start(*at)?;
        }
        self.arena.until_settled(LIMIT).await?;
        for at in NODES {
            let address = self.arena.cluster.node(at)?.spec.admin;
            patiently("the new nodes vote", async || {
                let status = status(address).await?;
                let voters = status.pointer("/cluster/raft/voters").and_then(Value::as_array).map_or(0, Vec::len);
                if voters == NODES.len() { Ok(()) } else { Err(format!("{voters} voters").into()) }
            })
            .await?;
        }
        Ok(())
    }

    /// Checks the rule that a node reports a loss. Returns whether it does.
    pub(super) async fn judge_report(&mut self, rule: &'static str) -> Result<bool, HarnessError> {
        let at = self.arena.any();
        let address = self.arena.cluster.node(at)?.spec.admin;
        let mut well_since: Option<Instant> = None;
        let state = patiently("the status says well or recovered", async || {
            let status = status(address).await?;
            match state_of(&status) {
                "recovered" => Ok(None),
                "well" if well_since.get_or_insert_with(Instant::now).elapsed() > REPORT_LIMIT => {
                    Ok(Some(format!("n{at} says well, {}", status.pointer("/outlook/data").unwrap_or(&Value::Null))))
                }
                state => Err(state.to_owned().into()),
            }
        });
        let violation = state.await?;
        let is_reported = violation.is_none();
        self.judge(rule, violation);
        Ok(is_reported)
    }
}

/// A metric of the node `at` that counts bytes.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a whole positive number")]
pub(super) async fn bytes(arena: &Arena, at: usize, name: &str) -> Result<u64, HarnessError> {
    let address = arena.cluster.node(at)?.spec.admin;
    patiently("the metrics", async || Ok(metrics(address).await?.get(name) as u64)).await
}

fn state_of(status: &Value) -> &str {
    status.pointer("/outlook/state").and_then(Value::as_str).unwrap_or_default()
}
