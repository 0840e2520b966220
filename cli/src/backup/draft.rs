//! A backup while it is written. A job is written once. A value can be written again, and its last entry counts.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::hash::BuildHasher as _;

use broky_node::checked_file::Writer;
use broky_proto::v1::{GroupDefinition, Job, JobState, Message};

use super::entry::{Entry, KIND, Source, Summary, identity};
use super::written;

pub(super) struct Draft {
    writer: Writer,
    /// The hashes of the keys that have a value. They serve only the count.
    values: HashSet<u64>,
    /// The vbuckets and offsets of each group's jobs.
    groups: HashMap<String, HashSet<(u32, u64)>>,
    /// The number of jobs. The window of a finished job is none.
    jobs: usize,
    /// The reasons why the backup is partial.
    pub(super) lacks: BTreeSet<String>,
}

impl Draft {
    pub(super) fn new(file: File) -> anyhow::Result<Self> {
        let writer = written(Writer::new(file, KIND))?;
        Ok(Self { writer, values: HashSet::new(), groups: HashMap::new(), jobs: 0, lacks: BTreeSet::new() })
    }

    /// Adds a stored message with `retain`. Without a payload, it removes the value.
    pub(super) fn add_value(&mut self, stored: Message) -> anyhow::Result<()> {
        let hash = self.values.hasher().hash_one(identity(&stored));
        if !stored.payload.is_empty() {
            self.values.insert(hash);
        } else if !self.values.remove(&hash) {
            return Ok(());
        }
        written(Entry::of_value(stored).write(&mut self.writer))
    }

    /// Adds a group, unless the backup has it.
    pub(super) fn add_group(&mut self, name: &str, definition: GroupDefinition) -> anyhow::Result<()> {
        if self.groups.contains_key(name) {
            return Ok(());
        }
        self.groups.insert(name.to_owned(), HashSet::new());
        written(Entry::Group(name.to_owned(), GroupDefinition { seeks: 0, ..definition }).write(&mut self.writer))
    }

    /// Adds a job of a group from [`Draft::add_group`], unless the backup has the job, or the job is replaced or cancelled.
    pub(super) fn add_job(&mut self, group: &str, mut job: Job) -> anyhow::Result<()> {
        let Some(known) = self.groups.get_mut(group) else { unreachable!("the backup lacks the group {group}") };
        let stored =
            job.message.take().filter(|stored| !job.is_replaced && known.insert((stored.vbucket, stored.offset)));
        let Some(stored) = stored else { return Ok(()) };
        self.jobs += usize::from(job.state() != JobState::Done);
        written(Entry::of_job(group, stored, job).write(&mut self.writer))
    }

    /// Ends the file, and waits until the disk has it.
    pub(super) fn finish(mut self, source: Source) -> anyhow::Result<Summary> {
        let summary = Summary {
            source: Some(source),
            values: self.values.len(),
            groups: self.groups.len(),
            jobs: self.jobs,
            lacks: self.lacks.into_iter().collect(),
        };
        written(Entry::Summary(summary.clone()).write(&mut self.writer))?;
        written(self.writer.end_section().and_then(|()| self.writer.finish())).map(|_| summary)
    }
}
