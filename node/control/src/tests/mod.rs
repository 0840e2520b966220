//! The tests run several control planes in one process. Each has its own runtime, and they talk over real sockets. Their
//! time is virtual ([`clock`]), and passes only while a test waits.
//!
//! Dropping an instance corresponds to `kill -9`: its tasks end and its sockets close, without a notice to the others.
//! Pausing it corresponds to `SIGSTOP`: its sockets stay open, but nothing answers.

mod clock;
pub(super) mod cluster;
mod death;
mod departure;
mod forming;
mod oldest;
mod peers;
mod quiet;
mod quorum;
pub(crate) mod rejoin;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use broky_net::port::bind;
use broky_proto::id::{ClusterId, Incarnation, Member, NodeId, VBucketCount};
use broky_ring::command::{Command, Outcome};
use broky_ring::map::{ClusterMap, Liveness};
use broky_ring::member::{Addresses, Copies, Zone};
use tokio::sync::mpsc;
use tracing_subscriber::EnvFilter;

use self::clock::{Process, now, pass};
use super::*;
use crate::host::Listener;
use crate::parts::Parts;
use crate::raft::store;

const DEADLINE: Duration = Duration::from_secs(30);

/// Waits until `condition` returns a value. Prints how long that took.
#[track_caller]
fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let started = now();
    loop {
        if let Some(value) = condition() {
            println!("{what}: {:?}", now() - started);
            return value;
        }
        assert!(now() - started < DEADLINE, "not within {DEADLINE:?}: {what}");
        clock::step();
    }
}

/// Asserts that less than `limit` has passed since `start`. The limit is the timeout of a slower mechanism.
#[track_caller]
fn assert_within(limit: Duration, start: tokio::time::Instant) {
    let took = now() - start;
    assert!(took < limit, "{took:?} is not within {limit:?}");
}

/// Runs a future as a part of this process, while all instances work.
#[track_caller]
fn run<T>(process: &Process, future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    until("the call returns", || {
        let _inside = process.enter();
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(output) => Some(output),
            Poll::Pending => None,
        }
    })
}

/// The configuration of a node that founds a cluster of its own. It has no addresses yet.
fn lone_config(name: &str) -> ControlConfig {
    ControlConfig {
        name: name.to_owned(),
        cluster_name: String::new(),
        level: broky_ring::level::Level::CURRENT,
        oldest_level: broky_ring::level::Level::OLDEST,
        addresses: Addresses::default(),
        zone: Zone::default(),
        join: Vec::new(),
        expect: None,
        awaits_call: false,
        copies: Copies::DEFAULT,
        vbuckets: VBucketCount::new(16).unwrap(),
        message_bytes_max: 1 << 20,
        shards: NonZeroU16::MIN,
        data_dir: None,
        predecessors: Vec::new(),
        saved_generation: None,
        ancestor: None,
        dead_after: DEAD_AFTER,
        tls: None,
        is_private: false,
        audit: None,
    }
}

/// The parts of a control plane that seeks no cluster.
pub(super) async fn lone_parts(name: &str) -> Parts {
    crate::launch::assemble(lone_config(name)).await.unwrap()
}

/// The configuration of a control plane, and the address of its peer port.
#[derive(Clone)]
struct Spec {
    config: ControlConfig,
    address: SocketAddr,
}

impl Spec {
    /// A node that founds a cluster of its own.
    fn lone(name: &str) -> Self {
        let address = free_address();
        let mut config = lone_config(name);
        config.addresses = Addresses { peer: address.to_string(), ..Addresses::default() };
        Self { config, address }
    }

    /// Nodes that will form a new cluster together. Each knows the addresses of all.
    fn many(count: usize) -> Vec<Self> {
        let mut specs: Vec<Self> = (0..count).map(|at| Self::lone(&format!("n{at}"))).collect();
        let join: Vec<String> = specs.iter().map(|spec| spec.address.to_string()).collect();
        for spec in &mut specs {
            spec.config.join = join.clone();
            spec.config.expect = Some(u16::try_from(count).unwrap());
        }
        specs
    }

    /// A node that joins the cluster of `at`.
    fn joining(name: &str, at: &Spec) -> Self {
        let mut spec = Self::lone(name);
        spec.config.join = vec![at.address.to_string()];
        spec
    }

    fn with_data(mut self, directory: &std::path::Path) -> Self {
        self.config.data_dir = Some(directory.join(&self.config.name));
        self
    }

    fn start(&self) -> Instance {
        self.try_start().unwrap()
    }

