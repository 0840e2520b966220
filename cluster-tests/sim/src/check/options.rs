//! The options of the history checker: time limits that the cluster must meet, and the checker's memory and disk use.

use std::path::PathBuf;
use std::time::Duration;

/// The options of the history checker: time limits that the cluster must meet, and the checker's memory and disk use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckOptions {
    /// The longest allowed interruption of pushes to a vbucket. With `None`, the default, there is no limit, and the
    /// checker only reports interruptions. The acceptable length depends on the fault.
    pub unavailable_max: Option<Duration>,
    /// When the faults are over, each vbucket must have a living leader within this time. Default 5 s.
    pub leaders_within: Duration,
    /// When the faults are over, each vbucket must have all its copies in sync within this time. Default 30 s. Raise
    /// this limit if there is much data to copy.
    pub copies_within: Duration,
    /// Readers must get an acknowledged message, or a position beyond it, within this time. The time counts from the
    /// acknowledgement, or from the end of the faults if that is later. Default 30 s.
    pub caught_up_within: Duration,
    /// The number of findings of each kind that the report lists in full. Default 10.
    pub findings_max: usize,
    /// The maximum memory in which the checker buffers the history's records, in bytes. The checker writes full buffers
    /// to disk. Default 256 MiB. A lower value causes more and smaller writes.
    pub gathered_bytes_max: usize,
    /// The folder for the checker's temporary files, which hold the records that do not fit into memory. Default:
    /// `None`, which selects the system's temporary folder.
    pub scratch: Option<PathBuf>,
}

impl Default for CheckOptions {
    fn default() -> Self {
        Self {
            unavailable_max: None,
            leaders_within: Duration::from_secs(5),
            copies_within: Duration::from_secs(30),
            caught_up_within: Duration::from_secs(30),
            findings_max: 10,
            gathered_bytes_max: 256 << 20,
            scratch: None,
        }
    }
}
