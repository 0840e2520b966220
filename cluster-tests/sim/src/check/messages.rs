//! Checks each message on its own, after the checker has read the whole history.
//!
//! The records of a message are its pushes, their outcomes, and its deliveries. They give the message's final outcome,
//! and the offsets at which it is stored. This file judges the rules that need no other records:
//! - The message was pushed, and its content is unchanged.
//! - The message has only one offset, in the right vbucket.
//! - No reader got the message after the broker rejected it.
//!
//! All other rules concern a whole vbucket, and are checked later. For them, this file writes an [`Entry`] for each
//! offset at which the message is stored. [`super::spool`] groups these entries by vbucket.

use broky_proto::id::{Epoch, Member};

use super::authentic;
use super::compact::{Entry, Invocation, MessageId, Outcome, Place, Seen, Sighting, Spot, Trace, TraceKind};
use super::error::{CheckError, Fault};
use super::facts::{Facts, Spools};
use super::finding::{Finding, Findings, Origin};
use super::kind::Kind;
use super::{committed, offsets, order};
use crate::history::Nanos;

/// One message, with all its records.
#[derive(Debug)]
pub(super) struct Message<'a> {
    pub(super) id: MessageId,
    /// The first push of the message. Later pushes of the same message are retries.
    pub(super) invoked: Option<(Nanos, Origin, Invocation)>,
    /// When the outcome was known. `None` if the message has no outcome.
    pub(super) settled: Option<Nanos>,
    pub(super) outcome: Outcome,
    /// The file and line of the record with the outcome.
    pub(super) answer: Option<Origin>,
    pub(super) places: Vec<(Spot, Place)>,
    traces: &'a [Trace],
}

impl Message<'_> {
    /// All history records that show the message at an offset: deliveries to readers, and dumps. A dump lists the
    /// messages in one node's copy of the log.
    pub(super) fn sightings(&self) -> impl Iterator<Item = (Nanos, Origin, &Sighting)> {
        self.traces.iter().filter_map(|trace| match &trace.what {
            TraceKind::Seen(sighting) => Some((trace.at, trace.origin, sighting)),
            TraceKind::Invoke(_) | TraceKind::Ok { .. } | TraceKind::Fail | TraceKind::Unknown => None,
        })
    }

    pub(super) fn is_plain(&self) -> bool {
        self.invoked.is_some_and(|(_, _, invocation)| invocation.is_plain)
    }
}

/// Runs the checks that concern a single message, for each message in `traces`. `traces` must contain all history
/// records of these messages. Writes each message to `spools` for the later checks of its vbucket.
pub(super) fn judge(
    mut traces: Vec<Trace>,
    facts: &Facts,
    spools: &mut Spools,
    findings: &mut Findings,
) -> Result<(), CheckError> {
    traces.sort_unstable_by_key(|trace| (trace.message, trace.at, trace.origin));
    for traces in traces.chunk_by(|one, other| one.message == other.message) {
        let message = gather(traces, facts)?;
        authentic::judge(&message, findings);
        committed::judge_refused(&message, findings);
        offsets::judge_duplicate(&message, findings);
        order::judge_vbucket(&message, facts, findings);
        hand_on(&message, facts, spools)?;
    }
    Ok(())
}

fn gather<'a>(traces: &'a [Trace], facts: &Facts) -> Result<Message<'a>, CheckError> {
    let id = traces.first().map(|trace| trace.message).unwrap_or_default();
    let mut message = Message {
        id,
        invoked: None,
        settled: None,
        outcome: Outcome::Unknown,
        answer: None,
        places: Vec::new(),
        traces,
    };
    let (mut invocations, mut fails, mut answers) = (0_u32, 0_u32, 0_u32);
    for trace in traces {
        match &trace.what {
            TraceKind::Invoke(invocation) => {
                invocations += 1;
                match &message.invoked {
                    Some((_, _, first)) if first != invocation => {
                        let fault = Fault::TwoContents { producer: id.producer.0, sequence: id.sequence.0 };
                        return Err(facts.unusable(trace.origin, fault));
                    }
                    Some(_) => {}
                    None => message.invoked = Some((trace.at, trace.origin, *invocation)),
                }
            }
            TraceKind::Ok { spot, leader } => {
                answers += 1;
                message.acknowledge(trace, *spot, *leader);
            }
            TraceKind::Fail => {
                (answers, fails) = (answers + 1, fails + 1);
                message.refuse(trace);
            }
            TraceKind::Unknown => {
                answers += 1;
                message.refuse(trace);
            }
            TraceKind::Seen(sighting) => message.see(trace, sighting),
        }
        if answers > invocations {
            let fault = Fault::NoInvoke { producer: id.producer.0, sequence: id.sequence.0 };
            return Err(facts.unusable(trace.origin, fault));
        }
    }
    if message.outcome != Outcome::Acked && fails > 0 && fails == invocations {
        message.outcome = Outcome::Failed;
    }
    if message.outcome == Outcome::Unknown && answers < invocations {
        // An attempt to push this message is still unanswered. It may yet succeed, so the message has no final outcome.
        message.settled = None;
    }
    Ok(message)
}

