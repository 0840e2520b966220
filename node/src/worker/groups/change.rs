//! Creates a group, updates it, or moves its position, on the request of a client or an operator.
//!
//! A change travels like the call of a member, so it reaches the coordinator from any node. The response follows when the
//! change is committed.

use std::rc::Rc;
use std::time::Duration;

use broky_group::{GroupName, Options, Seek, Stated, WhenFull};
use broky_proto::error::Refusal;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::{
    ConsumeRequest, ConsumeResponse, Earliest, ErrorCode, GroupAction, GroupChange, Live, Rights, start,
};
use prost::Message as _;
use tokio::sync::oneshot;

use super::deliveries::{Source, start_positions};
use super::join::{check_access, check_author, define, group_name, of_options, refusal, stated};
use super::running::Running;
use super::seats::definition;
use crate::backlogs::Errand;
use crate::worker::{Worker, now_unix_ns};

/// A change fails when it takes longer.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The time of a seek may be this far in the future, because clocks differ: one second.
const CLOCK_TOLERANCE_NS: i64 = 1_000_000_000;

impl Worker {
    /// Passes an operator's change to the group's coordinator, and returns its response.
    pub(in crate::worker) async fn pass_change(
        self: Rc<Self>,
        change: GroupChange,
    ) -> Result<ConsumeResponse, Refusal> {
        let name = group_name(&change.group)?;
        let (call, requests, mut responses) = self.new_call();
        // The send cannot fail or wait, because the queue is new.
        let _ = requests.send(ConsumeRequest { request: Some(Request::Change(change)) }.encode_to_vec().into()).await;
        drop(requests);
        self.consume(&name, call)?;
        let unknown =
            || refusal(ErrorCode::NotReady, &name, "the coordinator has not confirmed the change; retry".into());
        let response = tokio::time::timeout(2 * TIMEOUT, std::future::poll_fn(|cx| responses.poll_next(cx))).await;
        let framed = response.ok().flatten().ok_or_else(unknown)?.map_err(|error| match error.code {
            ErrorCode::ProtocolViolation => not_upgraded(&name),
            _ => error,
        })?;
        ConsumeResponse::decode(framed.get(PREFIX_LEN..).unwrap_or_default()).map_err(|_| unknown())
    }

    /// Carries out the change of a group that this worker coordinates.
    pub(super) async fn change_group(self: &Rc<Self>, change: GroupChange) -> Result<ConsumeResponse, Refusal> {
        let name = group_name(&change.group)?;
        let changing = async {
            let (group, note) = self.apply_change(&name, change).await?;
            group.until_stored().await?;
            self.groups.hub.definitions.note_changed(&name);
            Ok(ConsumeResponse { definition: Some(group.look(|it| definition(&it.group))), note, ..Default::default() })
        };
        let late = format!("the change is not committed after {TIMEOUT:?}, and may still take effect");
        tokio::time::timeout(TIMEOUT, changing).await.map_err(|_| refusal(ErrorCode::TimedOut, &name, late))?
    }

    /// The options of a new group.
    pub(super) async fn new_options(
        &self,
        name: &GroupName,
        stated: &Stated,
        rights: Option<&Rights>,
    ) -> Result<Options, Refusal> {
        let options = define(name, &Options::default(), stated)?;
        check_author(name, rights, &options)?;
        self.check_backlog_max(&options).map_err(|error| refusal(error.code, name, error.reason))?;
        let has_backlog_options = options.backlog_bytes_max().is_some() || options.when_full() == WhenFull::Reject;
        if has_backlog_options && !self.groups.hub.await_upgraded().await {
            return Err(not_upgraded(name));
        }
        Ok(options)
    }

