//! Clients count up one value by compare-and-set, while its leader is killed, paused and cut off. Afterwards the outcomes of
//! their writes are compared with the log. No read may find a lower count than a call that has ended before it.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use broky_client::{Client, Message, PushError, Received, Start, SubscribeError, SubscribeOptions};

use tokio::task::JoinSet;

use crate::chaos::members::RECORDS;
use crate::chaos::{Arena, Scenario, Violations};
use crate::error::HarnessError;
use crate::secure::connect;

const CLIENTS: usize = 16;
/// The other subscribers of the run do not get this key. It has the key_partition of the group's records, because only
/// there the history may lack offsets.
const KEY: &str = "!system/counter";

pub(super) const SCENARIO: Scenario = Scenario {
    name: "counter",
    about: "16 clients count up one value by compare-and-set while its leader fails; no update is lost or applied twice, and no read is old",
    setup: |setup| {
        setup.cluster.nodes = 5;
        setup.group.members = 2;
        setup.load.rate_per_second = 500;
        setup.warm = Duration::from_secs(1);
        setup.plan(&["kill"]);
        setup.expect.leader_change = true;
    },
    run: |arena| Box::pin(run(arena)),
};

/// A payload, and whether its outcome was a commit. The payload has the count, the client and its attempt.
type Write = (String, bool);

/// The rule that reads are linearizable.
#[derive(Default)]
struct Reads {
    /// The highest count that a finished read or write has shown.
    floor: AtomicU64,
    old: Mutex<Violations>,
}

impl Reads {
    /// Checks the count that a read has found. `floor` is from before the read.
    fn check(&self, floor: u64, count: u64) {
        self.floor.fetch_max(count, SeqCst);
        if count < floor {
            let mut old = self.old.lock().unwrap_or_else(PoisonError::into_inner);
            old.add(|| format!("a read finds the count {count} after {floor}"));
        }
    }
}

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let is_over = Arc::new(AtomicBool::new(false));
    let reads = Arc::new(Reads::default());
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        clients.spawn(count(connect(arena.cluster.addresses()).await?, number, is_over.clone(), reads.clone()));
    }
    let mut turn = 0;
    while arena.goes_on()? {
        arena.pass_some(Duration::from_millis(500), Duration::from_millis(1_500)).await;
        let leader = arena.coordinator().await?;
        match turn % 3 {
            0 => arena.kill(leader)?,
            1 => arena.pause(leader)?,
            _ => arena.isolate(leader)?,
        }
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(4)).await;
        arena.mend_everything()?;
        arena.until_full(Duration::from_secs(60)).await?;
        turn += 1;
    }
    is_over.store(true, Relaxed);
    let writes = clients.join_all().await.concat();
    let log = read_log(connect(arena.cluster.addresses()).await?)
        .await
        .map_err(|error| HarnessError::answer("read the counter", error))?;
    let stored = writes.iter().filter(|(_, is_stored)| *is_stored).count();
    arena.verdict.rule(
        "the clients competed",
        format!("{stored} of {} writes won", writes.len()),
        (20..writes.len()).contains(&stored),
    );
    arena.verdict.never("lost or double update", &check(&log, &writes));
    arena.verdict.never("old read", &reads.old.lock().unwrap_or_else(PoisonError::into_inner));
    Ok(())
}

/// Returns the writes with a known outcome.
async fn count(client: Client, number: usize, is_over: Arc<AtomicBool>, reads: Arc<Reads>) -> Vec<Write> {
    let mut writes = Vec::new();
    for attempt in (0_u64..).take_while(|_| !is_over.load(Relaxed)) {
        tokio::time::sleep(Duration::from_millis(10)).await;
        let floor = reads.floor.load(SeqCst);
        let found = if number.is_multiple_of(4) {
            value_by_pattern(&client).await
        } else {
            client.value_in(KEY, RECORDS).await.ok()
        };
        let Some(old) = found else { continue };
        let count = old.as_ref().map_or(0, |it| count_of(&String::from_utf8_lossy(it.payload())));
        reads.check(floor, count);
        let payload = format!("{} {number} {attempt}", count + 1);
        let message = Message::new(KEY, payload.clone()).key_partition(RECORDS);
        match client
            .set_value(match old {
                Some(old) => message.if_offset(old.offset()),
                None => message.if_absent(),
            })
            .await
        {
            Err(PushError::Unknown { .. }) => {}
            Err(_) => writes.push((payload, false)),
            Ok(_) => {
                reads.floor.fetch_max(count + 1, SeqCst);
                writes.push((payload, true));
            }
        }
    }
    writes
}

/// Reads the counter as a program reads several values. `None` when the read fails.
async fn value_by_pattern(client: &Client) -> Option<Option<Received>> {
    let mut values =
        client.subscription(SubscribeOptions::new([KEY]).key_partitions([RECORDS])).all_values().await.ok()?;
    loop {
        let batch = tokio::time::timeout(Duration::from_secs(5), values.next_batch()).await.ok()??.ok()?;
        let value = batch.messages().rposition(|it| it.is_retained()).and_then(|at| batch.received(at));
        if value.is_some() || batch.has_latest() {
            return Some(value);
        }
    }
}

async fn read_log(client: Client) -> Result<Vec<String>, SubscribeError> {
    // A follower may not know of the last commit yet, so a last message marks the end.
    let end = client.set_value(Message::new(KEY, "").key_partition(RECORDS)).await.ok();
    let mut subscription = client.subscribe(SubscribeOptions::new([KEY]).start(Start::Earliest)).await?;
    let mut log = Vec::new();
    while let Ok(Some(batch)) = tokio::time::timeout(Duration::from_secs(30), subscription.next_batch()).await {
        for message in batch?.messages() {
            if Some(message.offset()) == end {
                return Ok(log);
            }
            log.push(String::from_utf8_lossy(message.payload()).into_owned());
        }
    }
    Ok(log)
}

fn check(log: &[String], writes: &[Write]) -> Violations {
    let mut violations = Violations::default();
    for (place, payload) in (1..).zip(log).filter(|(place, payload)| count_of(payload) != *place) {
        violations.add(|| format!("update {place} is {payload:?}"));
    }
    let log: HashSet<_> = log.iter().collect();
    for (payload, is_stored) in writes.iter().filter(|(payload, is_stored)| log.contains(payload) != *is_stored) {
        violations.add(|| {
            format!("{payload:?} was {}", if *is_stored { "confirmed, and is lost" } else { "rejected, and is stored" })
        });
    }
    violations
}

fn count_of(payload: &str) -> u64 {
    payload.split(' ').next().and_then(|count| count.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_below_an_earlier_count_is_old() {
        let reads = Reads::default();
        [1, 3, 3, 2].into_iter().for_each(|count| reads.check(reads.floor.load(SeqCst), count));
        assert_eq!(reads.old.lock().unwrap().count, 1);
    }

    #[test]
    fn check_finds_lost_overwritten_repeated_and_rejected_updates() {
        let writes = [("1 a".to_owned(), true), ("2 b".to_owned(), false)];
        let found = |log: &str| check(&log.split(',').map(str::to_owned).collect::<Vec<_>>(), &writes).count;
        assert_eq!(["1 a,2 c", "1 c", "1 a,1 c", "1 a,1 a", "1 a,2 b"].map(found), [0, 1, 1, 1, 1]);
    }
}
