//! Records about processes and faults. The supervisor starts and stops the processes, and the nemesis injects the
//! faults.
//!
//! The checker uses only these records to decide whether a process was alive or dead. It does not trust the cluster's
//! failure detection, which can take a paused process for a dead one.

use serde::{Deserialize, Serialize};

use super::unit::Pid;

/// The supervisor started a node's process.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Spawn {
    /// The node's name.
    pub node: String,
    /// The process id.
    pub pid: Pid,
}

/// A process ended. All messages in its memory are lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exit {
    /// The node's name.
    pub node: String,
    /// The process id.
    pub pid: Pid,
    /// The signal that ended the process, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<i32>,
}

/// The supervisor paused a process. The process keeps the messages in its memory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stop {
    /// The node's name.
    pub node: String,
    /// The process id.
    pub pid: Pid,
}

/// A paused process continues.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Continue {
    /// The node's name.
    pub node: String,
    /// The process id.
    pub pid: Pid,
}

/// The nemesis (the fault injector) started or ended a fault, or tried to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// The kind of the fault. The run's header lists the planned kinds under the same names.
    pub kind: String,
    /// The target of the fault, for example the name of a node.
    pub target: String,
    /// Whether the fault begins or ends. A fault without duration, such as a kill, only begins.
    pub phase: FaultPhase,
    /// Whether the nemesis (the fault injector) managed to start or end the fault.
    pub outcome: FaultOutcome,
}

/// Whether a fault begins or ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultPhase {
    /// The fault begins.
    Start,
    /// The fault ends.
    Stop,
}

/// The result of an attempt to start or end a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultOutcome {
    /// The nemesis (the fault injector) started or ended the fault.
    Installed,
    /// The nemesis (the fault injector) did not start or end the fault.
    Skipped,
    /// The nemesis (the fault injector) tried to start or end the fault, and does not know whether it succeeded.
    Indeterminate,
}

/// All faults are over, and no further fault follows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Heal {}

/// The run is over.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct End {}
