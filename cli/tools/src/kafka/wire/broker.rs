//! The task that asks one broker, for all partitions that it leads.
//!
//! Each partition has at most one open question. The task combines the questions of one kind into one request. After a
//! failure of the connection, the task reports it and retries, and the partitions wait.
//!
//! A broker holds a fetch until one of its partitions has records, and reads no other request meanwhile. A partition
//! that is still pushing its previous records is missing from that fetch. So the fetch is short while a partition is
//! expected back. Otherwise the idle partitions would slow down the busy ones.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_shell::say;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::LeaderEpoch;
use super::connection::{Connection, Link};
use super::error::{Failure, KafkaError};
use super::requests::{Answers, Data, End, Mark, Part, Subject, ends, epoch_ends, fetch};
use super::routes::Doubt;
use crate::kafka::attempts::Attempts;
use crate::kafka::records::first_batch_len;

/// How long a broker may be silent. Before Kafka 2.0, a quota delays the answer itself by up to 11 s.
pub(super) const PATIENCE: Duration = Duration::from_secs(15);
/// How long a broker waits for new records.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The shortest such wait, and how long the task waits for the next questions of the partitions that it has answered.
const WAIT_MIN: Duration = Duration::from_millis(2);
/// The pause between empty fetches, if a broker answers them without waiting.
const PAUSE: Duration = Duration::from_millis(20);

/// An open question of a partition.
pub(super) enum Question {
    End(Asked<End, u64>),
    EpochEnd(Asked<LeaderEpoch, Option<Mark>>),
    Fetch(Asked<u64, Data>),
}

/// A question, and the way back to its partition. The partition withdraws the question by dropping the receiver.
pub(super) struct Asked<Q, A> {
    pub(super) part: Part<Q>,
    pub(super) reply: oneshot::Sender<Result<A, KafkaError>>,
    pub(super) since: Instant,
}

/// The open questions for one broker.
#[derive(Default)]
struct Questions {
    ends: Vec<Asked<End, u64>>,
    epoch_ends: Vec<Asked<LeaderEpoch, Option<Mark>>>,
    fetches: Vec<Asked<u64, Data>>,
    /// The partitions that got an answer and have not asked again, with the time of the answer.
    expected: BTreeMap<i32, Instant>,
    /// When each partition last got records.
    served: BTreeMap<i32, Instant>,
}

/// Answers questions until all their senders are dropped.
pub(super) async fn serve(
    mut link: Link,
    topic: Subject,
    mut inbox: mpsc::UnboundedReceiver<Question>,
    doubts: mpsc::Sender<Doubt>,
) {
    let mut attempts = Attempts::new(topic.name.clone());
    let (mut questions, mut was_throttled) = (Questions::default(), false);
    loop {
        questions.gather(&mut inbox).await;
        if questions.is_empty() {
            // After a failure, this means that the partitions have other leaders now.
            attempts.handle_success();
            let Some(question) = inbox.recv().await else { return };
            questions.add(question);
            continue;
        }
        let outcome = async {
            let mut connection = link.take().await?;
            let outcome = questions.ask(&mut connection, &topic).await;
            link.finish(connection, outcome)
        };
        match outcome.await {
            Ok(()) => attempts.handle_success(),
            Err(error) => {
                // A full queue already causes a look at the metadata.
                let _ = doubts.try_send(Doubt::Failed);
                attempts.handle_failure(&format!("Kafka: {error}")).await;
            }
        }
        if link.is_throttled() && !std::mem::replace(&mut was_throttled, true) {
            say!("kafka: {}: a quota of the broker at {} slows the copy", topic.name, link.address);
        }
    }
}

impl Questions {
    fn is_empty(&self) -> bool {
        self.ends.is_empty() && self.epoch_ends.is_empty() && self.fetches.is_empty()
    }

    fn add(&mut self, question: Question) {
        let partition = match question {
            Question::End(asked) => asked.join(&mut self.ends),
            Question::EpochEnd(asked) => asked.join(&mut self.epoch_ends),
            Question::Fetch(asked) => asked.join(&mut self.fetches),
        };
        self.expected.remove(&partition);
    }

