//! The parts of a producer that need no I/O and no clock. The simulator runs them too; they are no part of the client's
//! interface.

use broky_proto::v1::TopologyResponse;
pub use tokio::time::Instant;

pub use super::answer::Violation;
pub use super::patience::Patience;
pub use super::retries::{Retries, Retry};
pub use super::router::{Router, Slot};
use super::ticket::Ticket;
pub use super::window::{Next, Window};
pub use crate::backoff::Backoff;
use crate::encode::Encoder;
use crate::message::AsMessage;
use crate::topology::Topology;
use crate::transport::CallError;

/// Parses a node's cluster map, for [`Router::handle_map`].
///
/// # Errors
/// When the response is no valid map.
pub fn parse_topology(response: TopologyResponse) -> Result<Topology, CallError> {
    Topology::new(response)
}

impl Router {
    /// Appends a message to its lane, whatever the bytes in flight, and returns the ticket for its outcome.
    pub fn push(&mut self, message: &impl AsMessage, now: Instant) -> Ticket {
        let (_, ticket, _) = self.append(&Encoder::of(message), || now, Ticket::new);
        ticket
    }
}
