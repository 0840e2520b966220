//! Allows one connection per instance id, which identifies a client of `fanout`. A new connection ends the older
//! connection with the same id.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// One channel for each connected instance id. Dropping the channel's sender ends that instance's connection.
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
        // No value ever arrives. The wait ends when `Slots::take` drops this slot's sender for a newer one.
        let _ = (&mut self.replaced).await;
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut senders = self.slots.lock();
        // Free the id only if no newer connection has taken it. After `close`, this slot's sender reports `is_closed`,
        // but a newer connection's sender does not.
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

    /// Each instance id has at most one connection.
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
