//! The *strangers* of a vbucket: producers whose messages it has only rejected.
//!
//! They have nothing to deduplicate, but their later messages must wait for the retry. A full node rejects each new producer, so
//! this list has a limit of its own. Beyond it, the node that took the push still keeps the order.

use std::collections::VecDeque;

use broky_proto::id::ProducerId;

use crate::order::ProducerOrder;

const STRANGERS_MAX: usize = 1024;
/// A stranger is forgotten after so many steps of the retry window without a message.
const IDLE_STEPS_MAX: u8 = 60;

#[derive(Clone, Debug)]
struct Stranger {
    id: ProducerId,
    order: ProducerOrder,
    idle_steps: u8,
}

/// The least recently rejected one is first.
#[derive(Clone, Default, Debug)]
pub(crate) struct Strangers(VecDeque<Stranger>);

impl Strangers {
    pub(crate) fn has(&self, id: ProducerId) -> bool {
        self.position(id).is_some()
    }

    pub(crate) fn order_of(&self, id: ProducerId) -> ProducerOrder {
        self.position(id).and_then(|at| self.0.get(at)).map(|it| it.order).unwrap_or_default()
    }

    /// Removes a producer, and returns its order.
    pub(crate) fn take(&mut self, id: ProducerId) -> ProducerOrder {
        self.position(id).and_then(|at| self.0.remove(at)).map(|it| it.order).unwrap_or_default()
    }

    /// Makes a producer the newest stranger, and lends its order.
    pub(crate) fn renew(&mut self, id: ProducerId) -> &mut ProducerOrder {
        let order = self.take(id);
        if self.0.len() == STRANGERS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Stranger { id, order, idle_steps: 0 });
        let Some(newest) = self.0.back_mut() else { unreachable!("the list has just grown") };
        &mut newest.order
    }

    pub(crate) fn age(&mut self) {
        self.0.iter_mut().for_each(|it| it.idle_steps += 1);
        self.0.retain(|it| it.idle_steps < IDLE_STEPS_MAX);
        self.0.shrink_to_fit();
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0.capacity() * size_of::<Stranger>()
    }

    fn position(&self, id: ProducerId) -> Option<usize> {
        self.0.iter().rposition(|it| it.id == id)
    }
}
