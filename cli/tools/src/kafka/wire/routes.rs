//! Sends the questions of each partition to its leader.
//!
//! A partition's leader epoch never falls. So metadata with a lower epoch are stale, and change no route. Each request
//! carries the epoch of its route, and a broker with another epoch rejects it.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::access::Access;
use super::broker::{self, Asked, Question};
use super::connection::Link;
use super::directory::{Layout, Leader, Votes};
use super::error::KafkaError;
use super::requests::{Data, End, Mark, Part, Subject};
use super::{LeaderEpoch, TopicId};

/// A reason to look at the metadata now.
pub(crate) enum Doubt {
    /// A call failed, so a leader may have changed.
    Failed,
    /// A partition needs to know whether most brokers name this leader. [`Routes::settle`] replies.
    Leader(i32, Leader, oneshot::Sender<bool>),
}

/// The way to a partition's leader.
#[derive(Clone)]
pub(crate) struct Route {
    leader: Leader,
    /// The queue of the broker's task. It has at most one open question for each partition.
    broker: mpsc::UnboundedSender<Question>,
}

/// The leaders of the partitions of one topic, and a task for each of these brokers. Dropping it ends the tasks.
pub(crate) struct Routes {
    topic: Subject,
    access: Arc<Access>,
    partitions: BTreeMap<i32, Known>,
    brokers: BTreeMap<String, mpsc::UnboundedSender<Question>>,
    tasks: JoinSet<()>,
    doubts: mpsc::Sender<Doubt>,
}

struct Known {
    /// The highest epoch that the partition has had.
    epoch: Option<LeaderEpoch>,
    route: watch::Sender<Option<Route>>,
}

/// Reads one partition.
pub(crate) struct Reader {
    partition: i32,
    route: watch::Receiver<Option<Route>>,
    doubts: mpsc::Sender<Doubt>,
}

impl Route {
    pub(crate) fn epoch(&self) -> Option<LeaderEpoch> {
        self.leader.epoch
    }
}

impl Routes {
    pub(crate) fn new(name: String, id: Option<TopicId>, access: Arc<Access>, doubts: mpsc::Sender<Doubt>) -> Self {
        let (partitions, brokers) = (BTreeMap::new(), BTreeMap::new());
        Self { topic: Subject { name, id }, access, partitions, brokers, tasks: JoinSet::new(), doubts }
    }

    pub(crate) fn id(&self) -> Option<TopicId> {
        self.topic.id
    }

    /// Each partition that has a reader, with the highest epoch that it has had.
    pub(crate) fn epochs(&self) -> impl ExactSizeIterator<Item = (i32, Option<LeaderEpoch>)> {
        self.partitions.iter().map(|(partition, known)| (*partition, known.epoch))
    }

    /// A partition that has no usable leader.
    pub(crate) fn without_leader(&self) -> Option<i32> {
        self.partitions.iter().find(|(_, known)| known.route.borrow().is_none()).map(|(partition, _)| *partition)
    }

    /// Adds a partition whose leader has at least this epoch. `None` when the partition has a reader already.
    pub(crate) fn add(&mut self, partition: i32, epoch: Option<LeaderEpoch>) -> Option<Reader> {
        if self.partitions.contains_key(&partition) {
            return None;
        }
        let (sender, route) = watch::channel(None);
        self.partitions.insert(partition, Known { epoch, route: sender });
        Some(Reader { partition, route, doubts: self.doubts.clone() })
    }

    /// Lets all readers wait until the next [`Routes::update`].
    pub(crate) fn suspend(&mut self) {
        for known in self.partitions.values() {
            known.route.send_if_modified(|route| route.take().is_some());
        }
    }

