//! The memory outside the shards: the limits of the machine, the charges of clients, and the guard of the whole process.

pub(crate) mod clients;
pub(crate) mod limits;
pub(crate) mod process;
