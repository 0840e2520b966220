//! The facts of the node that its workers note, and its reports show.

pub(crate) mod log;
pub(crate) mod losses;
pub(crate) mod shortages;
pub(crate) mod zones;
