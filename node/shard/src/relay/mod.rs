//! Relays: the messages of vbuckets that a node does not hold, for its subscribers. `docs/internals/relay.md` describes
//! the protocol.

mod downstream;
mod histories;
pub(crate) mod upstream;
mod visible;
