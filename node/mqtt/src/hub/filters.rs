//! The filters of a session. A SUBSCRIBE takes effect when the hub's source covers it, and is answered when its groups have
//! accepted the session.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use broky_proto::id::Offset;
use broky_proto::time::Timestamp;

use super::Common;
use super::session::MqttSession;
use crate::codec::{Options, Reason, Reply, Retained};
use crate::driver::Context;
use crate::link::{Change, Signal};
use crate::records::{Filter, Kind, Number};
use crate::topic::{SYS, is_read, split_shared};

const FILTERS_MAX: usize = 4_096;
const FILTER_BYTES_MAX: usize = 8 << 20;
const SHARED_MAX: usize = 64;
/// The memory of a level in the tree, of a filter besides its text and its levels, and of a group's member.
const LEVEL_BYTES: usize = 384;
const FILTER_BYTES: usize = 128;
const MEMBER_BYTES: usize = 16 << 10;
/// The source keeps reading a removed filter for this long, because its client often returns.
const TIDY_AFTER: Duration = Duration::from_secs(30);
/// A change waits for the values of an earlier SUBSCRIBE until they have made no progress for this long. The client's
/// acknowledgements may be stuck behind a packet that waits for the change.
const VALUES_WAIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Filters {
    /// Sorted by text.
    pub(super) all: Vec<(Number, Filter)>,
    bytes: usize,
    /// The requests of the present attachment, and whether the first has taken effect. The front bounds them.
    pub(super) changes: VecDeque<(u64, Change)>,
    pub(super) is_applied: bool,
    /// The end of the first request's wait for values.
    pub(super) waits_until: Option<Timestamp>,
    /// For some vbuckets: the newest value that a lookup has skipped, because it comes as a live message.
    pub(super) coming: BTreeMap<u32, Offset>,
}

impl Filters {
    fn search(&self, text: &str) -> Result<usize, usize> {
        self.all.binary_search_by(|(_, filter)| (*filter.text).cmp(text))
    }

    pub(super) fn options(&self, text: &str) -> Option<Options> {
        self.find(text).map(|(_, filter)| filter.options)
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.all.iter().map(|(_, filter)| &*filter.text)
    }

    pub(super) fn find(&self, text: &str) -> Option<&(Number, Filter)> {
        self.all.get(self.search(text).ok()?)
    }

    pub(super) fn beginning_with(&self, prefix: &str) -> impl Iterator<Item = &Filter> {
        let (Ok(first) | Err(first)) = self.search(prefix);
        self.all.iter().skip(first).map(|(_, filter)| filter).take_while(move |filter| filter.text.starts_with(prefix))
    }

    /// Call this when the retained values make progress.
    pub(super) fn prolong_wait(&mut self, now: Timestamp) {
        self.waits_until = self.waits_until.map(|_| now.plus(VALUES_WAIT));
    }

    /// Whether a change would cancel the retained values of an earlier SUBSCRIBE (3.3.1-9, 3.8.4-4).
    fn would_cancel_values(&self, change: &Change) -> bool {
        let lacks_values =
            |text: &String| self.find(text).is_some_and(|(_, filter)| filter.lacks_values || !self.coming.is_empty());
        match change {
            Change::Subscribe(_, filters) => !self.is_applied && filters.iter().flatten().any(|it| lacks_values(&it.0)),
            Change::Unsubscribe(_, texts) => texts.iter().any(lacks_values),
        }
    }
}

impl MqttSession {
    /// Answers the changes that need not wait any longer. Returns when to try again.
    pub(super) fn apply_changes(&mut self, cx: &mut Context<'_>, hub: &mut Common) -> Option<Timestamp> {
        if !self.filters.coming.is_empty() {
            self.filters.coming.retain(|vbucket, offset| hub.source.positions.of(*vbucket) <= *offset);
        }
        while let Some((request, mut change)) = self.filters.changes.pop_front() {
            if self.filters.would_cancel_values(&change)
                && cx.now < *self.filters.waits_until.get_or_insert(cx.now.plus(VALUES_WAIT))
            {
                self.filters.changes.push_front((request, change));
                return self.filters.waits_until;
            }
            let reply = match &mut change {
                Change::Subscribe(id, filters) => {
                    self.subscribe(cx, hub, filters).map(|reasons| Reply::SubAck(*id, reasons))
                }
                Change::Unsubscribe(id, filters) => {
                    Some(Reply::UnsubAck(*id, filters.iter().map(|text| self.unsubscribe(cx, hub, text)).collect()))
                }
            };
            if reply.is_none() {
                self.filters.changes.push_front((request, change));
                return None;
            }
            self.filters.waits_until = None;
            self.signal(hub, Signal::Done(request, reply));
            if self.filters.changes.is_empty() {
                self.filters.changes = VecDeque::new();
                hub.changing.remove(&self.key);
            }
        }
        None
    }

