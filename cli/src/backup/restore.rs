//! `broky restore`: pushes the contents of a backup.
//!
//! **Invariant:** a restore replaces nothing. It skips the values, groups and jobs that exist, so it can be repeated.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::path::Path;

use anyhow::Context as _;
use broky_client::{GroupDefinition, GroupStart, Producer, ProducerOptions, PushError, Ticket};
use broky_delivery::Pattern;
use broky_node::checked_file::Reader;
use broky_proto::v1::{self, Message};
use bytes::Bytes;
use prost::Message as _;

use super::args::RestoreArgs;
use super::entry::{Entry, KIND, origin};
use super::{Cluster, until_signal};
use crate::shell::exit::{BAD_DATA, NO_INPUT, fail};
use crate::shell::printable::printable;
use crate::shell::say::say;
use crate::shell::units::show_bytes;

/// The room that a job takes in a backlog, besides its pushed size.
const JOB_OVERHEAD_BYTES: u64 = 200;
const TICKETS_MAX: usize = 8_192;
/// The command names this many of the values and jobs that it leaves out.
const NAMED_MAX: u64 = 10;

/// For each group: the origin of each job, and its room in the backlog.
type Sizes = HashMap<String, Vec<(u64, u64)>>;

#[derive(Default)]
struct Counts {
    values: u64,
    groups: u64,
    jobs: u64,
    present: u64,
    expired: u64,
    left_out: u64,
}

/// The group that gets the next jobs.
#[derive(Default)]
struct Target {
    patterns: Vec<Pattern>,
    key_partitions: Vec<Bytes>,
    /// The origins of the jobs that it has.
    present: HashSet<u64>,
    has_room: bool,
}

struct Restore<'a> {
    cluster: Cluster<'a>,
    producer: Producer,
    /// The pushes without a known outcome, each with its key and whether it is a value.
    tickets: VecDeque<(Ticket, Bytes, bool)>,
    counts: &'a mut Counts,
}

pub(crate) fn run(args: &RestoreArgs) -> anyhow::Result<()> {
    let (reader, sizes) = check(&args.file).map_err(|error| {
        let code = if error.raw_os_error().is_some() { NO_INPUT } else { BAD_DATA };
        fail(code, format!("nothing is restored from {}: {error}", args.file.display()))
    })?;
    let mut counts = Counts::default();
    let outcome = until_signal(async {
        let cluster = Cluster::connect(&args.nodes).await?;
        let options = ProducerOptions {
            message_bytes_max: usize::MAX,
            delivery_timeout: args.nodes.timeout,
            ..ProducerOptions::default()
        };
        let producer = cluster.client.producer_with(options)?;
        Restore { cluster, producer, tickets: VecDeque::new(), counts: &mut counts }.all(reader, sizes).await
    });
    let Counts { values, groups, jobs, present, expired, left_out } = counts;
    say!("restored {values} values, {groups} groups and {jobs} jobs; {present} were there, {expired} have expired");
    outcome.inspect_err(|_| say!("broky: the restore is incomplete, and can be repeated"))?;
    anyhow::ensure!(
        left_out == 0,
        "the restore is incomplete, and can be repeated: {left_out} values or jobs are left out"
    );
    Ok(())
}

/// Reads the whole file, and returns to its first entry.
fn check(path: &Path) -> io::Result<(Reader, Sizes)> {
    let mut reader = Reader::open(if path == "-" { "/dev/stdin".as_ref() } else { path }, KIND)?;
    let first = reader.position;
    let mut sizes = Sizes::new();
    while let Some(entry) = Entry::read(&mut reader)? {
        if let Entry::Job(times, message, state) = entry
            && let Some(message) = times.apply(message, Some(state.clone()))
        {
            sizes
                .entry(state.group)
                .or_default()
                .push((state.origin, message.encoded_len() as u64 + JOB_OVERHEAD_BYTES));
        }
    }
    if !reader.rest()?.is_empty() {
        return Err(io::Error::other("further bytes follow its end"));
    }
    reader.seek(first).map_err(|_| io::Error::other("it is a pipe, which cannot be checked before it is used"))?;
    Ok((reader, sizes))
}

