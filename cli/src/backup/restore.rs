//! `broky restore`: pushes and enqueues the contents of a backup.
//!
//! **Invariant:** a restore replaces nothing. It skips the values, groups and jobs that exist, so it can be repeated.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::path::Path;

use anyhow::Context as _;
use broky_client::{
    EnqueueError, EnqueueOutcome, GroupChangeError, GroupStart, JobPage, Producer, ProducerOptions, PushError, Ticket,
};
use broky_node::checked_file::Reader;
use broky_proto::v1::{GroupDefinition, Message, NewJob, Restored};
use broky_shell::exit::{BAD_DATA, NO_INPUT, UNAVAILABLE, fail};
use broky_shell::printable::printable;
use broky_shell::say;
use broky_shell::units::show_bytes;
use bytes::Bytes;
use prost::Message as _;

use super::args::RestoreArgs;
use super::cluster::{Cluster, is_unavailable};
use super::enqueued::{Pipeline, jobs_of};
use super::entry::{Entry, KIND, Selection, Times, identity, origin};
use super::until_signal;

/// The room that a job takes in a backlog, besides its pushed size.
const JOB_OVERHEAD_BYTES: u64 = 200;
const TICKETS_MAX: usize = 8_192;
const OPEN_BYTES: usize = 16 << 20;
/// The command names this many of the values and jobs that it leaves out.
const NAMED_MAX: u64 = 10;
/// The option of a group that a smaller node may reject.
const BACKLOG_MAX: &str = "backlog_max";

/// The facts about a whole file.
#[derive(Default)]
struct Checked {
    groups: Vec<(String, GroupDefinition)>,
    /// For each group: the origin of each job, and its room in the backlog.
    sizes: HashMap<String, Vec<(u64, u64)>>,
    /// For each group: the last entry of each name.
    names: HashMap<String, HashMap<String, Named>>,
    /// For each value: the position in the file after its last entry.
    last_entries: HashMap<(Bytes, Bytes), u64>,
    lacks: Vec<String>,
}

/// The last entry of a job's name.
#[derive(Clone, Copy)]
struct Named {
    origin: u64,
    /// The job's room in the backlog.
    bytes: u64,
}

#[derive(Default)]
struct Counts {
    values: u64,
    groups: u64,
    jobs: u64,
    present: u64,
    expired: u64,
    left_out: u64,
    groups_left_out: u64,
}

/// A group that gets jobs.
#[derive(Default)]
struct Target {
    selection: Selection,
    /// The origins of the jobs that it has.
    present: HashSet<u64>,
    /// The names of these jobs.
    names_in_use: HashSet<String>,
    /// The names in the backup.
    names: HashMap<String, Named>,
    /// The room that its missing jobs need.
    needed_bytes: u64,
    has_room: bool,
}

struct Restore<'a> {
    cluster: Cluster<'a>,
    producer: Producer,
    /// The pushes without a known outcome.
    tickets: VecDeque<(Ticket, Sent)>,
    enqueued: Pipeline,
    counts: &'a mut Counts,
}

/// A pushed value or job.
struct Sent {
    key: Bytes,
    is_value: bool,
}

pub(crate) fn run(args: &RestoreArgs) -> anyhow::Result<()> {
    if broky_node::is_saved_file(&args.file) {
        return super::saved_file::run(args);
    }
    let (reader, checked) = check(&args.file).map_err(|error| {
        let code = if error.raw_os_error().is_some() { NO_INPUT } else { BAD_DATA };
        fail(code, format!("nothing is restored from {}: {error}", args.file.display()))
    })?;
    if !checked.lacks.is_empty() {
        say!("broky: the backup is partial: {}", checked.lacks.join("; "));
    }
    let mut counts = Counts::default();
    let outcome = until_signal(async {
        let cluster = Cluster::connect(&args.nodes).await?;
        let options = ProducerOptions {
            message_bytes_max: usize::MAX,
            delivery_timeout: args.nodes.timeout,
            ..ProducerOptions::default()
        };
        let producer = cluster.client.producer_with(options)?;
        let enqueued = Pipeline::default();
        Restore { cluster, producer, tickets: VecDeque::new(), enqueued, counts: &mut counts }
            .all(reader, checked)
            .await
    });
    let Counts { values, groups, jobs, present, expired, left_out, groups_left_out } = counts;
    say!("restored {values} values, {groups} groups and {jobs} jobs; {present} were there, {expired} have expired");
    outcome.inspect_err(|_| say!("broky: the restore is incomplete, and can be repeated"))?;
    anyhow::ensure!(
        left_out + groups_left_out == 0,
        "the restore is incomplete, and can be repeated: {left_out} values or jobs are left out, and {groups_left_out} groups"
    );
    Ok(())
}