    /// Takes the new questions, and forgets the withdrawn ones. Gives the expected partitions a moment to ask again.
    async fn gather(&mut self, inbox: &mut mpsc::UnboundedReceiver<Question>) {
        if let Some(latest) = self.expected.values().max().copied().filter(|time| time.elapsed() < WAIT_MIN) {
            self.expected.retain(|_, time| time.elapsed() < WAIT_MAX);
            while !self.expected.is_empty()
                && let Ok(Some(question)) = tokio::time::timeout_at(latest + WAIT_MIN, inbox.recv()).await
            {
                self.add(question);
            }
        }
        while let Ok(question) = inbox.try_recv() {
            self.add(question);
        }
        self.ends.retain(Asked::is_open);
        self.epoch_ends.retain(Asked::is_open);
        self.fetches.retain(Asked::is_open);
    }

    async fn ask(&mut self, connection: &mut Connection, topic: &Subject) -> Result<(), Failure> {
        if !self.ends.is_empty() {
            let answers = ends(connection, topic, &parts(&self.ends)).await?;
            reply_to_all(&mut self.ends, answers, &mut self.expected);
        }
        if !self.epoch_ends.is_empty() {
            let answers = epoch_ends(connection, topic, &parts(&self.epoch_ends)).await?;
            reply_to_all(&mut self.epoch_ends, answers, &mut self.expected);
        }
        if self.fetches.is_empty() { Ok(()) } else { self.fetch(connection, topic).await }
    }

    async fn fetch(&mut self, connection: &mut Connection, topic: &Subject) -> Result<(), Failure> {
        // The broker fills its answer in the order of the request. Only the first partition can get an oversized batch.
        self.fetches.sort_by_key(|asked| self.served.get(&asked.part.partition).copied());
        let wait = self.expected.values().max().map_or(WAIT_MAX, |time| time.elapsed().clamp(WAIT_MIN, WAIT_MAX));
        let begun = Instant::now();
        let mut answers = fetch(connection, topic, &parts(&self.fetches), wait).await?;
        let mut is_empty = true;
        for asked in std::mem::take(&mut self.fetches) {
            let partition = asked.part.partition;
            let answer = answers.remove(&partition).unwrap_or_else(|| Ok(Data::default()));
            match &answer {
                Ok(data) if first_batch_len(&data.batches).is_some() => {
                    is_empty = false;
                    self.served.insert(partition, Instant::now());
                }
                // An idle partition needs an answer only now and then, to save its position.
                Ok(_) if asked.since.elapsed() < WAIT_MAX => {
                    self.fetches.push(asked);
                    continue;
                }
                Ok(_) | Err(_) => {}
            }
            asked.answer(answer, &mut self.expected);
        }
        if is_empty {
            tokio::time::sleep_until(begun + wait.min(PAUSE)).await;
        }
        Ok(())
    }
}

impl<Q, A> Asked<Q, A> {
    fn is_open(&self) -> bool {
        !self.reply.is_closed()
    }

    /// Adds the question to a list, and returns its partition.
    fn join(self, list: &mut Vec<Self>) -> i32 {
        let partition = self.part.partition;
        list.push(self);
        partition
    }

    fn answer(self, answer: Result<A, KafkaError>, expected: &mut BTreeMap<i32, Instant>) {
        let is_ok = answer.is_ok();
        if self.reply.send(answer).is_ok() && is_ok {
            expected.insert(self.part.partition, Instant::now());
        }
    }
}

fn parts<Q: Copy, A>(list: &[Asked<Q, A>]) -> Vec<Part<Q>> {
    list.iter().map(|asked| asked.part).collect()
}

fn reply_to_all<Q, A>(list: &mut Vec<Asked<Q, A>>, mut answers: Answers<A>, expected: &mut BTreeMap<i32, Instant>) {
    for asked in list.drain(..) {
        let answer = answers.remove(&asked.part.partition).unwrap_or(Err(KafkaError::Incomplete));
        asked.answer(answer, expected);
    }
}
