//! Connections between nodes. Each begins with a hello of fixed size, which identifies both processes. Then HTTP/2
//! begins.
//!
//! One listener accepts all these connections. The control thread serves the connections of the control plane. It
//! passes those of the data plane to the workers, together with their hello.

mod carry;
pub(crate) mod detour;
mod dial;
mod introduce;
pub(crate) mod links;
mod listener;
pub(crate) mod locations;
pub(crate) mod patience;
pub(crate) mod server;

pub use dial::{DialError, Dialler, Way};
pub(crate) use dial::{Ending, Link};
pub use listener::{DataConnection, PeerStats};
pub(crate) use listener::{Gate, accept_peers};
