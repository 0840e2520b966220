//! Finds the jobs of a group that has no coordinator, in a node's copies of its records and of the logs.
//!
//! The steps are those of a new coordinator, but nothing is delivered or stored. The records can be older than the last
//! acknowledgements, so some of the jobs may be done.

use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, Offset, Token, VBucketCount, VBucketId};
use broky_proto::system::{ROSTER, group_partition};
use broky_proto::v1::{ErrorCode, GroupDefinition, Job};
use broky_proto::wire::{Fields, Terms, stored_messages};
use broky_records::ShardView;
use bytes::Bytes;

use crate::clock::Clock;
use crate::coordinator::driver::refusal;
use crate::coordinator::requests::definition;
use crate::coordinator::storage::{Records, partition_of};
use crate::group::Group;
use crate::jobs::Incoming;
use crate::options::{GroupName, Options};
use crate::record::{BacklogRecord, Roster};

/// A group as its records and the logs show it.
pub struct Remains {
    name: GroupName,
    group: Group,
}

impl Remains {
    /// The text with which the keys of a group's records begin.
    #[must_use]
    pub fn key_prefix(name: &GroupName) -> String {
        format!("{}/", group_partition(name.as_str()))
    }

    /// The options in a shard's copy of a group's records.
    #[must_use]
    pub fn options(shard: &dyn ShardView, name: &GroupName) -> Option<Options> {
        Some(Roster::decode(&partition_of(name).read(shard, ROSTER)?).ok()?.options)
    }

    /// Loads a group from its records. `None` when these have no roster.
    ///
    /// # Errors
    /// A record is invalid.
    pub fn load(
        name: GroupName,
        vbuckets: VBucketCount,
        clock: Clock,
        records: &[BacklogRecord],
    ) -> Result<Option<Self>, Refusal> {
        let Some(mut records) = Records::decode(&name, vbuckets, records)? else { return Ok(None) };
        records.roster.members.clear();
        let mut resumption = records.resume(clock, Epoch(0));
        resumption
            .load
            .step(clock, usize::MAX)
            .map_err(|error| refusal(ErrorCode::Unspecified, &name, format!("its backlog cannot be read: {error}")))?;
        let (group, _) = resumption.finish(clock);
        Ok(Some(Self { name, group }))
    }

    /// The group's patterns and options.
    #[must_use]
    pub fn definition(&self) -> GroupDefinition {
        definition(&self.group)
    }

    /// Takes the next message of a log that matches the group's patterns. `stored` includes the protobuf tag and length.
    pub fn handle_message(&mut self, stored: &[u8]) {
        let Some(Ok((_, message))) = stored_messages(stored).next() else { return };
        let Ok(fields) = Fields::scan(message) else { return };
        let Ok(vbucket) = fields.vbucket.try_into().map(VBucketId) else { return };
        let offset = Offset(fields.offset);
        if self.group.progress().position(vbucket).is_none_or(|(_, next)| offset < next)
            || Terms::of(message, &fields).restored(message).is_some_and(|it| it.group != self.name.as_str())
        {
            return;
        }
        self.group.handle_message(Incoming {
            vbucket,
            offset,
            token: Token::of(fields.key_partition.of(message), fields.key.of(message)),
            stored_at: fields.ts_broker,
            has_terms: fields.has_terms,
            body: Bytes::copy_from_slice(stored),
        });
        fields.expires_at().into_iter().for_each(|cluster_ns| self.group.set_expiry(vbucket, offset, cluster_ns));
    }

    /// The jobs by vbucket and offset. Their durations count from the time in [`Remains::load`].
    pub fn jobs(&self) -> impl Iterator<Item = Job> {
        self.group.list().into_iter()
    }
}