impl Message<'_> {
    fn acknowledge(&mut self, trace: &Trace, spot: Option<(Spot, Epoch)>, leader: Option<Member>) {
        if self.outcome != Outcome::Acked {
            (self.outcome, self.settled, self.answer) = (Outcome::Acked, Some(trace.at), Some(trace.origin));
        }
        if let Some((spot, epoch)) = spot {
            let place = self.place(spot);
            place.acked = place.acked.max(Some(epoch));
            place.leader = place.leader.or(leader);
        }
    }

    fn refuse(&mut self, trace: &Trace) {
        if self.outcome != Outcome::Acked {
            (self.settled, self.answer) = (Some(trace.at), Some(trace.origin));
        }
    }

    fn see(&mut self, trace: &Trace, sighting: &Sighting) {
        let once = Seen::once(trace.at, trace.origin, sighting);
        let place = self.place(sighting.spot);
        let seen = if sighting.is_dump { &mut place.dumped } else { &mut place.seen };
        match seen {
            Some(seen) => seen.merge(&once),
            None => *seen = Some(once),
        }
    }

    fn place(&mut self, spot: Spot) -> &mut Place {
        let at = self.places.partition_point(|(other, _)| *other < spot);
        if self.places.get(at).is_none_or(|(other, _)| *other != spot) {
            let Spot { cluster, lineage, offset, .. } = spot;
            let (acked, leader, seen, dumped) = (None, None, None, None);
            self.places.insert(at, (spot, Place { cluster, lineage, offset, acked, leader, seen, dumped }));
        }
        #[expect(clippy::indexing_slicing, reason = "it was there, or was put there just now")]
        &mut self.places[at].1
    }
}

/// Passes the message on to the checks of its vbucket: writes one [`Entry`] to `spools` for each offset recorded for
/// the message.
///
/// A message without a recorded offset gets one entry, in the vbucket of its key_partition.
fn hand_on(message: &Message<'_>, facts: &Facts, spools: &mut Spools) -> Result<(), CheckError> {
    let invocation = message.invoked.map(|(_, _, invocation)| invocation);
    let partition = invocation.map(|invocation| invocation.partition).unwrap_or_default();
    let origin = message.answer.filter(|_| message.outcome == Outcome::Acked);
    let origin = origin.or(message.invoked.map(|(_, origin, _)| origin));
    let sighting = message.sightings().next().map(|(_, origin, _)| origin);
    let mut entry = Entry {
        message: message.id,
        vbucket: facts.vbuckets.vbucket_of(partition.token),
        invoked: message.invoked.map(|(at, _, _)| at),
        settled: message.settled,
        outcome: message.outcome,
        key: invocation.and_then(|invocation| invocation.key),
        partition,
        is_plain: message.is_plain(),
        is_first: true,
        is_present: message.sightings().any(|(_, _, sighting)| !sighting.is_dump),
        is_final: message.sightings().any(|(_, _, sighting)| sighting.is_final),
        place: None,
        origin: origin.or(sighting).unwrap_or(Origin { source: 0, line: 0 }),
    };
    if message.places.is_empty() {
        return spools.push_entry(&entry);
    }
    // A message can have several offsets. Checks that count each message once use only the entry with `is_first`. Sort
    // the acknowledged offset to the front, so that it gets this flag.
    let mut places: Vec<&(Spot, Place)> = message.places.iter().collect();
    places.sort_by_key(|(_, place)| place.acked.is_none());
    for (spot, place) in places {
        (entry.vbucket, entry.place) = (spot.vbucket, Some(*place));
        spools.push_entry(&entry)?;
        entry.is_first = false;
    }
    Ok(())
}

/// Creates a [`Finding`] about a message. As evidence, it cites the history records of the message's push and outcome.
pub(super) fn about(kind: Kind, at: Nanos, what: String, message: &Message<'_>) -> Finding {
    let pushed = message.invoked.map(|(_, origin, _)| origin);
    Finding::new(kind, at, what).maybe_with("pushed", pushed).maybe_with("answered", message.answer)
}