impl Restore<'_> {
    async fn all(mut self, mut reader: Reader, mut sizes: Sizes) -> anyhow::Result<()> {
        let mut target = Target::default();
        while let Some(entry) = Entry::read(&mut reader)? {
            match entry {
                Entry::Value(times, message) => self.push(times.apply(message, None)).await?,
                Entry::Group(name, definition) => {
                    // A new group must not read the values as jobs.
                    self.settle(0).await?;
                    target = self.prepare(&name, &definition).await?;
                    let missing = sizes
                        .remove(&name)
                        .into_iter()
                        .flatten()
                        .filter(|(origin, _)| !target.present.contains(origin));
                    target.has_room = self.has_room(&name, missing.map(|(_, bytes)| bytes).sum()).await?;
                }
                Entry::Job(_, _, state) if target.present.contains(&state.origin) => self.counts.present += 1,
                Entry::Job(..) if !target.has_room => self.counts.left_out += 1,
                Entry::Job(_, message, state) if !target.reads(&message) => self
                    .counts
                    .leave_out(&message.key, format_args!("add a pattern for it to the group {}", state.group)),
                Entry::Job(times, message, state) => self.push(times.apply(message, Some(state))).await?,
            }
        }
        self.settle(0).await
    }

    /// Creates a group, or reads the jobs of the existing one.
    async fn prepare(&mut self, name: &str, saved: &v1::GroupDefinition) -> anyhow::Result<Target> {
        let mut next = self.cluster.first_page(name, |page| !page.has_unread).await?;
        let Some(first) = &next else {
            let create = async || {
                let group = self
                    .cluster
                    .client
                    .create_group(name, saved.patterns.clone())
                    .key_partitions(saved.key_partitions.clone());
                Ok(saved
                    .options
                    .iter()
                    .fold(group, |group, (option, value)| group.option(option, value))
                    .start(GroupStart::Live)
                    .await?)
            };
            let created = self.cluster.nodes.reach().retry(create).await?;
            self.counts.groups += 1;
            return Target::of(&created.definition);
        };
        self.counts.present += 1;
        let mut target = Target::of(&first.definition)?;
        while let Some(page) = next {
            for job in &page.jobs {
                target.present.insert(origin(&Message::decode(job.message.view().encoded())?));
            }
            next = self.cluster.page_after(name, &page).await?;
        }
        Ok(target)
    }

    async fn has_room(&self, name: &str, needed: u64) -> anyhow::Result<bool> {
        let free =
            self.cluster.first_page(name, |page| page.free_bytes >= needed).await?.map_or(0, |page| page.free_bytes);
        if free < needed {
            say!(
                "broky: the backlog of {name} lacks room for {}: raise its --backlog-max, or the nodes' --memory",
                show_bytes(needed - free)
            );
        }
        Ok(free >= needed)
    }

    async fn push(&mut self, message: Option<Message>) -> anyhow::Result<()> {
        let Some(message) = message else {
            self.counts.expired += 1;
            return Ok(());
        };
        let key = Bytes::copy_from_slice(&message.key);
        let is_value = message.retain;
        self.tickets.push_back((self.producer.push(broky_client::Message::from(message)).await?, key, is_value));
        self.settle(TICKETS_MAX).await
    }

    /// Waits until at most `open` pushes have no outcome.
    async fn settle(&mut self, open: usize) -> anyhow::Result<()> {
        for (ticket, key, is_value) in self.tickets.drain(..self.tickets.len().saturating_sub(open)) {
            match ticket.await {
                Ok(_) if is_value => self.counts.values += 1,
                Ok(_) => self.counts.jobs += 1,
                Err(error) if error.is_condition_failed() => self.counts.present += 1,
                Err(error @ PushError::Rejected { retry: false, .. }) => self.counts.leave_out(&key, error),
                Err(error) => return Err(error).with_context(|| format!("the key {}", printable(&key))),
            }
        }
        Ok(())
    }
}

impl Target {
    fn of(definition: &GroupDefinition) -> anyhow::Result<Self> {
        let patterns = definition.patterns.iter().map(|text| Pattern::parse(text)).collect::<Result<_, _>>()?;
        Ok(Self {
            patterns,
            key_partitions: definition.key_partitions.clone(),
            present: HashSet::new(),
            has_room: false,
        })
    }

    fn reads(&self, Message { key, key_partition, .. }: &Message) -> bool {
        let partition = if key_partition.is_empty() { key } else { key_partition };
        self.patterns.iter().any(|pattern| pattern.matches(key))
            && (self.key_partitions.is_empty() || self.key_partitions.contains(partition))
    }
}

impl Counts {
    fn leave_out(&mut self, key: &[u8], reason: impl std::fmt::Display) {
        self.left_out += 1;
        if self.left_out <= NAMED_MAX {
            say!("broky: {} is left out: {reason}", printable(key));
        }
    }
}
