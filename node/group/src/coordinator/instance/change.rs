//! Creates a group, updates it, or moves its position, on the request of a client or an operator.
//!
//! A change travels like the call of a member, so it reaches the coordinator from any node. The response follows when the
//! change is committed. An update also waits until each living node has the group's gate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::frame;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ConsumeResponse, ErrorCode, JobCounts};
use bytes::Bytes;

use super::running::Running;
use crate::coordinator::driver::{Action, CallId, Context, Note, Starts, Step, Ticket};
use crate::coordinator::limits::{check_backlog_max, check_share};
use crate::coordinator::reading::{LogReader, start_positions};
use crate::coordinator::requests::{
    Change, ChangeKind, INTEREST_BYTES_MAX, check_author, check_group_access, define, definition, of_options,
};
use crate::coordinator::storage::Batch;
use crate::group::{Group, Seek};
use crate::options::{Options, Start};

/// A change fails when it takes longer.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The most seeks of one group that wait for their positions. Each has a subscription with all patterns of the group.
const SEEKS_MAX: usize = 8;

/// The changes of a running group that wait for their response, each with its deadline.
#[derive(Default)]
pub(super) struct Changes(BTreeMap<CallId, (Timestamp, Awaited)>);

enum Awaited {
    /// A seek waits for the first delivery of a subscription, which has its positions.
    Positions { reader: LogReader, keeps_from: Option<i64> },
    /// A seek into the past waits for the starts of the leaders' logs. This node does not know where a relayed vbucket starts.
    /// With a lower position, the group would drop saved messages that it cannot read again.
    Starts(Seek),
    /// An update waits for the gates, before it waits for this batch.
    Gates(Batch),
    /// The group has changed, and has dropped this many jobs. `note` is a text for the client.
    Commit { batch: Batch, note: String, dropped: u64 },
}

impl Awaited {
    fn commit_of(batch: Batch) -> Self {
        Self::Commit { batch, note: String::new(), dropped: 0 }
    }
}

impl Changes {
    /// Begins a change whose request has arrived at `since`.
    pub(super) fn begin(
        &mut self,
        cx: &mut Context<'_>,
        running: &mut Running,
        call: CallId,
        since: Timestamp,
        change: Change,
    ) -> Result<(), Refusal> {
        check_group_access(cx, change.rights.as_ref(), &mut running.group)?;
        let awaited = match change.kind {
            ChangeKind::Create => {
                running.group.options().check_same(&change.stated).map_err(|it| of_options(&cx.site.name, &it))?;
                Awaited::commit_of(Batch::next_of(&running.group))
            }
            ChangeKind::Update => {
                let options = updated(cx, running.group.options(), &change)?;
                update(cx, running, options)?;
                Awaited::Gates(Batch::next_of(&running.group))
            }
            ChangeKind::Delete => unreachable!("the instance deletes a group"),
            ChangeKind::Seek { keeps_from } => {
                let is_seeking = |it: &&(_, Awaited)| matches!(it.1, Awaited::Positions { .. } | Awaited::Starts(_));
                if self.0.values().filter(is_seeking).count() >= SEEKS_MAX {
                    return Err(cx.refusal(ErrorCode::Overloaded, "too many seeks are under way; retry"));
                }
                let mut reader = LogReader::default();
                let start = if keeps_from.is_some() { Start::Earliest } else { Start::Live };
                reader.open_at(cx, running.group.options(), start);
                Awaited::Positions { reader, keeps_from }
            }
        };
        self.0.insert(call, (since.plus(TIMEOUT), awaited));
        Ok(())
    }

