//! Decides when the subscriptions of consumer groups (*sources*) get their cursors.
//!
//! A group stores its position whenever a cursor advances. If the stored position lay behind evicted messages of other
//! keys, the next coordinator would report a false gap. So a source gets its cursors soon after any *news*.
//!
//! Every message is news, except the progress records of groups. Otherwise the groups of an idle cluster would store
//! positions in response to one another for ever. Progress records count only when they add up to the cursor interval,
//! because they too evict older messages.
//!
//! Due cursors stay due until the source has caught up.

use std::collections::BTreeMap;

use broky_proto::wire::Fields;

use crate::blocks::Block;
use crate::matching::pieces_of;
use crate::readers::{HEARTBEAT_SLOTS, Readers};
use crate::records::is_progress;
use crate::subscription::SubscriptionId;

/// Up to this many sources get their cursors with each heartbeat slot. More sources take turns, because each answers
/// its cursors with a push.
const EAGER_SOURCES_MAX: usize = 32;

/// Whether a block has a message other than progress records.
pub(crate) fn has_news(block: &Block) -> bool {
    let is_quiet = |message| Fields::scan(message).is_ok_and(|fields| is_progress(fields.key.of(message)));
    !block.has_system || !pieces_of(block).all(|(_, message)| is_quiet(message))
}

/// The sources at one shard.
#[derive(Default, Debug)]
pub(crate) struct Sources {
    /// For each source: the value of `news` when its cursors last became due.
    told: BTreeMap<SubscriptionId, u64>,
    /// Rises with each piece of news.
    news: u64,
    /// The value of `Blocks::bytes_total` at the latest news.
    news_at_bytes: u64,
}

impl Sources {
    pub(crate) fn is_empty(&self) -> bool {
        self.told.is_empty()
    }

    pub(crate) fn insert(&mut self, id: SubscriptionId) {
        self.told.insert(id, self.news);
    }

    pub(crate) fn remove(&mut self, id: SubscriptionId) {
        self.told.remove(&id);
    }

    pub(crate) fn note_news(&mut self, bytes_total: u64) {
        (self.news, self.news_at_bytes) = (self.news + 1, bytes_total);
    }

    /// Bytes that the feed has received since the latest news.
    pub(crate) fn quiet_bytes(&self, bytes_total: u64) -> u64 {
        bytes_total - self.news_at_bytes
    }

    /// Makes the cursors of the sources with unreported news due. With a heartbeat `slot`, many sources take turns.
    pub(crate) fn tell(&mut self, slot: Option<usize>, readers: &mut Readers, wake: &mut Vec<SubscriptionId>) {
        let slot = slot.filter(|_| self.told.len() > EAGER_SOURCES_MAX);
        for (id, told) in &mut self.told {
            if *told != self.news && slot.is_none_or(|slot| id.index() % HEARTBEAT_SLOTS == slot) {
                *told = self.news;
                readers.at_mut(*id).heartbeats.is_due = true;
                wake.push(*id);
            }
        }
    }
}
