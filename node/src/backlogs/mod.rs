//! The part of consumer groups that concerns the whole node, or other nodes. It runs on the control thread.
//!
//! A group's coordinator is a worker, and owns the backlog. But two things are beyond a worker:
//!
//! - Each leader must reject pushes for a full group, and each replica must have room for the group's records. [`rounds`]
//!   carries the groups' [`Demands`] to the other nodes, which keep [`gates`]. Those pin the group's messages up to its [`floors`].
//! - The [`definitions`] of groups survive in the data directory.
//!
//! Workers and the control thread share the [`Hub`]. No message of a client passes through it.

mod definitions;
mod floors;
mod gates;
mod rounds;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broky_group::{Demands, Leases, Starts};
use broky_host::group::SharedGate;
use broky_proto::id::{Member, NodeId};
use broky_proto::time::Timestamp;
use broky_ring::calm::Calm;
use broky_ring::lineage::first_lineage;
use broky_ring::map::ClusterMap;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

pub(crate) use self::definitions::Definitions;
use crate::admin::Admin;
use crate::facts::losses::SeenLosses;
use crate::facts::shortages::Shortages;
use crate::facts::zones::NodeZones;
use crate::helpers::task::spawn;
use crate::worker::{Sought, StreamProgress};

/// A node asks the others for responders this many times at once, and then pauses. So its clients cannot keep the control
/// threads from their heartbeats.
const SEARCHES_MAX: usize = 4;
const SEARCH_PAUSE: Duration = Duration::from_millis(4);
/// The same bounds for the progress of streams at other nodes: at most 1,000 requests a second.
const FORWARDS_MAX: usize = 32;
const FORWARD_PAUSE: Duration = Duration::from_millis(32);

/// The state that the coordinators of a node share with its control thread.
pub(crate) struct Hub {
    /// Changes whenever a round is due. False until the workers start.
    is_wanted: watch::Sender<bool>,
    demands: Mutex<Demands>,
    leases: Mutex<Leases<SharedGate>>,
    /// Ends the pause before the next question for floors.
    pub(crate) wants_floors: Notify,
    started: Instant,
    calm: Mutex<Calm>,
    searches: Arc<Semaphore>,
    forwards: Arc<Semaphore>,
    pub(crate) definitions: Definitions,
    pub(crate) losses: SeenLosses,
    pub(crate) shortages: Shortages,
    pub(crate) zones: Arc<NodeZones>,
    errands: mpsc::UnboundedSender<Errand>,
}

/// A request of a coordinator to the control thread. A coordinator has at most one open for each call of a client.
pub(crate) enum Errand {
    /// Ask the nodes where their logs start. The answer is `None` when a leader is silent.
    Starts(oneshot::Sender<Option<Starts>>),
    /// Ask the nodes whether a request that has begun at this time has no responder.
    Responders(Sought, Instant, OwnedSemaphorePermit, oneshot::Sender<bool>),
    /// Pass the progress of streams to their nodes. The answer says whether all living ones have taken it.
    Progress(BTreeMap<NodeId, Vec<StreamProgress>>, OwnedSemaphorePermit, oneshot::Sender<bool>),
}

impl Hub {
    /// Creates the hub, and the queue for [`serve`].
    pub(crate) fn new(definitions: Definitions) -> (Arc<Self>, mpsc::UnboundedReceiver<Errand>) {
        let (errands, queue) = mpsc::unbounded_channel();
        let hub = Self {
            is_wanted: watch::Sender::new(false),
            demands: Mutex::default(),
            leases: Mutex::default(),
            wants_floors: Notify::new(),
            started: Instant::now(),
            calm: Mutex::default(),
            searches: Arc::new(Semaphore::new(SEARCHES_MAX)),
            forwards: Arc::new(Semaphore::new(FORWARDS_MAX)),
            definitions,
            losses: SeenLosses::default(),
            shortages: Shortages::default(),
            zones: Arc::new(NodeZones::from_env()),
            errands,
        };
        (Arc::new(hub), queue)
    }

