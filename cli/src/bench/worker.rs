//! A worker thread of the benchmark: a single-threaded runtime with a share of the publishers and subscribers.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use anyhow::{Context as _, Result};
use hdrhistogram::Histogram;
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::spawn_local;

use super::args::Mode;
use super::check::Numbering;
use super::limit::thread_cpu;
use super::pace::Pace;
use super::plan::Plan;
use super::run::{Latencies, Outgoing, Phase, Shared, Sink, new_latencies};
use super::target::{Publish, Receive, Target};
use super::units::nanos;

/// Messages from the worker threads to the main thread.
pub(crate) enum Report {
    /// The broker has confirmed all subscribers of one worker, and the worker's publishers are connected. Only the
    /// first worker sends a description of the broker.
    Ready { description: Option<String> },
    /// The run cannot continue.
    Failed(anyhow::Error),
}

/// The publishers and subscribers of one worker thread.
struct Share {
    publishers: Vec<u16>,
    /// Number of subscribers on each connection.
    connections: Vec<usize>,
}

impl Share {
    /// Chooses the publishers and connections of one worker thread. Publishers are assigned from the first thread
    /// upward, and subscribers from the last thread downward. So a single publisher and a single subscriber get
    /// separate threads, if there are two.
    fn of(worker: usize, plan: &Plan) -> Self {
        let per_connection = plan.subscribers_per_connection;
        let publishers = (0..plan.publishers).filter(|index| index % plan.threads == worker);
        let connections = (0..plan.subscribers.div_ceil(per_connection))
            .filter(|index| plan.threads - 1 - index % plan.threads == worker)
            .map(|index| per_connection.min(plan.subscribers - index * per_connection));
        Self {
            publishers: publishers.filter_map(|index| u16::try_from(index).ok()).collect(),
            connections: connections.collect(),
        }
    }
}

/// Runs a worker thread. Returns the recorded latencies when the run has finished.
///
/// # Errors
/// When the runtime cannot be built. Errors of connections go to `reports`.
pub(crate) fn work<T: Target>(worker: usize, shared: Arc<Shared>, reports: Sender<Report>) -> Result<Histogram<u64>> {
    // With a `LocalSet`, each wake-up by a task of a client library would cost one more poll of the sockets.
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
    let runtime = runtime.context("starting a runtime")?;
    let latencies: Latencies = Rc::new(RefCell::new(new_latencies()?));
    let crew = Crew { worker, target: T::new(shared.plan.clone()), shared, latencies: latencies.clone(), reports };
    runtime.block_on(crew.serve());
    drop(runtime);
    Ok(latencies.replace(new_latencies()?))
}

struct Crew<T> {
    worker: usize,
    shared: Arc<Shared>,
    latencies: Latencies,
    target: T,
    reports: Sender<Report>,
}

