//! The header of a run's history.

use serde::{Deserialize, Serialize};

/// The header of a run's history: the planned faults, and the events that the checker may expect. Each run has exactly
/// one header.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Run {
    /// The name of the run, which all files of the run share.
    pub run: String,
    /// The name of the scenario.
    pub scenario: String,
    /// The seed of all randomness.
    pub seed: u64,
    /// The options of the run, as text for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub options: String,
    /// The number of vbuckets in each cluster, a power of two. The checker needs this number to compute the vbucket of
    /// a message.
    pub vbuckets: u32,
    /// The number of copies that each vbucket has when there are enough nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// The planned kinds of faults. The nemesis (the fault injector) must start at least one fault of each kind.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
    /// Events that may or must happen in the run, such as a total loss of messages.
    #[serde(default)]
    pub expect: Expectations,
    /// The minimum number of pushes that must be acknowledged between the first fault and the end of the faults. With
    /// fewer acknowledgements, the run is invalid.
    #[serde(default = "min_acked_default")]
    pub min_acked_during_faults: u64,
}

fn min_acked_default() -> u64 {
    1_000
}

/// Events that may or must happen in a run.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Expectations {
    /// Whether the run is valid only if at least one vbucket changes its leader. Set this when the faults target
    /// leaders.
    pub leader_change: bool,
    /// Whether the run may lose all copies of a vbucket. If `true`, the checker accepts that a vbucket or the whole
    /// cluster starts again empty, provided that readers are notified of the loss.
    ///
    /// The flag matters only when the history has no records of the control plane. With such records, the checker
    /// accepts a loss only if the history proves that all nodes with the messages were dead.
    pub total_loss: bool,
    /// Whether nodes may evict messages before all readers got them. If `false`, the checker reports a missing message
    /// as lost, even when an eviction explains its absence.
    pub evictions: bool,
    /// Whether the logs also have messages that no client records. If `true`, the checker accepts offsets that look empty.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unrecorded_messages: bool,
}

/// The first record of every file of a history, except the file with the [`Run`] header.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileHead {
    /// The run that the file belongs to.
    pub run: String,
    /// The process that wrote the file.
    pub process: String,
}
