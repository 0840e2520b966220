//! Reads the values and jobs of a cluster that does not serve, from the copies of the nodes that still run.
//!
//! Each vbucket comes from the node with its longest copy. No coordinator runs, so the jobs come from the records of their groups
//! and from the logs ([`Remains`]). No node can confirm that its copy is complete. So such a backup is always partial.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use broky_client::Client;
use broky_group::{BacklogRecord, Clock, GroupName, Remains, vbucket_of};
use broky_proto::id::VBucketCount;
use broky_proto::limits::PATTERNS_MAX;
use broky_proto::v1::{CopiesPart, CopiesRequest, CopiesResponse, Cursor, Message, MessagePlace};
use broky_proto::wire::stored_messages;
use broky_shell::connect::builder;
use broky_shell::say;
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tokio::time::timeout;

use super::args::BackupArgs;
use super::cluster::{Cluster, group_of, kafka_positions, rosters};
use super::draft::Draft;
use super::entry::{Selection, Source};
use super::side::known_map;

/// The wait for a node that may be dead.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that has answered.
struct Survivor {
    /// A client that knows only this address. The command's own client would turn to a silent node after the failed rounds.
    client: Client,
    address: String,
    /// The summary of each shard.
    shards: Vec<CopiesResponse>,
}

struct Survivors {
    nodes: Vec<Survivor>,
    /// For each vbucket with messages: the index of the node with its longest copy, and the end of that copy.
    best: BTreeMap<u32, (usize, Cursor)>,
}

/// Writes the values and groups that `args` selects, from all nodes or `only` from those at these addresses. `None` when no node has sent its copies.
pub(super) async fn read(
    cluster: &Cluster<'_>,
    only: Option<Vec<String>>,
    args: &BackupArgs,
    draft: &mut Draft,
) -> anyhow::Result<Option<Source>> {
    let (survivors, members) = Survivors::find(cluster, only).await;
    let Some(summary) = survivors.nodes.first().and_then(|node| node.shards.first()) else { return Ok(None) };
    let vbuckets = VBucketCount::new(summary.vbuckets).context("a node has sent an invalid number of vbuckets")?;
    if args.is_all() {
        kafka_positions(async |patterns| survivors.values(patterns, |stored| draft.add_value(stored)).await).await?;
    }
    survivors.values(&args.patterns(), |stored| draft.add_value(stored)).await?;
    let mut names: BTreeSet<_> = args.group.iter().cloned().collect();
    if args.is_all() {
        let note = |roster: Message| {
            names.extend(group_of(&roster.key));
            Ok(())
        };
        survivors.values(&[rosters()], note).await?;
    }
    let mut groups = Vec::new();
    for name in names {
        match survivors.group(&name, vbuckets).await {
            Ok(Some(remains)) => groups.push((name, Selection::of(&remains.definition())?, remains)),
            Ok(None) => _ = draft.lacks.insert(format!("no node has the group {name}")),
            Err(error) => _ = draft.lacks.insert(format!("the group {name} cannot be read: {error:#}")),
        }
    }
    for groups in groups.chunk_by_mut(within_patterns_max()) {
        survivors.read_logs(groups).await?;
    }
    for (name, _, remains) in groups {
        draft.add_group(&name, remains.definition())?;
        remains.jobs().try_for_each(|job| draft.add_job(&name, job))?;
    }
    let addresses: Vec<_> = survivors.nodes.iter().map(|node| node.address.as_str()).collect();
    draft.lacks.insert(format!(
        "it has the copies of {} of {} nodes ({}), with messages in {} of {} vbuckets. These copies can lack the last changes, and \
         jobs that are done can run again",
        addresses.len(),
        members.max(addresses.len()),
        addresses.join(", "),
        survivors.best.len(),
        summary.vbuckets,
    ));
    let ends: Vec<_> = survivors.best.values().map(|(_, end)| *end).collect();
    Ok(Some(Source::of(&summary.cluster_id, &ends)))
}

type Loaded = (String, Selection, Remains);

