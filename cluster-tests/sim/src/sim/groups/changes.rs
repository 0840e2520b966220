//! An operator updates a group, or moves its position. The changes arrive at the coordinator at random times, while faults
//! occur. A failover can lose a change, or keep a part of its records.

use std::time::Duration;

use broky_group::{Starts, Weighed};
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{ConsumeRequest, GroupAction, GroupChange};
use prost::Message as _;

use super::all_rights;
use crate::sim::worker::WorkerId;
use crate::sim::world::{Event, World};

/// A seek to a time goes back by at most this many nanoseconds.
const SEEK_AGO_NS_MAX: u64 = 5_000_000_000;

impl World {
    pub(super) fn change_group_later(&mut self, group: usize) {
        if self.options.change_every_ms > 0 {
            let wait = self.groups.rng.around(Duration::from_millis(self.options.change_every_ms));
            self.schedule.after(wait, Event::Operator(group));
        }
    }

    /// Sends a random change to the coordinator of a group, if that worker runs.
    pub(in crate::sim) fn change_group(&mut self, group: usize) {
        if self.nemesis.is_calm {
            return;
        }
        self.change_group_later(group);
        let vbucket = self.groups.all[group].vbucket;
        let leader = self.metadata.map().vbucket(vbucket).and_then(|it| self.node_of(it.leader?));
        let at = leader.map(|node| WorkerId { node, shard: vbucket.0 % self.shards() });
        let Some(at) = at.filter(|at| self.nodes[at.node].process.is_some() && !self.is_held_up(*at)) else { return };
        let wall = self.wall_clock(at);
        let rng = &mut self.groups.rng;
        let time = wall - i64::try_from(rng.below(SEEK_AGO_NS_MAX)).unwrap();
        let (action, option) = match rng.below(6) {
            0 => (GroupAction::SeekLive, None),
            1 => (GroupAction::SeekEarliest, None),
            2 => (GroupAction::SeekTime, None),
            3 => (GroupAction::Update, Some(("ack_deadline_ms", rng.pick(&["300", "1000", "4000"]).unwrap()))),
            _ => {
                (GroupAction::Update, Some(("mode", rng.pick(&["round_robin", "key_affinity", "exclusive"]).unwrap())))
            }
        };
        let change = GroupChange {
            group: self.groups.all[group].name.to_string(),
            action: action.into(),
            options: option.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            time,
            rights: Some(all_rights()),
            ..GroupChange::default()
        };
        let request = ConsumeRequest { request: Some(Request::Change(change)) }.encode_to_vec().into();
        // The operator ignores the response.
        let _ = self.tell(at, |coordinator, host, out| coordinator.open_call(host, Weighed::new(request)?, out));
    }

    /// The start of each vbucket's log. `None` when a vbucket has no leader that runs.
    pub(super) fn starts_at_leaders(&self) -> Option<Starts> {
        let start = |(id, vbucket): (_, &broky_ring::map::VBucket)| {
            Some((id, self.nodes[self.node_of(vbucket.leader?)?].process.as_ref()?.log(id)?.start()))
        };
        Some(Starts {
            offsets: self.metadata.map().vbuckets().map(start).collect::<Option<_>>()?,
            oldest_stored_at: None,
        })
    }
}
