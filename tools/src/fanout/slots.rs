//! The connected instances by id. The newest connection of an id ends the older one.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// The connected instances of a daemon, by id. Dropping a sender ends the connection of the instance.
#[derive(Default)]
pub(crate) struct Slots(Mutex<HashMap<String, oneshot::Sender<()>>>);

/// A connection's claim to an instance id. Dropping the slot frees the id, unless a newer connection has taken the id.
pub(crate) struct Slot<'a> {
    slots: &'a Slots,
    id: String,
    replaced: oneshot::Receiver<()>,
}

impl Slots {
    /// Claims an instance id for a new connection. An older connection with this id ends.
    pub(crate) fn take(&self, id: &str) -> Slot<'_> {
        let (sender, replaced) = oneshot::channel();
        self.lock().insert(id.to_owned(), sender);
        Slot { slots: self, id: id.to_owned(), replaced }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, oneshot::Sender<()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot<'_> {
    /// Waits until a newer connection has this id.
    pub(crate) async fn replaced(&mut self) {
        // The sender never sends. The channel ends when the sender is dropped.
        let _ = (&mut self.replaced).await;
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut senders = self.slots.lock();
        // Closing the receiver identifies this slot's sender: the sender of a newer connection stays open.
        self.replaced.close();
        if senders.get(&self.id).is_some_and(oneshot::Sender::is_closed) {
            senders.remove(&self.id);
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
