//! Finds out whether a request has no responder in the whole cluster.
//!
//! Only a request whose reply is late causes this question, so a push costs nothing more. The answer is certain only when all
//! living nodes answer, agree on who lives, and have seen no recent death ([`Calm`](broky_ring::calm::Calm)).

use std::time::{Duration, Instant};

use broky_proto::id::Member;
use futures_util::future::join_all;

use super::{Exchange, Question};
use crate::helpers::task::lock;
use crate::worker::{Sought, ToWorker};

/// Whether no node has had a responder since the request has begun.
pub(super) async fn are_lacking(exchange: &Exchange, sought: Sought, begun: Instant) -> bool {
    let map = exchange.map();
    let living = exchange.note_living(&map);
    for in_records in [false, true] {
        let question = Question::Responders(Sought { in_records, ..sought.clone() }, living.clone());
        let nodes = living.iter().filter_map(|member| map.node(member.node));
        let times = join_all(nodes.map(|node| exchange.ask::<Duration>(node, &question))).await;
        if times.into_iter().min().flatten().is_none_or(|time| time <= begun.elapsed()) {
            return false;
        }
    }
    // A vbucket without a leader may have the records of a group.
    map.vbuckets().all(|(_, vbucket)| vbucket.leader.is_some())
}

/// For how long this node has had no responder. `None` when there may be one at none of the processes `asked`.
pub(super) async fn time_without(exchange: &Exchange, sought: Sought, asked: &[Member]) -> Option<Duration> {
    let times = exchange.workers.ask_all(|answer| ToWorker::Responders(sought.clone(), answer)).await?;
    exchange.note_living(&exchange.map());
    times.into_iter().min().filter(|_| lock(&exchange.calm).covers_all(exchange.now(), asked))
}