impl<T: Target> Crew<T> {
    async fn serve(self) {
        let mut phase = self.shared.phase.subscribe();
        // `wait_for` cannot fail, because `shared` keeps the sender of `phase` alive.
        let mut reach = async |wanted| phase.wait_for(|phase| *phase >= wanted).await.is_ok();
        let finished = async {
            reach(Phase::Measuring).await;
            let before = thread_cpu();
            reach(Phase::Draining).await;
            self.shared.busiest_ns.fetch_max(nanos(thread_cpu().saturating_sub(before)), Ordering::Relaxed);
            reach(Phase::Finished).await
        };
        let crew = async {
            if let Err(error) = self.start().await {
                let _ = self.reports.send(Report::Failed(error));
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            _ = finished => {}
            () = crew => {}
        }
        self.target.clean_up().await;
    }

    /// Connects the publishers and subscribers of this thread, and spawns a task for each.
    async fn start(&self) -> Result<()> {
        let share = Share::of(self.worker, &self.shared.plan);
        let replies = (self.shared.plan.mode == Mode::Request).then(|| Rc::new(RefCell::new(self.sink(1))));
        for count in share.connections {
            if replies.is_some() {
                self.spawn_subscriber(self.target.responder().await.context("connecting the responder")?);
                continue;
            }
            if let Some(group) = self.shared.plan.group {
                self.spawn_subscriber(self.target.members(group).await.context("connecting the members")?);
                continue;
            }
            for subscriber in self.target.subscribers(count).await.context("connecting a subscriber")? {
                self.spawn_subscriber(subscriber);
            }
        }
        for id in share.publishers {
            if let Some(replies) = &replies {
                let requester = self.target.requester(replies.clone()).await.context("connecting a requester")?;
                self.spawn_publisher(id, requester);
                continue;
            }
            let publisher = self.target.publisher().await.context("connecting a publisher")?;
            self.spawn_publisher(id, publisher);
        }
        let description = if self.worker == 0 { Some(self.target.describe().await?) } else { None };
        let _ = self.reports.send(Report::Ready { description });
        Ok(())
    }

    fn sink(&self, subscribers: usize) -> Sink {
        Sink::new(self.shared.clone(), self.worker, self.latencies.clone(), subscribers)
    }

    fn spawn_subscriber(&self, mut subscriber: impl Receive + 'static) {
        let mut sink = self.sink(subscriber.subscribers());
        let reports = self.reports.clone();
        spawn_local(async move {
            loop {
                let received = subscriber.receive(&mut sink).await;
                sink.settle();
                if let Err(error) = received {
                    let _ = reports.send(Report::Failed(error.context("a subscriber")));
                    return;
                }
            }
        });
    }

    fn spawn_publisher(&self, id: u16, mut publisher: impl Publish + 'static) {
        let (shared, worker, reports) = (self.shared.clone(), self.worker, self.reports.clone());
        spawn_local(async move {
            let published = publish(&shared, worker, id, &mut publisher).await;
            if let Err(error) = published {
                let _ = reports.send(Report::Failed(error.context("a publisher")));
            }
            shared.publishing.fetch_sub(1, Ordering::AcqRel);
            // Keep the publisher's connection open until the run has finished.
            let _ = shared.phase.subscribe().wait_for(|phase| *phase == Phase::Finished).await;
        });
    }
}

/// Runs one publisher until the end of the run. Each round sends the messages that are due, as far as its window
/// allows.
async fn publish<P: Publish>(shared: &Shared, worker: usize, id: u16, publisher: &mut P) -> Result<()> {
    let _ = shared.phase.subscribe().wait_for(|phase| *phase >= Phase::WarmingUp).await;
    let mut numbering = Numbering::new(id, shared.plan.keys, shared.plan.has_key_per_publisher);
    let mut pace = Pace::new(&shared.plan, id, shared.now_ns()).context("creating a timer")?;
    loop {
        let due = pace.due(shared).await.context("waiting for a timer")?;
        let granted = shared.window_of(id).reserve(due).await;
        if granted == 0 {
            return publisher.finish().await;
        }
        let times = pace.times(shared);
        publisher.publish(&mut Outgoing { numbering: &mut numbering, times, remaining: granted }).await?;
        shared.count_published(worker, granted);
    }
}

#[cfg(test)]
mod tests {
    use crate::bench::args::BenchArgs;
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    fn plan(flags: &str) -> Plan {
        let command = BenchArgs::augment_args(clap::Command::new("bench"));
        let matches = command.get_matches_from(std::iter::once("bench").chain(flags.split_whitespace()));
        Plan::new(&BenchArgs::from_arg_matches(&matches).unwrap()).unwrap()
    }

    #[test]
    fn one_publisher_and_one_subscriber_do_not_share_a_thread() {
        let plan = plan("--threads 2");
        assert_eq!((Share::of(0, &plan).publishers, Share::of(0, &plan).connections), (vec![0], vec![]));
        assert_eq!((Share::of(1, &plan).publishers, Share::of(1, &plan).connections), (vec![], vec![1]));
    }

    #[test]
    fn every_subscriber_is_dealt_once() {
        let plan = plan("--threads 3 --subscribers 1001 --subscribers-per-connection 10 --publishers 7");
        let shares: Vec<_> = (0..3).map(|worker| Share::of(worker, &plan)).collect();
        assert_eq!(shares.iter().flat_map(|share| &share.connections).sum::<usize>(), 1001);
        let mut publishers: Vec<_> = shares.iter().flat_map(|share| share.publishers.clone()).collect();
        publishers.sort_unstable();
        assert_eq!(publishers, (0..7).collect::<Vec<_>>());
    }
}
