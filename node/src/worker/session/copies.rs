//! The call `Copies`, which reads this node's own copies. It asks no other node, so it works without a majority.

use std::sync::Arc;

use broky_delivery::{InterestKey, Pattern};
use broky_group::{GroupName, Remains, group_name, vbucket_of};
use broky_host::shard_view::MappedShard;
use broky_proto::error::Refusal;
use broky_proto::v1::{CopiesPart, CopiesRequest, CopiesResponse, ErrorCode, Join, MessagePlace};
use tokio::sync::oneshot;

use super::Session;
use crate::access::{Access, User};
use crate::helpers::words::shutting_down;
use crate::memory::account::Purpose;
use crate::threads::give_way;
use crate::worker::{Inbox, ToWorker};

/// A shard reads a small page in each step. A response joins pages up to this size, to save round trips: 1 MiB.
const RESPONSE_BYTES: usize = 1 << 20;
/// A response also ends after this many pages, so that the client sees progress while few messages match.
const RESPONSE_PAGES_MAX: usize = 64;

/// A valid request for a page of a shard's copies.
pub(crate) struct CopiesAsked {
    part: Arc<Part>,
    from: MessagePlace,
}

enum Part {
    Summary,
    Values(Vec<Pattern>),
    Messages(Vec<Pattern>),
    /// The worker checks the user's permissions against the stored options.
    Records(GroupName, Arc<User>),
}

impl Session {
    /// Reads a page of this node's copies.
    pub(crate) async fn copies(&self, request: CopiesRequest) -> Result<CopiesResponse, Refusal> {
        self.check_token()?;
        let malformed = |reason: String| Refusal::new(ErrorCode::Malformed, reason);
        let access = &self.worker.clients.access;
        let patterns = || {
            InterestKey::parse(&request.patterns, &[])?;
            access.check_patterns(&self.user, &request.patterns)?;
            Ok::<_, Refusal>(request.patterns.iter().filter_map(|text| Pattern::parse(text).ok()).collect())
        };
        let part = match CopiesPart::try_from(request.part) {
            Err(_) => return Err(malformed(format!("the part {} is unknown", request.part))),
            Ok(CopiesPart::Summary) => Part::Summary,
            Ok(CopiesPart::Values) => Part::Values(patterns()?),
            Ok(CopiesPart::Messages) => Part::Messages(patterns()?),
            Ok(CopiesPart::Records) => {
                let name = group_name(&request.group)?;
                access.check_join(&self.user, &Join { group: request.group.clone(), ..Join::default() })?;
                Part::Records(name, self.user.clone())
            }
        };
        let shards = self.worker.shard.read().config().shards;
        let inbox = self.worker.inboxes.get(request.shard as usize).filter(|_| request.shard < u32::from(shards));
        let inbox = inbox.ok_or_else(|| malformed(format!("`shard` is below {shards}, not {}", request.shard)))?;
        // The shard copies a page before this call could refuse it, and the response copies it again.
        let page_bytes = if matches!(part, Part::Summary) { 0 } else { 2 * RESPONSE_BYTES };
        let _charge = self.account().take(Purpose::Answer, page_bytes)?;
        let part = Arc::new(part);
        let mut page = ask(inbox, CopiesAsked { part: part.clone(), from: request.from.unwrap_or_default() }).await?;
        let mut messages = page.messages.to_vec();
        for _ in 1..RESPONSE_PAGES_MAX {
            let Some(from) = page.next.filter(|_| messages.len() < RESPONSE_BYTES) else { break };
            give_way().await;
            page = ask(inbox, CopiesAsked { part: part.clone(), from }).await?;
            messages.extend_from_slice(&page.messages);
        }
        Ok(CopiesResponse { messages: messages.into(), ..page })
    }
}

async fn ask(inbox: &Inbox, asked: CopiesAsked) -> Result<CopiesResponse, Refusal> {
    let (answer, answered) = oneshot::channel();
    // A worker that has stopped drops the sender.
    let _ = inbox.send(ToWorker::Copies(asked, answer));
    answered.await.map_err(|_| shutting_down())?
}

impl CopiesAsked {
    /// Reads a page of the copies in a shard.
    pub(in crate::worker) fn answer(
        self,
        mapped: &MappedShard<'_>,
        access: &Access,
        cluster_ns: i64,
    ) -> Result<CopiesResponse, Refusal> {
        let Self { part, from } = self;
        let MappedShard(shard, _) = mapped;
        let config = shard.config();
        let matches = |patterns: &[Pattern], key: &[u8]| patterns.iter().any(|pattern| pattern.matches(key));
        let page = match &*part {
            Part::Summary => shard.summarize_copies(),
            Part::Values(patterns) => shard.copied_values(config.vbuckets.iter(), from, |key| matches(patterns, key)),
            Part::Messages(patterns) => shard.copied_messages(from, |key| matches(patterns, key)),
            Part::Records(name, user) => match Remains::options(mapped, name) {
                None => CopiesResponse::default(),
                Some(options) => {
                    access.check_patterns(user, options.patterns())?;
                    access.check_patterns(user, options.earlier_patterns())?;
                    let prefix = Remains::key_prefix(name);
                    let vbucket = std::iter::once(vbucket_of(name, config.vbuckets));
                    shard.copied_values(vbucket, from, |key| key.starts_with(prefix.as_bytes()))
                }
            },
        };
        Ok(CopiesResponse {
            cluster_id: config.cluster.0.to_vec().into(),
            node_incarnation: config.me.incarnation.0,
            shards: config.shards.into(),
            vbuckets: config.vbuckets.get().into(),
            cluster_ns,
            ..page
        })
    }
}