    /// `None` while the request must wait.
    fn subscribe(
        &mut self,
        cx: &mut Context<'_>,
        hub: &mut Common,
        filters: &mut [Result<(String, Options), Reason>],
    ) -> Option<Vec<Reason>> {
        if !self.filters.is_applied {
            if filters.iter().flatten().any(|(text, _)| is_read(text) && !hub.source.covers(text)) {
                return None;
            }
            self.filters.is_applied = true;
            for filter in filters.iter_mut() {
                if filter.as_ref().is_ok_and(|(text, options)| !self.add_filter(cx, hub, text, *options)) {
                    *filter = Err(Reason::QUOTA_EXCEEDED);
                    cx.out.stats.refusals += 1;
                }
            }
        }
        let joined =
            filters.iter().map(|it| it.as_ref().map_or(Some(true), |(text, _)| self.members.is_accepted(text)));
        let joined: Vec<bool> = joined.collect::<Option<_>>()?;
        self.filters.is_applied = false;
        let reasons = filters.iter().zip(joined).map(|(filter, is_joined)| match filter {
            Ok((_, options)) if is_joined => Reason(options.qos as u8),
            Ok((text, _)) => {
                self.unsubscribe(cx, hub, text);
                Reason::IMPLEMENTATION_SPECIFIC
            }
            Err(reason) => *reason,
        });
        Some(reasons.collect())
    }

    /// Returns false when the session or the node has no room for the filter.
    pub(super) fn add_filter(&mut self, cx: &Context<'_>, hub: &mut Common, text: &str, options: Options) -> bool {
        let known = self.filters.find(text);
        let has_no_room =
            if hub.changes.host.is_some() { cx.out.refuses_hosted_filters } else { cx.out.refuses_clean_filters };
        let is_full = has_no_room
            || self.filters.all.len() >= FILTERS_MAX
            || self.filters.bytes + cost_max(text) > FILTER_BYTES_MAX
            || split_shared(text).is_some() && self.members.len() >= SHARED_MAX;
        if known.is_none() && is_full {
            return false;
        }
        let wants_values =
            options.retained == Retained::Always || options.retained == Retained::IfNew && known.is_none();
        let lacks_values = wants_values && is_read(text) || known.is_some_and(|(_, filter)| filter.lacks_values);
        let filter = Filter { client: self.number, text: text.into(), options, lacks_values };
        // With a new number, the filter leaves a running lookup, and waits for the next one.
        let number = hub.changes.number();
        hub.changes.put(Kind::Filter, number, &filter);
        self.insert_filter(hub, number, filter);
        self.members.add(text);
        self.figures_at.take_if(|_| text.starts_with(SYS));
        if lacks_values {
            self.ask_for_values(hub);
        }
        true
    }

    pub(super) fn insert_filter(&mut self, hub: &mut Common, number: Number, filter: Filter) {
        if is_read(&filter.text) {
            hub.fixed_bytes += LEVEL_BYTES * hub.tree.insert(&filter.text, self.key, filter.options);
        }
        let found = self.filters.search(&filter.text);
        let (Ok(at) | Err(at)) = found;
        if let Some(known) = self.filters.all.get_mut(at).filter(|_| found.is_ok()) {
            return hub.changes.remove(Kind::Filter, std::mem::replace(known, (number, filter)).0);
        }
        self.filters.bytes += cost_max(&filter.text);
        hub.fixed_bytes += cost(&filter.text);
        self.filters.all.insert(at, (number, filter));
    }

    /// Removes a filter for good. The group of a shared one may end with it.
    pub(super) fn unsubscribe(&mut self, cx: &mut Context<'_>, hub: &mut Common, text: &str) -> Reason {
        let serial = self.filters.find(text).map(|(number, _)| *number);
        let reason = self.remove_filter(cx, hub, text);
        serial.into_iter().for_each(|serial| self.end_subscription(cx, hub, text, serial));
        reason
    }

    pub(super) fn remove_filter(&mut self, cx: &mut Context<'_>, hub: &mut Common, text: &str) -> Reason {
        let Ok(at) = self.filters.search(text) else { return Reason::NO_SUBSCRIPTION };
        if self.filters.all.get(at).is_some_and(|(_, filter)| filter.lacks_values) {
            // The lookup fetches only those of the remaining filters again.
            self.return_values(cx, hub);
        }
        hub.changes.remove(Kind::Filter, self.filters.all.remove(at).0);
        self.filters.bytes -= cost_max(text);
        hub.fixed_bytes -= cost(text);
        self.members.leave(cx, |filter| filter == text);
        if is_read(text) {
            hub.fixed_bytes -= LEVEL_BYTES * hub.tree.remove(text, self.key);
            hub.plan_tidy(cx);
        }
        Reason::SUCCESS
    }
}

impl Common {
    pub(super) fn plan_tidy(&mut self, cx: &Context<'_>) {
        self.tidy_at.get_or_insert(cx.now.plus(TIDY_AFTER));
    }
}

/// The memory of a filter without its levels, which sessions share.
fn cost(text: &str) -> usize {
    2 * text.len() + if split_shared(text).is_some() { MEMBER_BYTES } else { FILTER_BYTES }
}

/// The share of a filter in the limit of its session.
fn cost_max(text: &str) -> usize {
    2 * text.len() + if split_shared(text).is_some() { MEMBER_BYTES } else { 256 * (1 + text.split('/').count()) }
}