/// Divides the groups into runs. The patterns of a run fit into one request.
fn within_patterns_max() -> impl FnMut(&Loaded, &Loaded) -> bool {
    let mut count = 0;
    move |(_, last, _), (_, next, _)| {
        count += last.patterns.len();
        let fits = count + next.patterns.len() <= PATTERNS_MAX;
        count *= usize::from(fits);
        fits
    }
}

impl Survivors {
    /// Asks the given nodes, and those in their cluster map. Also returns the number of nodes in that map.
    async fn find(cluster: &Cluster<'_>, only: Option<Vec<String>>) -> (Self, usize) {
        let map = known_map(&cluster.client).await;
        let members = map.as_ref().map(|map| map.nodes.clone()).unwrap_or_default();
        let mut own = map.map(|map| Bytes::copy_from_slice(&map.cluster_id.0));
        let mut addresses = cluster.nodes.server.clone();
        addresses
            .extend(members.iter().map(|node| node.address.clone()).filter(|it| !cluster.nodes.server.contains(it)));
        addresses.retain(|address| only.as_ref().is_none_or(|only| only.contains(address)));
        let mut nodes = Vec::<Survivor>::new();
        for answer in join_all(addresses.iter().map(|it| timeout(ANSWER_TIMEOUT, Survivor::ask(it)))).await {
            let Ok(Some(node)) = answer else { continue };
            own = own.or_else(|| node.cluster_id().cloned());
            if node.cluster_id() != own.as_ref() {
                say!("broky: {} is left out, because it is in another cluster", node.address);
            } else if nodes.iter().all(|known| known.incarnation() != node.incarnation()) {
                nodes.push(node);
            }
        }
        let mut best = BTreeMap::<u32, (usize, Cursor)>::new();
        for (index, node) in nodes.iter().enumerate() {
            for end in node.shards.iter().flat_map(|shard| &shard.ends) {
                if best.get(&end.vbucket).is_none_or(|(_, known)| known.offset < end.offset) {
                    best.insert(end.vbucket, (index, *end));
                }
            }
        }
        (Self { nodes, best }, members.len())
    }

    /// Visits the values, and then their uncommitted changes.
    async fn values(
        &self,
        patterns: &[Bytes],
        mut visit: impl FnMut(Message) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut visit = |_: &[u8], stored: Message| if stored.retain { visit(stored) } else { Ok(()) };
        for (node, shard, summary) in self.shards().filter(|_| !patterns.is_empty()) {
            let request = CopiesRequest { shard, patterns: patterns.to_vec(), ..CopiesRequest::default() };
            self.pages(node, CopiesRequest { part: CopiesPart::Values.into(), ..request.clone() }, &mut visit).await?;
            let changes = CopiesRequest { part: CopiesPart::Messages.into(), from: summary.log_end, ..request };
            self.pages(node, changes, &mut visit).await?;
        }
        Ok(())
    }

    /// Loads a group from its records. `None` when no node has them.
    async fn group(&self, name: &str, vbuckets: VBucketCount) -> anyhow::Result<Option<Remains>> {
        let group = GroupName::new(name)?;
        let vbucket = u32::from(vbucket_of(&group, vbuckets).0);
        let has_records = |(node, _, summary): &(usize, u32, &CopiesResponse)| {
            self.is_best(*node, vbucket) && summary.ends.iter().any(|end| end.vbucket == vbucket)
        };
        let Some((node, shard, _)) = self.shards().find(has_records) else { return Ok(None) };
        let prefix = Remains::key_prefix(&group);
        let mut records = BTreeMap::new();
        let note = |_: &[u8], stored: Message| {
            let name = stored.key.strip_prefix(prefix.as_bytes()).unwrap_or_default();
            records.insert(String::from_utf8_lossy(name).into_owned(), stored.payload);
            Ok(())
        };
        let from = Some(MessagePlace { vbucket, offset: 0 });
        let part = CopiesPart::Records.into();
        let request = CopiesRequest { shard, part, group: name.to_owned(), from, patterns: Vec::new() };
        let cluster_ns = self.pages(node, request, note).await?;
        let records: Vec<_> = records.into_iter().map(|(name, payload)| BacklogRecord { name, payload }).collect();
        // The cluster clock replaces the node's wall clock, which only corrects due times by a moment.
        let clock = Clock { unix_ns: cluster_ns, cluster_ns, calendar_ns: cluster_ns, ..Clock::default() };
        Remains::load(group, vbuckets, clock, &records).map_err(|refusal| anyhow::anyhow!(refusal.reason))
    }

