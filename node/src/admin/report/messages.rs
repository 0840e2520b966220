//! Gathers the newest messages or retained values of a pattern from all nodes. Each node searches the vbuckets that it
//! leads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_delivery::Pattern;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::Question;
use crate::admin::Admin;
use crate::admin::json::Messages;
use crate::exchange::ask;
use crate::worker::{FoundMessage, Search, ToWorker};

/// An answer has at most this many messages.
pub(crate) const FOUND_MAX: usize = 100;
/// How long a node searches. It is well below the time that the gathering node waits.
const SEARCH_WITHIN: Duration = Duration::from_secs(1);

/// The messages that an operator wants to see.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Wanted {
    pub(crate) pattern: Vec<u8>,
    pub(crate) is_for_retained: bool,
    pub(crate) limit: usize,
}

/// One node's answer to [`Question::Messages`].
#[derive(Default, Serialize, Deserialize, Debug)]
pub(super) struct Found {
    /// Newest first.
    messages: Vec<FoundMessage>,
    /// The number of vbuckets that were searched to their end.
    vbuckets: usize,
}

impl Found {
    fn add(&mut self, other: Self, limit: usize) {
        self.vbuckets += other.vbuckets;
        self.messages.extend(other.messages);
        let place = |message: &FoundMessage| (message.vbucket, message.offset);
        self.messages.sort_by(|one, other| other.time.total_cmp(&one.time).then(place(other).cmp(&place(one))));
        // During a change of leaders, two nodes can search the same vbucket.
        self.messages.dedup_by_key(|message| place(message));
        self.messages.truncate(limit);
    }
}

impl Admin {
    /// Searches all nodes. The caller must check the operator's permissions.
    pub(crate) async fn all_messages(self: &Arc<Self>, wanted: Wanted) -> Messages {
        let (limit, mut all, mut silent) = (wanted.limit, Found::default(), Vec::new());
        for (node, found) in self.ask_all::<Found>(&Question::Messages(wanted)).await {
            match found {
                Some(found) => all.add(found, limit),
                None => silent.push(node),
            }
        }
        let count = self.control.map().borrow().vbucket_count();
        let is_complete = count.is_some_and(|count| all.vbuckets >= usize::from(count.get()));
        Messages { messages: all.messages, is_complete, silent }
    }

    /// Searches all shards of this node at once. `None` when the pattern is invalid, or a worker does not answer.
    pub(super) async fn own_messages(&self, wanted: Wanted) -> Option<Found> {
        let search = Search {
            pattern: Pattern::parse(&wanted.pattern).ok()?,
            is_for_retained: wanted.is_for_retained,
            limit: wanted.limit.min(FOUND_MAX),
            deadline: Instant::now() + SEARCH_WITHIN,
        };
        if !self.workers.have_started() {
            return None;
        }
        let asked = self.workers.inboxes().iter().map(|inbox| ask(inbox, |to| ToWorker::Search(search.clone(), to)));
        let mut all = Found::default();
        for searched in join_all(asked).await {
            let searched = searched?;
            all.add(Found { messages: searched.messages, vbuckets: searched.vbuckets }, search.limit);
        }
        Some(all)
    }
}
