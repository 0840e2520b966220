//! Forming: how processes find one another, found one cluster, join it, and continue it after a lost majority.
//!
//! - [`seek`]: a process without a cluster looks for one, or founds one.
//! - [`join`] and [`rejoin`]: a process registers in its generation.
//! - [`watch`]: a process without a raft leader finds the later generation, or founds it. Any process looks for a [`split`].
//! - [`founding`]: the promises that precede a raft group.
//! - [`meet`]: the description that processes exchange for all of this.

pub(crate) mod founding;
pub(crate) mod join;
pub(crate) mod known_peers;
pub(crate) mod meet;
mod rejoin;
pub(crate) mod resolve;
pub(crate) mod seek;
pub(crate) mod settings;
pub(crate) mod split;
pub(crate) mod succession;
pub(crate) mod waiting;
pub(crate) mod watch;
