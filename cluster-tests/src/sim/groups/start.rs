//! Starts a coordinator: loads its group from the stored records, or creates a new group. Also opens and closes the
//! subscription with which the group reads.

use std::collections::BTreeMap;

use broky_group::{BacklogRecord, CHUNK_PREFIX, Clock, Group, STATES_PREFIX, Start};
use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::v1::{self, Cursor, Earliest, Live, Open, Resume, start};
use broky_proto::wire::{Fields, stored_messages};
use broky_shard::ReaderId;
use bytes::Bytes;

use super::coordinator::Running;
use crate::sim::checks::{Stored, View};
use crate::sim::metadata::CLUSTER;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

impl World {
    /// Whether worker `at` can read the group's records up to the offset `log_end`, exclusive. A new leader's high
    /// watermark can lag behind records that the former leader has committed. A coordinator that started before these
    /// records are readable would load outdated progress.
    pub(super) fn are_records_readable(&self, at: WorkerId, group: usize, log_end: Offset) -> bool {
        let worker = self.worker(at);
        worker.shard.delivery().feed().view(self.groups.all[group].vbucket).log().end() >= log_end
    }

    /// Starts a group from its records. Without records, creates the group if `may_create`.
    pub(super) fn start_group(
        &mut self,
        at: WorkerId,
        group: usize,
        epoch: Epoch,
        may_create: bool,
    ) -> Option<Running> {
        let clock = self.group_clock(at);
        let (mut records, spec) = (self.find_records(at, group), &self.groups.all[group]);
        let found = Stored::of(records.iter().map(|record| (record.name.as_str(), &record.payload)));
        let mut view = View::new(&spec.options);
        let options = spec.options.clone();
        // A worker with an outdated map can start a coordinator after the vbucket has moved on. It may find old records,
        // but cannot store any, because its epoch is fenced.
        if self.metadata.map().vbucket(spec.vbucket).is_some_and(|vbucket| vbucket.epoch == epoch) {
            let sound = self.checks.groups.check_found(group, &found);
            self.judge(sound);
        }
        self.say(|| format!("{at} coordinates group {group} in epoch {epoch}, from {:?}", found.progress));
        records.retain(|record| [CHUNK_PREFIX, STATES_PREFIX].iter().any(|prefix| record.name.starts_with(prefix)));
        let Some(roster) = found.roster.clone() else {
            let mut running = Running::new(Group::new(clock, epoch, options), view, BTreeMap::new(), clock.now);
            running.has_begun = false;
            // A creation that was cut short can have left chunks.
            running.remains = records.into_iter().map(|it| BacklogRecord { payload: Bytes::new(), ..it }).collect();
            return may_create.then_some(running);
        };
        self.checks.coverage.groups.take_overs += 1;
        self.checks.coverage.groups.restored += found.saved().count() as u64;
        view.take_over(clock.now, &found);
        let restored = Group::take_over(clock, epoch, roster, found.progress.clone(), &records).unwrap();
        Some(Running::new(restored, view, found.progress, clock.now))
    }

    /// The present time of a worker, on both clocks.
    pub(super) fn group_clock(&self, at: WorkerId) -> Clock {
        Clock { now: self.clock(at), unix_ns: self.wall_clock() }
    }

    /// Reads all records of a group from the retained values of worker `at`.
    fn find_records(&self, at: WorkerId, group: usize) -> Vec<BacklogRecord> {
        let spec = &self.groups.all[group];
        let retained = self.worker(at).shard.delivery().retained();
        let record = |stored: &[u8]| {
            let (_, message) = stored_messages(stored).next()?.unwrap();
            let fields = Fields::scan(message).unwrap();
            let name = fields.key.of(message).strip_prefix(spec.records.as_bytes())?.strip_prefix(b"/")?;
            let payload = Bytes::copy_from_slice(fields.payload.of(message));
            Some(BacklogRecord { name: String::from_utf8(name.to_vec()).unwrap(), payload })
        };
        retained.from(spec.vbucket, Offset::ZERO).filter_map(|(_, stored)| record(stored)).collect()
    }

    /// Opens the subscription from which a group gets its messages. For a new group, the option `start` selects either
    /// the oldest message or only new messages. An existing group resumes at the offsets from [`Group::positions`].
    pub(super) fn open_source(&mut self, at: WorkerId, group: usize, running: &Running) -> Option<ReaderId> {
        let cursor = |(vbucket, lineage, offset): (VBucketId, broky_proto::id::Lineage, Offset)| Cursor {
            vbucket: u32::from(vbucket.0),
            lineage: lineage.0,
            offset: offset.0,
            epoch: 0,
        };
        let start = match running.group.options().start() {
            _ if running.has_begun => {
                let cursors = running.group.positions().map(cursor).collect();
                start::Start::Resume(Resume { cluster_id: CLUSTER.0.to_vec().into(), cursors, ..Resume::default() })
            }
            Start::Live => start::Start::Live(Live {}),
            Start::Earliest => start::Start::Earliest(Earliest {}),
        };
        let open = Open {
            patterns: running.group.options().patterns().to_vec(),
            start: Some(v1::Start { start: Some(start) }),
            name: format!("group {}", self.groups.all[group].name),
            ..Open::default()
        };
        let opened = self.act(at, |shard, out, _| shard.open_group_source(open, out));
        let source = opened.ok()?;
        self.worker_mut(at).coordinators.sources.insert(source, group);
        Some(source)
    }

    pub(super) fn close_source(&mut self, at: WorkerId, running: &mut Running) {
        let Some(source) = running.source.take() else { return };
        self.worker_mut(at).coordinators.sources.remove(&source);
        self.act(at, |shard, out, _| shard.close_subscription(source, out));
    }
}
