//! The connection of another program to a client port. It has links of its own, so that a fault can hit it alone.

use std::fmt;
use std::sync::Arc;

use super::faults::{Faults, Party};
use super::link::{Counts, Link};

/// One connection of a process that is neither a node nor the owner of the proxy.
#[derive(Clone, Debug)]
pub struct Guest {
    /// The index of its node.
    pub node: usize,
    pub(super) forth: Arc<Link>,
    pub(super) back: Arc<Link>,
}

/// Gets each guest before its first byte passes.
pub(super) struct Reception(pub(super) Box<dyn Fn(Guest) + Send + Sync>);

impl Guest {
    pub(super) fn new(node: usize) -> Self {
        let forth = Arc::new(Link::new(Party::Clients, Party::Node(node)));
        Self { node, forth, back: Arc::new(Link::new(Party::Node(node), Party::Clients)) }
    }

    /// Holds the bytes of the program.
    pub fn hold_requests(&self) {
        self.forth.set(|faults| faults.is_cut = true);
    }

    /// Holds the bytes of the node.
    pub fn hold_answers(&self) {
        self.back.set(|faults| faults.is_cut = true);
    }

    /// Resets the connection, and discards the held bytes.
    pub fn reset(&self) {
        self.forth.set(|faults| *faults = Faults { is_reset: true, ..*faults });
    }

    /// The counters of the direction to the node.
    #[must_use]
    pub fn requests(&self) -> Counts {
        self.forth.counts()
    }

    /// The counters of the direction to the program.
    #[must_use]
    pub fn answers(&self) -> Counts {
        self.back.counts()
    }
}

impl fmt::Debug for Reception {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reception")
    }
}
