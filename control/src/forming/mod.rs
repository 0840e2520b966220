//! Forming: how processes find one another, found one cluster, join it, and rejoin it after a restart.

pub(crate) mod contact;
pub(crate) mod founding;
pub(crate) mod known_peers;
pub(crate) mod refound;
pub(crate) mod rejoin;
pub(crate) mod resolve;
pub(crate) mod seek;
pub(crate) mod settings;
pub(crate) mod waiting;
