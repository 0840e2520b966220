//! The memory outside the shards: the limits of the machine, the account of clients, and the guard of the whole process.

pub(crate) mod account;
pub(crate) mod limits;
pub(crate) mod process;
pub(crate) mod unsent;
