//! Gives the subscriptions of consumer groups (*sources*) their cursors, in *rounds*.
//!
//! A group stores its position whenever a cursor advances. If the stored position lay behind evicted messages of other
//! keys, the next coordinator would report a false gap. But a round costs one record for each group, so rounds must be rare.
//! The shard begins one whenever a quarter of a node's log has been replaced, soon after a replica has joined an ISR, and
//! otherwise long after *news*.
//!
//! Every message is news, except the progress records of groups. Otherwise the groups of an idle cluster would store
//! positions in response to one another for ever. For the same reason, the records that answer a round do not count as
//! replacing the log.
//!
//! Due cursors stay due until the source has caught up.

use std::collections::BTreeSet;

use broky_proto::planted::Bug;
use broky_proto::system::{answers_round, is_progress};
use broky_proto::wire::Fields;

use crate::blocks::Block;
use crate::matching::pieces_of;
use crate::readers::{HEARTBEAT_SLOTS, Readers};
use crate::subscription::SubscriptionId;

/// After a round, news waits for this many heartbeat slots per source. So little traffic costs one record in two seconds,
/// whatever the number of groups.
const PAUSE_SLOTS: usize = 2 * HEARTBEAT_SLOTS;
/// Rounds reach this many sources per heartbeat slot. A source costs about 0.2 ms, so rounds take at most an eighth of a core.
const SOURCES_PER_SLOT: usize = 64;

/// Whether a block has a message other than progress records.
pub(crate) fn has_news(block: &Block) -> bool {
    let is_quiet = |message| Fields::scan(message).is_ok_and(|fields| is_progress(fields.key.of(message)));
    !block.has_system || !pieces_of(block).all(|(_, message)| is_quiet(message))
}

/// The memory of a block, without the records that answer a round.
pub(crate) fn turnover_bytes(block: &Block) -> usize {
    if !block.has_system {
        return block.framed.len() + block.overhead_bytes();
    }
    let is_answer =
        |message| Fields::scan(message).is_ok_and(|fields| answers_round(fields.key.of(message), fields.headers > 0));
    let bytes: usize =
        pieces_of(block).filter(|(_, message)| !is_answer(message)).map(|(_, message)| message.len()).sum();
    if bytes == 0 { 0 } else { bytes + block.overhead_bytes() }
}

/// The sources at one shard.
#[derive(Default, Debug)]
pub(crate) struct Sources {
    all: BTreeSet<SubscriptionId>,
    /// Whether the shard has had news since the latest round began.
    pub(crate) has_news: bool,
    /// Whether a replica has joined an ISR since the latest round began.
    pub(crate) has_new_copies: bool,
    /// The heartbeat slots since the latest round began.
    slots: usize,
    /// The sources that rounds have reached in the present slot.
    reached: usize,
    /// The source at which the present round continues.
    next: Option<SubscriptionId>,
    /// Whether another round is to follow the present one.
    is_due: bool,
}

impl Sources {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn insert(&mut self, id: SubscriptionId) {
        self.all.insert(id);
    }

    pub(crate) fn remove(&mut self, id: SubscriptionId) {
        self.all.remove(&id);
    }

    /// Counts a heartbeat slot. Returns whether a round is due.
    pub(crate) fn handle_heartbeat(&mut self) -> bool {
        self.slots = self.slots.saturating_add(1);
        self.reached = 0;
        let has_waited = self.slots >= PAUSE_SLOTS * self.all.len() || Bug::EagerCursors.is_planted();
        let follows_copies = self.has_new_copies && self.slots >= HEARTBEAT_SLOTS;
        (self.has_news && has_waited || follows_copies) && !self.is_empty()
    }

    /// Makes the cursors of the next sources due. With `is_new`, each source gets cursors from now on.
    pub(crate) fn step(&mut self, is_new: bool, readers: &mut Readers, wake: &mut Vec<SubscriptionId>) {
        if is_new {
            (self.is_due, self.has_news, self.slots) = (true, false, 0);
            self.has_new_copies = false;
        }
        let first = self.next.or_else(|| std::mem::take(&mut self.is_due).then_some(SubscriptionId::MIN));
        let Some(first) = first else { return };
        let mut rest = self.all.range(first..).copied();
        for id in rest.by_ref().take(SOURCES_PER_SLOT - self.reached) {
            self.reached += 1;
            readers.at_mut(id).heartbeats.is_due = true;
            wake.push(id);
        }
        self.next = rest.next();
    }
}
