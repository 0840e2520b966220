//! The machine that the benchmark runs on. Values that cannot be determined stay empty.

use broky_node::platform;
use serde::Serialize;

/// The machine and its state before the run.
#[derive(Serialize, Clone, Debug)]
pub(crate) struct Machine {
    pub(crate) cpu: String,
    pub(crate) cores: usize,
    pub(crate) memory_mib: u64,
    pub(crate) kernel: String,
    /// Load average of the last minute before the run. A value near the number of cores means that other programs
    /// compete for the CPU, and distort the results.
    pub(crate) load_before: f64,
}

impl Machine {
    pub(crate) fn probe() -> Self {
        Self {
            cpu: platform::processor().unwrap_or_default(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_mib: platform::memory_bytes().unwrap_or_default() >> 20,
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            load_before: platform::load_average().unwrap_or_default(),
        }
    }
}