    pub(super) fn handle_delivery(
        &mut self,
        cx: &mut Context<'_>,
        running: &mut Running,
        id: Ticket,
        delivery: Result<Bytes, Refusal>,
    ) {
        let found = self.0.iter_mut().find_map(|(call, (_, awaited))| match awaited {
            Awaited::Positions { reader, keeps_from } if reader.id() == Some(id) => Some((*call, *keeps_from, reader)),
            Awaited::Positions { .. } | Awaited::Starts(_) | Awaited::Gates(_) | Awaited::Commit { .. } => None,
        });
        let Some((call, keeps_from, reader)) = found else { return };
        reader.close(cx);
        let next = delivery.and_then(|first| start_positions(&first)).map(|positions| Seek { positions, keeps_from });
        let next = next.map(|target| match keeps_from {
            None => seek(cx, running, &target, None),
            Some(_) => {
                cx.out.push(Action::AskStarts(call));
                Awaited::Starts(target)
            }
        });
        self.advance(cx, call, next);
    }

    pub(super) fn handle_starts(
        &mut self,
        cx: &mut Context<'_>,
        running: &mut Running,
        call: CallId,
        starts: Option<Starts>,
    ) {
        let Some((_, Awaited::Starts(target))) = self.0.get_mut(&call) else { return };
        let starts =
            starts.ok_or_else(|| cx.refusal(ErrorCode::NotReady, "a vbucket has no leader that answers; retry"));
        let next = starts.map(|starts| {
            for (vbucket, (_, offset)) in &mut target.positions {
                *offset = starts.offsets.get(vbucket).map_or(*offset, |start| (*start).max(*offset));
            }
            seek(cx, running, target, starts.oldest_stored_at)
        });
        self.advance(cx, call, next);
    }

    /// Answers the changes that are committed, or late. Returns the time of the next look.
    pub(super) fn turn(&mut self, cx: &mut Context<'_>, running: &Running) -> Option<Timestamp> {
        let now = cx.now();
        let group = &running.group;
        for (_, awaited) in self.0.values_mut() {
            if let Awaited::Gates(batch) = awaited
                && running.room.has_gates(group)
            {
                *awaited = Awaited::commit_of(*batch);
            }
        }
        let is_committed =
            |awaited: &Awaited| matches!(awaited, Awaited::Commit { batch, .. } if batch.is_stored(group));
        // One commit can answer a crowd of changes, and a definition can be large. So equal responses share their memory.
        let mut responses = BTreeMap::new();
        for (call, (_, awaited)) in self.0.extract_if(.., |_, (until, awaited)| *until <= now || is_committed(awaited))
        {
            match awaited {
                Awaited::Commit { batch, note, dropped } if batch.is_stored(group) => {
                    let response = responses.entry((note, dropped)).or_insert_with_key(|(note, dropped)| {
                        cx.save_definition();
                        let definition = Some(definition(group));
                        frame::encode(&ConsumeResponse {
                            definition,
                            note: note.clone(),
                            dropped: *dropped,
                            ..Default::default()
                        })
                    });
                    cx.out.extend([Action::Respond(call, response.clone()), Action::End(call, None)]);
                }
                Awaited::Positions { .. } | Awaited::Starts(_) | Awaited::Gates(_) | Awaited::Commit { .. } => {
                    let late = format!("the change is not committed after {TIMEOUT:?}, and may still take effect");
                    fail(cx, call, awaited, cx.refusal(ErrorCode::TimedOut, late));
                }
            }
        }
        self.0
            .values()
            .map(|(until, awaited)| if let Awaited::Gates(_) = awaited { cx.next_poll() } else { *until })
            .min()
    }

    pub(super) fn end(&mut self, cx: &mut Context<'_>, refusal: &Refusal) {
        std::mem::take(&mut self.0)
            .into_iter()
            .for_each(|(call, (_, awaited))| fail(cx, call, awaited, refusal.clone()));
    }

    fn advance(&mut self, cx: &mut Context<'_>, call: CallId, next: Result<Awaited, Refusal>) {
        let Some((until, awaited)) = self.0.remove(&call) else { return };
        match next {
            Ok(next) => drop(self.0.insert(call, (until, next))),
            Err(refusal) => fail(cx, call, awaited, refusal),
        }
    }
}