    /// Call this before the workers start.
    pub(crate) fn note_start(&self, map: &ClusterMap, has_saved: bool) {
        self.demands().set_living(&map.nodes().filter_map(|(node, _)| map.alive(node)).collect::<Vec<_>>());
        // After a restart of all nodes, none has seen the death of another one.
        if has_saved || map.vbuckets().any(|(_, vbucket)| vbucket.lineage > first_lineage(map.cluster())) {
            lock(&self.calm).disturb(self.now());
        }
    }

    /// Whether no node has had a responder since a request has begun.
    pub(crate) async fn lacks_responders(&self, sought: Sought, begun: Instant) -> bool {
        let Ok(permit) = self.searches.clone().acquire_owned().await else { unreachable!("the semaphore stays open") };
        let (answer, answered) = oneshot::channel();
        self.send(Errand::Responders(sought, begun, permit, answer));
        answered.await.unwrap_or(false)
    }

    /// See [`Errand::Progress`].
    pub(crate) async fn forward_progress(&self, reports: BTreeMap<NodeId, Vec<StreamProgress>>) -> bool {
        let Ok(permit) = self.forwards.clone().acquire_owned().await else { unreachable!("the semaphore stays open") };
        let (answer, answered) = oneshot::channel();
        self.send(Errand::Progress(reports, permit, answer));
        answered.await.unwrap_or(false)
    }

    /// Returns the living processes of the newest map, and notes the deaths since the previous one.
    pub(crate) fn note_living(&self, map: &ClusterMap) -> Vec<Member> {
        let living: Vec<_> = map.nodes().filter_map(|(node, _)| map.alive(node)).collect();
        lock(&self.calm).handle_living(self.now(), living.clone());
        self.demands().set_living(&living);
        living
    }

    /// See [`Calm::covers_all`].
    pub(crate) fn covers_all(&self, asked: &[Member]) -> bool {
        lock(&self.calm).covers_all(self.now(), asked)
    }

    pub(crate) fn demands(&self) -> MutexGuard<'_, Demands> {
        lock(&self.demands)
    }

    /// Passes an errand to the control thread. It is dropped when the node stops.
    pub(crate) fn send(&self, errand: Errand) {
        let _ = self.errands.send(errand);
    }

    pub(crate) fn request_round(&self) {
        self.is_wanted.send_replace(true);
    }

    /// The time since the node began to start.
    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    fn now(&self) -> Timestamp {
        Timestamp::default().plus(self.uptime())
    }
}

/// Does the control thread's work for groups. Never returns.
pub(crate) async fn serve(admin: Arc<Admin>, mut errands: mpsc::UnboundedReceiver<Errand>) {
    let running_errands = async {
        while let Some(errand) = errands.recv().await {
            match errand {
                Errand::Responders(sought, begun, permit, answer) => {
                    let admin = admin.clone();
                    spawn(async move {
                        let _ = answer.send(admin.lacks_responders(sought, begun).await);
                        tokio::time::sleep(SEARCH_PAUSE).await;
                        drop(permit);
                    });
                }
                Errand::Progress(reports, permit, answer) => {
                    let admin = admin.clone();
                    spawn(async move {
                        let _ = answer.send(admin.forward_progress(reports).await);
                        tokio::time::sleep(FORWARD_PAUSE).await;
                        drop(permit);
                    });
                }
                Errand::Starts(answer) => drop(answer.send(admin.all_starts().await)),
            }
        }
    };
    tokio::join!(
        running_errands,
        admin.hub.zones.keep_reloading(),
        rounds::keep_exchanging(&admin),
        gates::ask_for_stored(&admin),
        gates::keep_expiring(&admin),
        floors::keep_asking(&admin),
        definitions::keep_writing(&admin)
    );
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl std::fmt::Debug for Hub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hub").finish_non_exhaustive()
    }
}
