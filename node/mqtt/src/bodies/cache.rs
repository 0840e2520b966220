//! The large messages that a worker has recently handled. Its hosts and its connections share these copies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broky_proto::time::Timestamp;

use super::BodyId;
use crate::message::Message;

/// The cache is emptied after this time without a new message.
const IDLE_MAX: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Cache {
    messages: BTreeMap<BodyId, Arc<Message>>,
    /// The oldest first.
    order: VecDeque<BodyId>,
    pub(crate) bytes: usize,
    pub(crate) bytes_max: usize,
    pub(crate) clear_at: Option<Timestamp>,
}

impl Cache {
    pub(crate) fn find(&self, id: BodyId) -> Option<Arc<Message>> {
        self.messages.get(&id).cloned()
    }

    /// Returns the copy that the cache has already, or else this one. The newest message stays, whatever its size.
    pub(crate) fn share(&mut self, now: Timestamp, message: Message) -> Arc<Message> {
        let id = message.id();
        if let Some(known) = self.find(id) {
            // The enqueued jobs of different groups can have the same place.
            return if known.stored == message.stored { known } else { Arc::new(message) };
        }
        let message = Arc::new(message);
        self.bytes += message.cost();
        while self.bytes > self.bytes_max
            && let Some(oldest) = self.order.pop_front().and_then(|id| self.messages.remove(&id))
        {
            self.bytes -= oldest.cost();
        }
        self.messages.insert(id, message.clone());
        self.order.push_back(id);
        self.clear_at = Some(now.plus(IDLE_MAX));
        message
    }

    pub(crate) fn turn(&mut self, now: Timestamp) {
        if self.clear_at.is_some_and(|at| at <= now) {
            *self = Self { bytes_max: self.bytes_max, ..Self::default() };
        }
    }
}