    /// Returns the changed group, and a note for the client.
    async fn apply_change(
        self: &Rc<Self>,
        name: &GroupName,
        change: GroupChange,
    ) -> Result<(Rc<Running>, String), Refusal> {
        let (stated, _) = stated(name, &change.options, &change.patterns, &change.key_partitions)?;
        let (action, rights) = (change.action(), change.rights.as_ref());
        let malformed = |reason: &str| Err(refusal(ErrorCode::Malformed, name, reason.to_owned()));
        let keeps_from = match action {
            GroupAction::Unspecified => return malformed("the change has no known action"),
            GroupAction::Create | GroupAction::Update => None,
            _ if stated != Stated::default() => return malformed("a seek has neither patterns nor options"),
            GroupAction::SeekLive => None,
            GroupAction::SeekEarliest => Some(0),
            GroupAction::SeekTime if change.time > now_unix_ns() + CLOCK_TOLERANCE_NS => {
                let reason = "the time of the seek is in the future; seek to `live` to skip all messages".to_owned();
                return Err(refusal(ErrorCode::PositionAhead, name, reason));
            }
            GroupAction::SeekTime => Some(change.time.max(1)),
        };
        if rights.is_none() || !self.groups.hub.await_upgraded().await {
            return Err(not_upgraded(name));
        }
        let group = match action == GroupAction::Create {
            true => self.group_of(name, async || self.new_options(name, &stated, rights).await, false).await?,
            false => self.existing_group(name).await?,
        };
        let options = group.look(|state| state.group.options().clone());
        check_access(name, rights, &options)?;
        let note = match action {
            GroupAction::Unspecified | GroupAction::Create => {
                options.check_same(&stated).map(|()| String::new()).map_err(|error| of_options(name, &error))
            }
            GroupAction::Update => self.update(&group, &options, &stated, rights).map(|()| String::new()),
            GroupAction::SeekEarliest | GroupAction::SeekLive | GroupAction::SeekTime => {
                self.seek(&group, &options, keeps_from).await
            }
        };
        Ok((group, note?))
    }

    fn update(
        &self,
        group: &Running,
        before: &Options,
        stated: &Stated,
        rights: Option<&Rights>,
    ) -> Result<(), Refusal> {
        let name = &group.name;
        let mut options = define(name, before, stated)?;
        if options.key_partitions().is_empty() {
            let patterns = options.patterns().to_vec();
            options = options.reading(patterns, before.key_partitions().to_vec());
        }
        check_author(name, rights, &options)?;
        if options.backlog_bytes_max() != before.backlog_bytes_max() {
            self.check_backlog_max(&options).map_err(|error| refusal(error.code, name, error.reason))?;
        }
        group.check_running()?;
        if options == *before {
            return Ok(());
        }
        group.change_state(|state| {
            let has_new_patterns = options.patterns() != before.patterns();
            state.group.update(options).map_err(|error| refusal(ErrorCode::GroupMismatch, name, error.to_string()))?;
            tracing::info!(group = %name, "a group was updated");
            state.must_reopen |= has_new_patterns;
            state.seats.announce(name, &mut state.group);
            Ok(())
        })
    }

    /// Moves a group to the messages from `keeps_from` on, or with `None` to new messages. Returns a note for the client.
    async fn seek(
        self: &Rc<Self>,
        group: &Running,
        options: &Options,
        keeps_from: Option<i64>,
    ) -> Result<String, Refusal> {
        let name = &group.name;
        let start =
            if keeps_from.is_some() { start::Start::Earliest(Earliest {}) } else { start::Start::Live(Live {}) };
        let mut positions = start_positions(&Source::open(self, name, options, start)?.next().await?)?;
        let mut oldest = group.look(|state| state.group.stats().oldest_stored_at);
        if keeps_from.is_some() {
            // This node does not know where a relayed vbucket starts. With a lower position, the group would drop saved
            // messages that it cannot read again.
            let (answer, answered) = oneshot::channel();
            self.groups.hub.send(Errand::Starts(answer));
            let silent =
                || refusal(ErrorCode::NotReady, name, "a vbucket has no leader that answers; retry".to_owned());
            let starts = answered.await.ok().flatten().ok_or_else(silent)?;
            for (vbucket, (_, offset)) in &mut positions {
                *offset = starts.offsets.get(vbucket).map_or(*offset, |start| (*start).max(*offset));
            }
            oldest = oldest.into_iter().chain(starts.oldest_stored_at).min();
        }
        group.check_running()?;
        group.change_state(|state| {
            state.seats.end(&refusal(ErrorCode::NotReady, name, "the group has a new position; join again".to_owned()));
            state.group.set_clock(self.clock());
            state.group.seek(Seek { positions, keeps_from });
            state.must_reopen = true;
        });
        tracing::info!(group = %name, "a group has a new position");
        let beyond = oldest.filter(|oldest| keeps_from.is_some_and(|from| 0 < from && from < *oldest));
        Ok(beyond.map_or_else(String::new, |oldest| {
            let seconds = (now_unix_ns() - oldest) / 1_000_000_000;
            format!("the oldest message in memory is {seconds} s old, so the group continues there")
        }))
    }
}

fn not_upgraded(name: &GroupName) -> Refusal {
    let reason =
        "a node has an older version, or does not answer; this request needs all nodes to be upgraded".to_owned();
    refusal(ErrorCode::Unimplemented, name, reason)
}