    /// Passes the messages in the logs to the groups that read them.
    async fn read_logs(&self, groups: &mut [Loaded]) -> anyhow::Result<()> {
        let patterns: BTreeSet<_> = groups.iter().flat_map(|(.., remains)| remains.definition().patterns).collect();
        let mut visit = |framed: &[u8], stored: Message| {
            let readers = groups.iter_mut().filter(|(_, selection, _)| selection.has(&stored));
            readers.for_each(|(.., remains)| remains.handle_message(framed));
            Ok(())
        };
        for (node, shard, _) in self.shards() {
            let patterns = patterns.iter().cloned().collect();
            let request =
                CopiesRequest { shard, part: CopiesPart::Messages.into(), patterns, ..CopiesRequest::default() };
            self.pages(node, request, &mut visit).await?;
        }
        Ok(())
    }

    /// Each shard that has a longest copy: the index of its node, its number, and its summary.
    fn shards(&self) -> impl Iterator<Item = (usize, u32, &CopiesResponse)> {
        let nodes = self.nodes.iter().enumerate();
        let all = nodes.flat_map(|(index, node)| (0..).zip(&node.shards).map(move |(shard, it)| (index, shard, it)));
        all.filter(|(node, _, summary)| summary.ends.iter().any(|end| self.is_best(*node, end.vbucket)))
    }

    fn is_best(&self, node: usize, vbucket: u32) -> bool {
        self.best.get(&vbucket).is_some_and(|(best, _)| *best == node)
    }

    /// Visits the messages of a node's longest copies, each also with its protobuf tag and length. Returns the node's cluster
    /// clock at the last page.
    async fn pages(
        &self,
        index: usize,
        mut request: CopiesRequest,
        mut visit: impl FnMut(&[u8], Message) -> anyhow::Result<()>,
    ) -> anyhow::Result<i64> {
        let node = self.nodes.get(index).context("the node is unknown")?;
        loop {
            let page = node.client.copies(&node.address, &request).await?;
            anyhow::ensure!(page.node_incarnation == node.incarnation(), "the node at {} has ended", node.address);
            let mut start = 0;
            for entry in stored_messages(&page.messages) {
                let (span, message) = entry?;
                let end = span.start as usize + message.len();
                let framed = page.messages.slice(std::mem::replace(&mut start, end)..end);
                let stored = Message::decode(page.messages.slice_ref(message))?;
                if self.is_best(index, stored.vbucket) {
                    visit(&framed, stored)?;
                }
            }
            if page.next.is_none() {
                return Ok(page.cluster_ns);
            }
            request.from = page.next;
        }
    }
}

impl Survivor {
    /// `None` when no node answers for this address, or when different nodes do.
    async fn ask(address: &str) -> Option<Self> {
        let client = builder([address]).connect_timeout(ANSWER_TIMEOUT / 2).connect_lazily().ok()?;
        let mut node = Self { client: client.clone(), address: address.to_owned(), shards: Vec::new() };
        for shard in 0.. {
            let summary = client.copies(address, &CopiesRequest { shard, ..CopiesRequest::default() }).await.ok()?;
            let is_last = shard + 1 >= summary.shards;
            node.shards.push(summary);
            if is_last {
                break;
            }
        }
        node.shards.iter().all(|shard| shard.node_incarnation == node.incarnation()).then_some(node)
    }

    fn incarnation(&self) -> u64 {
        self.shards.first().map_or(0, |summary| summary.node_incarnation)
    }

    fn cluster_id(&self) -> Option<&Bytes> {
        self.shards.first().map(|summary| &summary.cluster_id)
    }
}
