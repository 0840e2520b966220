//! The connected instances by id. The newest connection of an id ends the older one.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// The connected instances of a daemon.
#[derive(Clone, Default)]
pub(crate) struct Slots(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    /// Number of connections so far. Each connection has its own number.
    connections: u64,
    /// For each instance id, the serial number of its connection. Dropping the sender ends the connection.
    by_id: HashMap<String, (u64, oneshot::Sender<()>)>,
}

/// A connection's claim to an instance id. Dropping the slot frees the id, unless a newer connection has taken the id.
pub(crate) struct Slot {
    slots: Slots,
    id: String,
    number: u64,
    replaced: oneshot::Receiver<()>,
}

impl Slots {
    /// Takes the slot of this id. An older connection with this id ends.
    pub(crate) fn take(&self, id: &str) -> Slot {
        let (sender, replaced) = oneshot::channel();
        let mut inner = self.lock();
        inner.connections += 1;
        let number = inner.connections;
        inner.by_id.insert(id.to_owned(), (number, sender));
        drop(inner);
        Slot { slots: self.clone(), id: id.to_owned(), number, replaced }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().by_id.is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot {
    /// Waits until a newer connection has this id.
    pub(crate) async fn replaced(&mut self) {
        // The sender never sends. The channel ends when the sender is dropped.
        let _ = (&mut self.replaced).await;
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut inner = self.slots.lock();
        if inner.by_id.get(&self.id).is_some_and(|(number, _)| *number == self.number) {
            inner.by_id.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Requirement CF-11 of fanout.
    #[test]
    fn newest_connection_of_an_id_ends_the_older_one() {
        let slots = Slots::default();
        let (mut old, mut other) = (slots.take("a"), slots.take("b"));
        assert_eq!(old.replaced().now_or_never(), None);
        let mut new = slots.take("a");
        assert_eq!(old.replaced().now_or_never(), Some(()));
        drop(old);
        assert_eq!((new.replaced().now_or_never(), other.replaced().now_or_never()), (None, None));
        drop((new, other));
        assert!(slots.is_empty());
    }
}