    fn try_start(&self) -> Result<Instance, ControlError> {
        if std::env::var_os("BROKY_LOG").is_some() {
            let _ = tracing_subscriber::fmt().with_env_filter(EnvFilter::from_env("BROKY_LOG")).try_init();
        }
        let process = Process::start();
        let (data, data_connections) = mpsc::unbounded_channel();
        let listener = bind(self.address).unwrap();
        let control = run(&process, async {
            let listener = Listener::Tcp(tokio::net::TcpListener::from_std(listener).unwrap());
            Control::launch(self.config.clone(), listener, data).await
        })?;
        Ok(Instance { spec: self.clone(), control, process, _data: data_connections })
    }
}

/// A loopback address that only this process uses. 127.0.0.1 is unsuitable: there, another process could take a free
/// port for an outgoing connection before the test binds the port. The ports differ from a node's default
/// ports, because a node can listen on all addresses.
fn free_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    let [round, next] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    SocketAddr::from(([127, high | 0x40, low, next], 9401 + u16::from(round)))
}

/// A running control plane. Dropping it kills it.
struct Instance {
    spec: Spec,
    control: Control,
    process: Rc<Process>,
    _data: mpsc::UnboundedReceiver<DataConnection>,
}

impl Instance {
    /// The control plane, for calls that read no clock.
    fn control(&self) -> &Control {
        &self.control
    }

    /// Calls the control plane with the clock of this instance.
    fn inside<T>(&self, call: impl FnOnce(&Control) -> T) -> T {
        let _inside = self.process.enter();
        call(&self.control)
    }

    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        run(&self.process, future)
    }

    fn not_ready(&self) -> Option<String> {
        self.inside(Control::not_ready)
    }

    fn raft_status(&self) -> RaftStatus {
        self.inside(Control::status).raft
    }

    fn has_living_leader(&self) -> bool {
        self.inside(|control| control.0.groups.joined().is_some_and(|group| group.living_leader().is_some()))
    }

    fn name(&self) -> &str {
        &self.spec.config.name
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.control().map().borrow().clone()
    }

    fn me(&self) -> Member {
        until("registered", || self.control().me())
    }

    fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.run(self.control().propose(command))
    }

    /// Pauses the instance for this long, as `SIGSTOP` would.
    fn pause(&self, time: Duration) {
        self.process.pause(time);
    }

    fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.map().node(node).map(|node| node.liveness)
    }

    fn is_raft_leader(&self) -> bool {
        self.control().0.groups.joined().is_some_and(|group| group.is_leader()) && self.has_living_leader()
    }

    fn ended(&self) -> Option<End> {
        self.control().ended().borrow().clone()
    }

    fn voters(&self) -> BTreeSet<String> {
        self.raft_status().voters.into_iter().collect()
    }
}

fn names(instances: &[Instance]) -> BTreeSet<String> {
    instances.iter().map(|instance| instance.name().to_owned()).collect()
}

fn start_all(specs: &[Spec]) -> Vec<Instance> {
    specs.iter().map(Spec::start).collect()
}

/// Waits until all instances are alive in one cluster, and until each knows that. Returns the cluster's id.
#[track_caller]
fn until_formed(instances: &[Instance]) -> ClusterId {
    let expected = names(instances);
    until("everybody is registered and knows everybody", || {
        instances
            .iter()
            .all(|instance| {
                let map = instance.map();
                let alive: BTreeSet<String> =
                    map.nodes().filter(|(id, _)| map.alive(*id).is_some()).map(|(_, node)| node.name.clone()).collect();
                let is_known = |me| map.is_alive(me) && instance.control().0.is_applied(me);
                let knows_itself = instance.control().me().is_some_and(is_known);
                if let Some(end) = instance.ended() {
                    panic!("{} has ended: {end}", instance.name());
                }
                knows_itself && expected.is_subset(&alive)
            })
            .then_some(())
    });
    let clusters: Vec<ClusterId> = instances.iter().map(|instance| instance.map().cluster()).collect();
    assert!(clusters.iter().all(|cluster| *cluster == clusters[0]), "several clusters: {clusters:?}");
    clusters[0]
}

/// Waits until all instances are raft voters, and one is the raft leader. Returns the index of the leader.
#[track_caller]
fn until_settled(instances: &[Instance]) -> usize {
    let expected = names(instances);
    until("everybody votes", || instances.iter().all(|instance| instance.voters() == expected).then_some(()));
    leader(instances)
}

/// Waits until one of these instances is the raft leader. Returns its index.
#[track_caller]
fn leader(instances: &[Instance]) -> usize {
    until("somebody leads", || instances.iter().position(Instance::is_raft_leader))
}

/// A cluster of three voters, and the index of its leader.
fn three() -> (Vec<Spec>, Vec<Instance>, usize) {
    let specs = Spec::many(3);
    let instances = start_all(&specs);
    until_formed(&instances);
    let leader = until_settled(&instances);
    (specs, instances, leader)
}
