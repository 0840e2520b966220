//! Relays: the messages of vbuckets that a node does not hold, for its subscribers. `docs/internals/relay.md` describes
//! the protocol.

pub(crate) mod downstream;
pub(crate) mod histories;
mod joint;
pub(crate) mod upstream;
pub(crate) mod visible;
mod wants;