    /// Takes the leaders from a broker's answer, except those that are stale.
    pub(crate) fn update(&mut self, layout: &Layout) {
        if !self.is_about_topic(layout) {
            return;
        }
        for (partition, leader) in &layout.leaders {
            let Some(known) = self.partitions.get_mut(partition) else { continue };
            if leader.epoch.is_some() && leader.epoch < known.epoch {
                continue;
            }
            known.epoch = known.epoch.max(leader.epoch);
            let route = leader.address.as_ref().map(|address| {
                let broker = self.brokers.entry(address.clone()).or_insert_with(|| {
                    let (sender, inbox) = mpsc::unbounded_channel();
                    let link = Link::new(address.clone(), Arc::clone(&self.access), broker::PATIENCE);
                    self.tasks.spawn(broker::serve(link, self.topic.clone(), inbox, self.doubts.clone()));
                    sender
                });
                Route { leader: leader.clone(), broker: broker.clone() }
            });
            known.route.send_if_modified(|old| {
                let is_new = old.as_ref().map(|it| &it.leader) != route.as_ref().map(|it| &it.leader);
                *old = route;
                is_new
            });
        }
        // The task of a broker that leads no partition ends when its last sender is dropped.
        self.brokers.retain(|_, sender| sender.strong_count() > 1);
        while self.tasks.try_join_next().is_some() {}
    }

    /// Answers a doubt, after the votes have updated the routes.
    pub(crate) fn settle(&self, doubt: Doubt, votes: &Votes) {
        let Doubt::Leader(partition, leader, reply) = doubt else { return };
        let is_newest =
            self.partitions.get(&partition).is_some_and(|it| leader.epoch.is_none() || it.epoch == leader.epoch);
        let names_leader = |it: &Layout| self.is_about_topic(it) && it.leaders.get(&partition) == Some(&leader);
        // An error means that the reader has ended.
        let _ = reply.send(is_newest && votes.is_majority(names_leader));
    }

    fn is_about_topic(&self, layout: &Layout) -> bool {
        layout.id.is_none() || layout.id == self.topic.id
    }
}

impl Reader {
    /// Waits until the partition has a leader. The route is valid until a call returns [`KafkaError::Moved`].
    pub(crate) async fn route(&mut self) -> Route {
        let route = self.route.wait_for(Option::is_some).await.ok().and_then(|route| route.clone());
        match route {
            Some(route) => route,
            // The routes were dropped, so the caller's task is about to end.
            None => std::future::pending().await,
        }
    }

    /// The offset at one end of the partition.
    pub(crate) async fn end(&mut self, route: &Route, end: End) -> Result<u64, KafkaError> {
        self.ask(route, end, Question::End).await
    }

    /// Where this epoch ends in the leader's log; see [`super::requests::epoch_ends`].
    pub(crate) async fn epoch_end(&mut self, route: &Route, epoch: LeaderEpoch) -> Result<Option<Mark>, KafkaError> {
        self.ask(route, epoch, Question::EpochEnd).await
    }

    /// Fetches records from this offset on. If none arrive within about a second, the data are empty.
    pub(crate) async fn fetch(&mut self, route: &Route, next: u64) -> Result<Data, KafkaError> {
        self.ask(route, next, Question::Fetch).await
    }

    /// Whether most brokers name the route's broker as the leader, and none knows a newer one.
    pub(crate) async fn is_leader(&self, route: &Route) -> bool {
        let (reply, verdict) = oneshot::channel();
        let sent = self.doubts.send(Doubt::Leader(self.partition, route.leader.clone(), reply)).await;
        sent.is_ok() && verdict.await == Ok(true)
    }

    async fn ask<Q, A>(
        &mut self,
        route: &Route,
        question: Q,
        kind: fn(Asked<Q, A>) -> Question,
    ) -> Result<A, KafkaError> {
        let (reply, answer) = oneshot::channel();
        let part = Part { partition: self.partition, epoch: route.epoch(), question };
        // After an error, the dropped `reply` ends the wait below.
        let _ = route.broker.send(kind(Asked { part, reply, since: Instant::now() }));
        let answer = tokio::select! {
            biased;
            _ = self.route.changed() => return Err(KafkaError::Moved),
            answer = answer => answer.unwrap_or(Err(KafkaError::Incomplete)),
        };
        if answer.is_err() {
            // A full queue already causes a look at the metadata.
            let _ = self.doubts.try_send(Doubt::Failed);
        }
        answer
    }
}