fn fail(cx: &mut Context<'_>, call: CallId, awaited: Awaited, refusal: Refusal) {
    if let Awaited::Positions { mut reader, .. } = awaited {
        reader.close(cx);
    }
    cx.out.push(Action::End(call, Some(refusal)));
}

/// The options that an update results in.
fn updated(cx: &mut Context<'_>, before: &Options, change: &Change) -> Result<Options, Refusal> {
    let mut options = define(cx, before, &change.stated)?;
    if options.key_partitions.is_empty() {
        options.key_partitions.clone_from(&before.key_partitions);
    }
    check_author(cx, change.rights.as_ref(), &options)?;
    if options.backlog_bytes_max() != before.backlog_bytes_max() {
        check_share(cx, &options)?;
        check_backlog_max(cx, &options)?;
    }
    Ok(options)
}

fn update(cx: &mut Context<'_>, running: &mut Running, mut options: Options) -> Result<(), Refusal> {
    let before = running.group.options();
    if options == *before {
        return Ok(());
    }
    let has_new_patterns = options.patterns() != before.patterns();
    if has_new_patterns {
        keep_earlier_patterns(cx, &running.group, &mut options)?;
    }
    running.group.set_clock(cx.clock);
    running.group.update(options).map_err(|error| cx.refusal(ErrorCode::GroupMismatch, error.to_string()))?;
    cx.observe(Step::Updated, &running.group);
    cx.note(Note::Updated);
    if has_new_patterns {
        running.reader.reopen(cx);
    }
    running.jobs.dismiss_takers(cx, &mut running.group);
    running.seats.announce(cx, &mut running.group);
    Ok(())
}

/// Adds the patterns that an update removes to the earlier ones, if the group has jobs of them.
fn keep_earlier_patterns(cx: &Context<'_>, group: &Group, options: &mut Options) -> Result<(), Refusal> {
    let Options { patterns, earlier_patterns, .. } = group.options();
    let before: BTreeSet<_> = patterns.iter().chain(earlier_patterns).collect();
    options.earlier_patterns = before.difference(&options.patterns.iter().collect()).copied().cloned().collect();
    options.earlier_patterns =
        group.patterns_with_jobs(options, |pattern, key| cx.host.patterns().matches(pattern, key));
    if options.earlier_patterns.iter().map(Bytes::len).sum::<usize>() > INTEREST_BYTES_MAX {
        let reason = "the group has jobs of too many earlier patterns; update it when they are done";
        return Err(cx.refusal(ErrorCode::LimitExceeded, reason));
    }
    Ok(())
}

/// Moves a group. `oldest_in_logs` is the time of the oldest message that the nodes have.
fn seek(cx: &mut Context<'_>, running: &mut Running, target: &Seek, oldest_in_logs: Option<i64>) -> Awaited {
    let oldest = running.group.stats().oldest_stored_at.into_iter().chain(oldest_in_logs).min();
    running.seats.end(cx, &cx.refusal(ErrorCode::NotReady, "the group has a new position; join again"));
    running.group.set_clock(cx.clock);
    let dropped = running.group.seek(target.clone());
    cx.observe(Step::Sought(target), &running.group);
    cx.note(Note::Sought);
    running.reader.reopen(cx);
    let beyond = oldest.filter(|oldest| target.keeps_from.is_some_and(|from| 0 < from && from < *oldest));
    let mut notes = Vec::from_iter(beyond.map(|oldest| {
        let seconds = cx.clock.unix_ns.saturating_sub(oldest) / 1_000_000_000;
        format!("the oldest message in memory is {seconds} s old, so the group continues there; quiet keys can have older ones")
    }));
    if dropped > 0 {
        notes.push(format!("the seek has dropped {dropped} waiting jobs"));
    }
    let JobCounts { scheduled, dead, .. } = running.group.counts();
    if scheduled + dead > 0 {
        notes.push(format!("{scheduled} scheduled jobs and {dead} dead letters stay"));
    }
    Awaited::Commit { batch: Batch::next_of(&running.group), note: notes.join("; "), dropped }
}