/// Reads the whole file, and returns to its first entry.
fn check(path: &Path) -> io::Result<(Reader, Checked)> {
    let mut reader = Reader::open(if path == "-" { "/dev/stdin".as_ref() } else { path }, KIND)?;
    let first = reader.position;
    let mut checked = Checked::default();
    while let Some(entry) = Entry::read(&mut reader)? {
        match entry {
            Entry::Value(_, message) => _ = checked.last_entries.insert(identity(&message), reader.position),
            Entry::Group(name, definition) => checked.groups.push((name, definition)),
            Entry::Job(times, message, state) => {
                let bytes = times.apply(message, Some(state.clone())).map(|it| it.encoded_len() as u64);
                let size = bytes.map(|bytes| (state.origin, bytes + JOB_OVERHEAD_BYTES));
                checked.sizes.entry(state.group).or_default().extend(size);
            }
            Entry::Enqueued(times, job, state) => checked.add_enqueued(times, job, state),
            Entry::Summary(summary) => checked.lacks = summary.lacks,
        }
    }
    if !reader.rest()?.is_empty() {
        return Err(io::Error::other("further bytes follow its end"));
    }
    reader.seek(first).map_err(|_| io::Error::other("it is a pipe, which cannot be checked before it is used"))?;
    Ok((reader, checked))
}

impl Checked {
    fn add_enqueued(&mut self, times: Times, job: NewJob, state: Restored) {
        let Restored { group, origin, is_dead, .. } = state.clone();
        let name = job.name.clone();
        // A window that does not fit is left out alone.
        let bytes = times.apply_enqueued(job, state).filter(|job| !job.is_done);
        let bytes = bytes.map_or(0, |job| job.encoded_len() as u64 + JOB_OVERHEAD_BYTES);
        if is_dead || name.is_none() {
            self.sizes.entry(group.clone()).or_default().push((origin, bytes));
        }
        if let Some(name) = name {
            self.names.entry(group).or_default().insert(name, Named { origin, bytes: if is_dead { 0 } else { bytes } });
        }
    }
}

