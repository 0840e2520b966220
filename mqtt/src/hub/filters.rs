//! The filters of a session. A SUBSCRIBE takes effect when the hub's source covers it, and is answered when its groups have
//! accepted the session.

use std::collections::VecDeque;
use std::time::Duration;

use broky_proto::exact_pattern;

use super::Common;
use super::queue::Entry;
use super::session::MqttSession;
use crate::codec::{Options, Reason, Reply, Retained};
use crate::driver::{Context, Rights};
use crate::link::{Change, Signal};
use crate::records::{Filter, Kind, Number};
use crate::report::Loss;
use crate::table::stable_hash;
use crate::topic::{GAPS, grant, is_read, split_shared};

pub(crate) const FILTERS_MAX: usize = 4_096;
const FILTER_BYTES_MAX: usize = 8 << 20;
const SHARED_MAX: usize = 64;
/// The most memory of a level in the tree, and that of a group's member.
const LEVEL_BYTES: usize = 256;
const MEMBER_BYTES: usize = 16 << 10;
/// The source keeps reading a removed filter for this long, because its client often returns.
const TIDY_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Filters {
    /// Sorted by text.
    pub(super) all: Vec<(Number, Filter)>,
    bytes: usize,
    /// The requests of the present attachment, and whether the first has taken effect. The front bounds them.
    pub(super) changes: VecDeque<(u64, Change)>,
    pub(super) is_applied: bool,
    /// A hash of the rights with which this hub has checked the session.
    rights: u64,
}

impl Filters {
    fn search(&self, text: &str) -> Result<usize, usize> {
        self.all.binary_search_by(|(_, filter)| (*filter.text).cmp(text))
    }

    pub(super) fn options(&self, text: &str) -> Option<Options> {
        self.all.get(self.search(text).ok()?).map(|(_, filter)| filter.options)
    }

    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.all.iter().map(|(_, filter)| &*filter.text)
    }
}

impl MqttSession {
    /// Answers the changes that need not wait any longer.
    pub(super) fn apply_changes(&mut self, cx: &mut Context<'_>, hub: &mut Common) {
        while let Some((request, mut change)) = self.filters.changes.pop_front() {
            let reply = match &mut change {
                Change::Subscribe(id, filters) => {
                    self.subscribe(cx, hub, filters).map(|reasons| Reply::SubAck(*id, reasons))
                }
                Change::Unsubscribe(id, filters) => {
                    Some(Reply::UnsubAck(*id, filters.iter().map(|text| self.unsubscribe(cx, hub, text)).collect()))
                }
            };
            if reply.is_none() {
                return self.filters.changes.push_front((request, change));
            }
            self.signal(hub, Signal::Done(request, reply));
            if self.filters.changes.is_empty() {
                self.filters.changes = VecDeque::new();
                hub.changing.remove(&self.key);
            }
        }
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
    fn add_filter(&mut self, cx: &Context<'_>, hub: &mut Common, text: &str, options: Options) -> bool {
        let known = self.filters.search(text).ok().and_then(|at| self.filters.all.get(at));
        let is_full = cx.out.is_full
            || self.filters.all.len() >= FILTERS_MAX
            || self.filters.bytes + cost(text) > FILTER_BYTES_MAX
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
        if lacks_values {
            self.ask_for_values(hub);
        }
        true
    }

    pub(super) fn insert_filter(&mut self, hub: &mut Common, number: Number, filter: Filter) {
        if is_read(&filter.text) {
            hub.tree.insert(&filter.text, self.key, filter.options);
        }
        let found = self.filters.search(&filter.text);
        let (Ok(at) | Err(at)) = found;
        if let Some(known) = self.filters.all.get_mut(at).filter(|_| found.is_ok()) {
            return hub.changes.remove(Kind::Filter, std::mem::replace(known, (number, filter)).0);
        }
        self.filters.bytes += cost(&filter.text);
        hub.fixed_bytes += cost(&filter.text);
        self.filters.all.insert(at, (number, filter));
    }

    pub(super) fn unsubscribe(&mut self, cx: &mut Context<'_>, hub: &mut Common, text: &str) -> Reason {
        let Ok(at) = self.filters.search(text) else { return Reason::NO_SUBSCRIPTION };
        hub.changes.remove(Kind::Filter, self.filters.all.remove(at).0);
        self.filters.bytes -= cost(text);
        hub.fixed_bytes -= cost(text);
        self.members.leave(cx, |filter| filter == text);
        if is_read(text) {
            hub.tree.remove(text, self.key);
            hub.plan_tidy(cx);
        }
        Reason::SUCCESS
    }

    /// Removes the filters and the messages for which the user has lost the permission.
    pub(super) fn check_rights(&mut self, cx: &mut Context<'_>, hub: &mut Common, rights: &Rights) {
        let hash = stable_hash(rights);
        if std::mem::replace(&mut self.filters.rights, hash) == hash {
            return;
        }
        let user = cx.node.user(rights);
        let stored: Vec<_> = self.filters.all.iter().map(|(_, filter)| (filter.text.clone(), filter.options)).collect();
        for (text, options) in stored {
            match grant(&*user, &text, options) {
                Ok(granted) if granted == options => {}
                Ok(granted) => _ = self.add_filter(cx, hub, &text, Options { retained: Retained::Never, ..granted }),
                Err(_) => {
                    self.unsubscribe(cx, hub, &text);
                    self.lose(cx, hub, Loss::Denied, 0);
                }
            }
        }
        let is_denied = |hub: &Common, entry: &Entry| {
            let topic = hub.pool.of(entry).message.topic();
            topic != GAPS.as_bytes() && !user.may_subscribe(&exact_pattern(topic))
        };
        self.extract(hub, is_denied).into_iter().for_each(|entry| self.drop_entry(cx, hub, entry, Loss::Denied));
    }
}

impl Common {
    pub(super) fn plan_tidy(&mut self, cx: &Context<'_>) {
        self.tidy_at.get_or_insert(cx.now.plus(TIDY_AFTER));
    }
}

fn cost(text: &str) -> usize {
    2 * text.len()
        + if split_shared(text).is_some() { MEMBER_BYTES } else { LEVEL_BYTES * (1 + text.split('/').count()) }
}
