//! Small tools that hold no state of the node.

pub(crate) mod advertise;
pub(crate) mod json_line;
pub(crate) mod json_lists;
pub(crate) mod latency;
pub(crate) mod ports;
pub(crate) mod task;
pub(crate) mod words;
