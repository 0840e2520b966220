//! One process: the real control plane on a runtime of its own. Dropping it is a `kill -9`.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use broky_control::host::{Dialled, Listener, Simulated, simulate};
use broky_control::{BoxFuture, ClusterStatus, Control, ControlConfig, ControlError, End};
use broky_proto::id::Member;
use broky_ring::clock::Stop;
use broky_ring::command::Command;
use broky_ring::map::ClusterMap;
use broky_ring::member::BootId;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clocks::nanos;
use crate::journal;
use crate::load::Copies;
use crate::network::{Machine, Network};

pub(crate) struct Process {
    pub(crate) label: String,
    pub(crate) machine: Machine,
    /// The `--join` with which it has started.
    pub(crate) join: Vec<String>,
    pub(crate) started: Duration,
    pub(crate) paused_until: Duration,
    pub(crate) copies: Copies,
    /// The process that the node had before this one. Set at the registration.
    pub(crate) previous: Option<BootId>,
    /// Gets the cluster clock, from the registration on.
    aligning: Option<JoinHandle<()>>,
    control: Control,
    host: Rc<Host>,
    runtime: Runtime,
}

struct Host {
    network: Network,
    machine: Machine,
    rng: RefCell<SmallRng>,
    /// The wall clock at the start of the run.
    wall_clock: Cell<Duration>,
    started: Instant,
}

impl Process {
    pub(crate) fn start(
        config: ControlConfig,
        network: &Network,
        machine: Machine,
        wall_clock: Duration,
        seed: u64,
    ) -> Result<Self, ControlError> {
        let mut builder = Builder::new_current_thread();
        #[cfg(tokio_unstable)]
        builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let rng = RefCell::new(SmallRng::seed_from_u64(seed));
        let started = runtime.block_on(async { Instant::now() });
        let wall_clock = Cell::new(wall_clock);
        let host = Rc::new(Host { network: network.clone(), machine, rng, wall_clock, started });
        let label = format!("{}@{}", config.name, machine.0);
        let join = config.join.clone();
        let listener = Listener::Simulated(machine.address(), network.listen(machine));
        let launching = Control::launch(config, listener, tokio::sync::mpsc::unbounded_channel().0);
        journal::set_speaker(&label);
        let control = simulate(host.clone(), || runtime.block_on(launching))?;
        let started = network.now();
        Ok(Self {
            label,
            machine,
            join,
            started,
            paused_until: started,
            copies: Copies::default(),
            previous: None,
            aligning: None,
            control,
            host,
            runtime,
        })
    }

    /// Runs the tasks until the time `end`. After a pause, the clock first jumps over the missed time.
    pub(crate) fn work(&self, begin: Duration, end: Duration) {
        if self.is_paused() {
            return;
        }
        let on_own_clock = |time: Duration| self.host.started + time.saturating_sub(self.started);
        journal::set_speaker(&self.label);
        simulate(self.host.clone(), || {
            self.runtime.block_on(async {
                let missed = on_own_clock(begin).duration_since(Instant::now());
                if !missed.is_zero() {
                    tokio::time::advance(missed).await;
                }
                let _ = tokio::time::timeout_at(on_own_clock(end), journal::panicked()).await;
            });
        });
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.host.network.now() < self.paused_until
    }

    /// Calls the control plane with the clock and the machine of this process.
    pub(crate) fn inside<T>(&self, call: impl FnOnce(&Control) -> T) -> T {
        journal::set_speaker(&self.label);
        simulate(self.host.clone(), || self.runtime.block_on(async { call(&self.control) }))
    }

    pub(crate) fn propose(&self, command: Command) {
        let control = self.control.clone();
        self.runtime.spawn(async move { control.propose(command).await });
    }

    pub(crate) fn resolve(&self, kept: String) {
        let control = self.control.clone();
        self.runtime.spawn(async move { control.resolve(&kept).await });
    }

    pub(crate) fn status(&self) -> ClusterStatus {
        self.inside(Control::status)
    }

    pub(crate) fn me(&self) -> Option<Member> {
        self.control.me()
    }

    /// Once the process is registered, lets it get the cluster clock, as a node does. `stop` is from its saved file.
    pub(crate) fn align_if_due(&mut self, stop: Option<Stop>) {
        if self.aligning.is_some() || self.me().is_none() {
            return;
        }
        let poll = |control: &Control| pin!(control.registered()).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Ok(me)) = self.inside(poll) else { return };
        self.previous = self.inside(Control::previous_boot);
        let control = self.control.clone();
        self.aligning = Some(self.runtime.spawn(async move { drop(control.align_clock(me, stop).await) }));
    }

    /// Whether a node would have started its shards by now.
    pub(crate) fn has_started(&self) -> bool {
        self.aligning.as_ref().is_some_and(JoinHandle::is_finished)
    }

    pub(crate) fn cluster_ns(&self) -> i64 {
        self.inside(|control| control.cluster_time().now_ns())
    }

    pub(crate) fn unix_ns(&self) -> i64 {
        nanos(self.host.unix_time())
    }

    /// Steps the wall clock. The argument is its reading at the start of the run.
    pub(crate) fn set_wall_clock(&self, wall_clock: Duration) {
        self.host.wall_clock.set(wall_clock);
    }

    pub(crate) fn map(&self) -> Arc<ClusterMap> {
        self.control.map().borrow().clone()
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.control.cut_off().borrow().is_some()
    }

    pub(crate) fn end(&self) -> Option<End> {
        self.control.ended().borrow().clone()
    }
}

impl Simulated for Host {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Dialled>> {
        self.network.connect(self.machine, address)
    }

    fn lookup(&self, name: &str) -> Vec<SocketAddr> {
        self.network.resolve(name).map(Machine::address).into_iter().collect()
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        self.rng.borrow_mut().fill_bytes(bytes);
    }

    fn unix_time(&self) -> Duration {
        self.wall_clock.get() + self.network.now()
    }

    fn started(&self) -> Instant {
        self.started
    }
}