impl Restore<'_> {
    /// Creates the groups first, because a full share takes no new one. Restores the values next, so that no job runs without them.
    async fn all(mut self, mut reader: Reader, checked: Checked) -> anyhow::Result<()> {
        let Checked { groups, mut sizes, mut names, last_entries, .. } = checked;
        let mut targets = HashMap::new();
        for (name, definition) in groups {
            let sizes = sizes.remove(&name).unwrap_or_default();
            let target = self.target(&name, definition, sizes, names.remove(&name).unwrap_or_default()).await?;
            targets.insert(name, target);
        }
        let first = reader.position;
        while let Some(entry) = Entry::read(&mut reader)? {
            if let Entry::Value(times, message) = entry
                && !message.payload.is_empty()
                && last_entries.get(&identity(&message)) == Some(&reader.position)
            {
                self.push(times.apply(message, Some(Restored { is_value: true, ..Restored::default() }))).await?;
            }
        }
        drop(last_entries);
        reader.seek(first)?;
        while let Some(entry) = Entry::read(&mut reader)? {
            match entry {
                Entry::Value(..) | Entry::Summary(_) => {}
                Entry::Group(name, _) => {
                    self.settle_all().await?;
                    if let Some(target) = targets.get_mut(&name).filter(|target| target.has_room) {
                        target.has_room = self.has_room(&name, target.needed_bytes).await?;
                    }
                }
                Entry::Enqueued(times, job, state) => match targets.get(&state.group) {
                    Some(target) => self.enqueue(target, times, job, state).await?,
                    None => self.counts.left_out += 1,
                },
                Entry::Job(times, message, state) => match targets.get(&state.group) {
                    Some(target) if target.present.contains(&state.origin) => self.counts.present += 1,
                    None | Some(Target { has_room: false, .. }) => self.counts.left_out += 1,
                    Some(target) if !target.selection.has(&message) => self
                        .counts
                        .leave_out(&message.key, format_args!("add a pattern for it to the group {}", state.group)),
                    Some(_) => self.push(times.apply(message, Some(state))).await?,
                },
            }
        }
        self.settle_all().await
    }

    /// Prepares a group for jobs with these origins and sizes. A group that the cluster rejects has no room.
    async fn target(
        &mut self,
        name: &str,
        saved: GroupDefinition,
        sizes: Vec<(u64, u64)>,
        names: HashMap<String, Named>,
    ) -> anyhow::Result<Target> {
        let target = match self.prepare(name, saved).await {
            Err(error) if !is_unavailable(&error) => {
                say!("broky: the group {name} is left out: {error:#}");
                self.counts.groups_left_out += 1;
                return Ok(Target { names, ..Target::default() });
            }
            target => target?,
        };
        let free = names.iter().filter(|(name, _)| !target.names_in_use.contains(*name));
        let sizes = sizes.into_iter().chain(free.map(|(_, named)| (named.origin, named.bytes)));
        let needed_bytes = sizes.filter(|(origin, _)| !target.present.contains(origin)).map(|(_, bytes)| bytes).sum();
        Ok(Target { needed_bytes, has_room: true, names, ..target })
    }

    /// Creates a group, or reads the jobs of the existing one.
    async fn prepare(&mut self, name: &str, saved: GroupDefinition) -> anyhow::Result<Target> {
        let jobs = self.cluster.client.jobs(name);
        let mut next = self.cluster.first_page(&jobs, |page| !page.has_unread).await?;
        let Some(first) = &next else {
            let selection = Selection::of(&saved)?;
            self.create(name, saved).await?;
            self.counts.groups += 1;
            return Ok(Target { selection, ..Target::default() });
        };
        self.counts.present += 1;
        let patterns = first.definition.patterns.clone();
        let key_partitions = first.definition.key_partitions.clone();
        let selection = Selection::of(&GroupDefinition { patterns, key_partitions, ..saved })?;
        let mut target = Target { selection, ..Target::default() };
        while let Some(page) = next {
            for job in &page.jobs {
                target.present.insert(origin(&Message::decode(job.message.view().encoded())?));
                target.names_in_use.extend(job.name.clone());
            }
            next = self.cluster.page_after(&jobs, &page).await?;
        }
        Ok(target)
    }

    async fn create(&self, name: &str, mut saved: GroupDefinition) -> anyhow::Result<()> {
        let mut exceeded = None;
        let create = async || {
            loop {
                let group = self.cluster.client.create_group(name, saved.patterns.clone());
                let group = group.key_partitions(saved.key_partitions.clone());
                let group = saved.options.iter().fold(group, |group, (option, value)| group.option(option, value));
                match group.start(GroupStart::Live).await {
                    // The second attempt shows whether this was the exceeded limit.
                    Err(GroupChangeError::LimitExceeded(reason)) if saved.options.remove(BACKLOG_MAX).is_some() => {
                        exceeded = Some(reason);
                    }
                    created => return Ok(created.map(drop)?),
                }
            }
        };
        self.cluster.nodes.reach().retry(create).await?;
        if let Some(reason) = exceeded {
            say!("broky: the group {name} gets the default --backlog-max: {reason}");
        }
        Ok(())
    }

    async fn has_room(&self, name: &str, needed: u64) -> anyhow::Result<bool> {
        let room = |page: &JobPage| page.restore_bytes.max(page.free_bytes);
        let page = self.cluster.first_page(&self.cluster.client.jobs(name), |page| room(page) >= needed).await?;
        let free = page.as_ref().map_or(0, room);
        if free < needed {
            say!(
                "broky: the backlog of {name} lacks room for {}: raise its --backlog-max, its user's share, or the \
                 nodes' --memory",
                show_bytes(needed - free)
            );
        }
        Ok(free >= needed)
    }

    async fn enqueue(&mut self, target: &Target, times: Times, job: NewJob, state: Restored) -> anyhow::Result<()> {
        let last = job.name.as_ref().and_then(|name| target.names.get(name));
        let is_last = last.is_none_or(|last| last.origin == state.origin);
        let is_counted = u64::from(!job.is_done && (is_last || state.is_dead));
        if target.present.contains(&state.origin) {
            self.counts.present += is_counted;
        } else if !target.has_room {
            self.counts.left_out += is_counted;
        } else {
            let group = state.group.clone();
            let jobs = jobs_of(times, job, state, is_last);
            self.counts.expired += is_counted * u64::from(jobs.iter().all(|job| job.is_done));
            jobs.into_iter().for_each(|job| self.enqueued.send(&self.cluster.client, &group, job));
        }
        while self.enqueued.is_full() {
            self.settle_enqueued().await?;
        }
        Ok(())
    }

    /// Waits for the outcome of one enqueued job. Returns false when none is open.
    async fn settle_enqueued(&mut self) -> anyhow::Result<bool> {
        let Some((sent, outcome)) = self.enqueued.next().await else { return Ok(false) };
        match outcome {
            Ok(_) if sent.is_done => {}
            Ok(job) if job.outcome == EnqueueOutcome::Ignored => self.counts.present += 1,
            Ok(_) => self.counts.jobs += 1,
            Err(EnqueueError::Unconfirmed(error)) => return Err(fail(UNAVAILABLE, error)),
            Err(error) => self.counts.leave_out(sent.label.as_bytes(), error),
        }
        Ok(true)
    }

    async fn settle_all(&mut self) -> anyhow::Result<()> {
        while self.settle_enqueued().await? {}
        self.settle(0).await
    }

    async fn push(&mut self, message: Option<Message>) -> anyhow::Result<()> {
        let Some(message) = message else {
            self.counts.expired += 1;
            return Ok(());
        };
        // Open pushes of values keep their payloads.
        let open = if message.retain { TICKETS_MAX.min(OPEN_BYTES / (message.payload.len() + 1)) } else { TICKETS_MAX };
        self.send(message).await?;
        self.settle(open).await
    }

    async fn send(&mut self, message: Message) -> anyhow::Result<()> {
        let sent = Sent { key: message.key.clone(), is_value: message.retain };
        let ticket = self.producer.push(broky_client::Message::from(message)).await?;
        self.tickets.push_back((ticket, sent));
        Ok(())
    }

    /// Waits until at most `open` pushes have no outcome.
    async fn settle(&mut self, open: usize) -> anyhow::Result<()> {
        while self.tickets.len() > open
            && let Some((ticket, Sent { key, is_value })) = self.tickets.pop_front()
        {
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

impl Counts {
    fn leave_out(&mut self, key: &[u8], reason: impl std::fmt::Display) {
        self.left_out += 1;
        if self.left_out <= NAMED_MAX {
            say!("broky: {} is left out: {reason}", printable(key));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use broky_proto::v1::Job;

    use super::super::draft::Draft;
    use super::super::entry::Source;
    use super::*;

    #[test]
    fn backup_that_is_cut_at_any_byte_is_rejected() {
        let path = std::env::temp_dir().join(format!("broky-cut-backup-{}", std::process::id()));
        let message = Message { key: "k".into(), payload: "1".into(), ..Message::default() };
        let mut draft = Draft::new(File::create(&path).unwrap()).unwrap();
        draft.add_value(message.clone()).unwrap();
        draft.add_group("g", GroupDefinition::default()).unwrap();
        draft.add_job("g", Job { message: Some(message), ..Job::default() }).unwrap();
        draft.finish(Source::of(&[1; 16], &[])).unwrap();
        let whole = fs::read(&path).unwrap();
        for len in 0..=whole.len() {
            fs::write(&path, &whole[..len]).unwrap();
            let error = check(&path).err().map(|error| error.to_string());
            assert_eq!(error.as_deref(), (len < whole.len()).then_some("it is truncated"), "{len}");
        }
        fs::remove_file(path).unwrap();
    }
}
