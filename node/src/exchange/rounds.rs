//! Sends the demands of this node's groups to each living node, this one included.
//!
//! Each node has a task of its own, so a silent node delays no other one. A node whose groups keep up, and do not reject,
//! sends one round to each node, to learn its memory. After that it sends nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_group::Sent;
use broky_host::group::holds_copy;
use broky_proto::id::Member;
use tokio::sync::mpsc;

use super::{Exchange, Question};
use crate::helpers::task::{AbortOnDrop, spawn};
use crate::worker::ToWorker;

/// The shortest pause between two rounds to one node, unless it lacks a new gate.
const PAUSE: Duration = Duration::from_millis(8);
/// The pause before the next round while admitted messages are under way.
const DEBT_PAUSE: Duration = Duration::from_millis(50);
/// The longest pause between two rounds while a group has a demand.
const RENEWAL: Duration = Duration::from_secs(2);
/// The longest pause after a round without an answer.
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Keeps one task for each living node, and reports the smallest memory of these nodes. Never returns.
pub(super) async fn keep_exchanging(exchange: &Arc<Exchange>) {
    exchange.allowances.until_first_round().await;
    // Each task passes on the memory in the first answer of its member.
    let (answered, mut answers) = mpsc::unbounded_channel();
    let mut maps = exchange.control.map();
    let mut tasks = BTreeMap::<Member, (AbortOnDrop, Option<usize>)>::new();
    loop {
        let map = maps.borrow_and_update().clone();
        tasks.retain(|member, _| map.is_alive(*member));
        for member in exchange.note_living(&map) {
            let start = || (AbortOnDrop(spawn(send_rounds(exchange.clone(), member, answered.clone()))), None);
            tasks.entry(member).or_insert_with(start);
        }
        let smallest = tasks.values().filter_map(|(_, memory_bytes)| *memory_bytes).min();
        if let Some((bytes, inbox)) = smallest.zip(exchange.workers.inboxes().first()) {
            // The send fails only when the node stops.
            let _ = inbox.send(ToWorker::SmallestMemory(bytes));
        }
        tokio::select! {
            Ok(()) = maps.changed() => {}
            Some((member, memory_bytes)) = answers.recv() => {
                if let Some(task) = tasks.get_mut(&member) {
                    task.1 = Some(memory_bytes);
                }
            }
        }
    }
}

/// Sends rounds to one process.
async fn send_rounds(exchange: Arc<Exchange>, member: Member, answered: mpsc::UnboundedSender<(Member, usize)>) {
    let (mut wanted, mut answered, mut pause) = (exchange.allowances.round_requests(), Some(answered), PAUSE);
    let mut sent = Sent::default();
    loop {
        wanted.mark_unchanged();
        if answered.is_none() && exchange.allowances.demands().is_empty() {
            let _ = wanted.changed().await;
            continue;
        }
        let begun = Instant::now();
        let map = exchange.map();
        let nodes = map.nodes().filter(|(node, _)| map.alive(*node).is_some()).count();
        let (mut round, has_debt) = exchange.allowances.demands().round(exchange.now(), nodes);
        if let Some(me) = exchange.control.me() {
            sent.shorten(me.incarnation, &mut round);
        }
        let Some(node) = map.node(member.node) else { return };
        let number = round.number();
        let Some(answer) = exchange.ask(node, &Question::Round(round)).await else {
            pause = (pause * 2).min(RETRY_MAX);
            tokio::time::sleep(pause).await;
            continue;
        };
        sent.handle_answer(&answer);
        exchange.allowances.demands().note_answered(member, number);
        exchange
            .allowances
            .demands()
            .handle_answer(member.node, &answer, |vbucket, node| holds_copy(&map, vbucket, node));
        if let Some(answered) = answered.take() {
            // The send fails only when the node stops.
            let _ = answered.send((member, answer.room.memory_bytes));
        }
        pause = PAUSE;
        let _ = tokio::time::timeout(PAUSE, await_new_gate(&exchange, member, begun.elapsed())).await;
        let _ = tokio::time::timeout(if has_debt { DEBT_PAUSE } else { RENEWAL }, wanted.changed()).await;
    }
}

/// Waits until a process lacks a gate, but at least as long as the latest round `took`. So rounds leave the thread half of its time.
async fn await_new_gate(exchange: &Exchange, member: Member, took: Duration) {
    tokio::time::sleep(took).await;
    let _ = exchange.allowances.round_requests().wait_for(|_| exchange.allowances.demands().lacks_gate(member)).await;
}
