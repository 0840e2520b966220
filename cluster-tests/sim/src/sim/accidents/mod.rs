//! The table of accidents: short scripted runs, in which several nodes end at the same moment and then return.
//!
//! Each row ([`table`]) waits until its load has values, a lock, jobs in every state and MQTT sessions. Then the accident
//! happens, and the load continues. All rules of [`super::checks`] hold, and the cluster must come to rest at the end.
//!
//! A row also measures its *outage*: the time from the return of the last needed node until a producer has an
//! acknowledgement from every vbucket. When no node needs to return, the outage counts from the accident.

mod table;

use std::time::Duration;

use broky_proto::time::Timestamp;

pub use self::table::Accident;
use self::table::{Course, End, Storage};
use super::faults::Fault;
use super::network::Place;
use super::options::Options;
use super::rng::Rng;
use super::world::World;
use super::{How, KEPT, Report, run_script};

/// The load and the links of all rows.
const SETTINGS: &str = "voters=1 replicas=3 vbuckets=4 shards=1 spare_workers=0 inbox_delay_us=50 delay_min_us=200 \
    delay_mean_us=500 drift_ppm=0 link_bytes_per_ms=0 zones=0 groups=0 idle_groups=0 unsaved_max=0 backlog_messages=0 \
    ttl_ms=0 producers=1 readers=1 window=8 push_every_ms=50 batch_max=4 payload_bytes=10 shop_every_ms=50 \
    mqtt_clients=3 mqtt_step_ms=100 mqtt_shared=1 indirect_per_mille=600";
/// The time until the first victim returns. It is long enough for the survivors to notice a silent death.
const ABSENCE: Duration = Duration::from_millis(2_500);
/// The time between two steps of a script, such as two returns.
const STEP: Duration = Duration::from_millis(1_200);
/// The time limit for the load to reach every state, and for an outage.
const PATIENCE: Duration = Duration::from_secs(30);

/// The state of one row's run.
struct Script<'a> {
    row: &'a Accident,
    world: &'a mut World,
    rng: Rng,
    victims: Vec<usize>,
    survivors: Vec<usize>,
    /// When the latest node ended or returned. `None` once every vbucket has acknowledged a push since then.
    unserved_since: Option<Timestamp>,
    outage: Duration,
}

impl Accident {
    /// The options of this row. Each `variant` gives the row another seed.
    #[must_use]
    pub fn options(&self, variant: u64) -> Options {
        let mut options = Options::plain(Rng::stream(variant, &self.to_string()).next() >> 32).without_faults();
        SETTINGS.split_whitespace().for_each(|assignment| options.set(assignment).unwrap());
        // With `min_isr` 2, the last follower of a vbucket cannot fall behind.
        let has_tails = matches!(self.course, Course::Tails | Course::BetterLate);
        Options {
            nodes: self.nodes as u64,
            folders: (self.storage != Storage::Memory).into(),
            min_isr: if has_tails { 1 } else { 2 },
            ..options
        }
    }

    /// Runs this row. Returns the report, and the longest outage. Repeats a failed run to get its last events as text.
    #[must_use]
    pub fn run(&self, options: &Options, how: How) -> (Report, Duration) {
        let mut outage = Duration::ZERO;
        let report = run_script(options, how, |world| outage = Script::new(self, world).play());
        let is_told = how.words > 0 || report.failure.is_none();
        if is_told { (report, outage) } else { self.run(options, How { words: KEPT, ..how }) }
    }
}

impl<'a> Script<'a> {
    fn new(row: &'a Accident, world: &'a mut World) -> Self {
        let mut rng = Rng::stream(world.options.seed, "accident");
        let mut victims: Vec<usize> = (0..row.nodes).collect();
        victims.sort_by_cached_key(|_| rng.next());
        let survivors = victims.split_off(row.ends.len());
        Self { row, world, rng, victims, survivors, unserved_since: None, outage: Duration::ZERO }
    }

    fn play(mut self) -> Duration {
        let is_lacking = |world: &mut World| world.lacking_load().is_some();
        if !self.world.run_while(PATIENCE, is_lacking) {
            let lacking = self.world.lacking_load().unwrap_or_default();
            self.world.fail("coverage", format!("the load has no {lacking}"));
        }
        self.world.mqtt.fleet.note_fault();
        if matches!(self.row.course, Course::Tails | Course::BetterLate) {
            self.leave_survivors_behind();
        }
        self.strike();
        self.pass(ABSENCE);
        self.bring_back();
        self.await_service();
        self.pass(STEP);
        self.check_control_plane();
        self.outage
    }

    /// Cuts the survivors off from the other nodes, one after the other. They still reach the control plane.
    fn leave_survivors_behind(&mut self) {
        for survivor in self.survivors.clone() {
            self.ways_of(survivor).into_iter().for_each(|(from, to)| self.world.network.cut(from, to));
            self.pass(STEP * 2);
        }
    }

    fn strike(&mut self) {
        for (victim, end) in self.victims.clone().into_iter().zip(&self.row.ends) {
            self.end(victim, *end);
        }
        if self.row.course == Course::BetterLate && self.row.storage == Storage::Save {
            self.end(self.survivors[1], End::Stopped);
        } else if self.row.course == Course::BetterLate {
            self.world.pause_node(self.survivors[1]);
        }
        let ways: Vec<_> = self.survivors.iter().flat_map(|survivor| self.ways_of(*survivor)).collect();
        ways.into_iter().for_each(|(from, to)| self.world.mend(Fault::CutWay(from, to)));
    }

    fn bring_back(&mut self) {
        for (turn, victim) in self.victims.clone().into_iter().enumerate() {
            if turn > 0 && self.row.course == Course::InTurn {
                self.pass(STEP);
            }
            self.start(victim);
        }
        match self.row.course {
            Course::InTurn | Course::AtOnce | Course::Tails => {}
            Course::VictimAgain(end) => self.interrupt_recovery(self.victims[0], end),
            Course::SurvivorNext(end) => self.interrupt_recovery(self.survivors[0], end),
            Course::BetterLate => {
                self.pass(ABSENCE * 2);
                self.start(self.survivors[1]);
            }
        }
    }

    /// Ends a node shortly after the control plane has begun to decide again, and starts the node later.
    fn interrupt_recovery(&mut self, at: usize, end: End) {
        let version = self.world.metadata.map().version();
        let limit = self.world.now().plus(ABSENCE);
        while self.world.metadata.map().version() == version && self.is_before(limit) {
            self.pass(Duration::from_millis(1));
        }
        let scale = self.rng.pick(&[5, 100, 500]).unwrap();
        let wait = self.rng.within(Duration::ZERO, Duration::from_millis(scale));
        self.pass(wait);
        self.end(at, end);
        self.pass(STEP);
        self.start(at);
    }

    fn end(&mut self, at: usize, end: End) {
        match end {
            End::Killed => self.world.kill_node(at),
            End::Silent => self.world.cut_power(at),
            End::Stopped => {
                self.world.save(at);
                self.world.kill_node(at);
            }
        }
        self.world.checks.coverage.faults += 1;
        self.unserved_since = Some(self.world.now());
    }

    fn start(&mut self, at: usize) {
        self.world.mend(Fault::Resume(at));
        self.world.mend(Fault::Restart(at));
        self.unserved_since = Some(self.world.now());
    }

    /// Runs the cluster, and notes the end of an outage.
    fn pass(&mut self, time: Duration) {
        let until = self.world.now().plus(time);
        while self.is_before(until) {
            self.world.run_until(until.min(self.world.now().plus(Duration::from_millis(20))));
            if let Some(since) = self.unserved_since.take_if(|since| self.world.is_served_since(*since)) {
                self.outage = self.outage.max(self.world.now().since(since));
            }
        }
    }

    fn await_service(&mut self) {
        let limit = self.world.now().plus(PATIENCE);
        while self.unserved_since.is_some() && self.is_before(limit) {
            self.pass(Duration::from_millis(100));
        }
        if self.unserved_since.is_some() {
            self.world.fail("progress", format!("a vbucket takes no push for {PATIENCE:?}, although all nodes run"));
        }
    }

    /// Checks that the control plane came back in the way that its design gives for this accident.
    fn check_control_plane(&mut self) {
        let Accident { nodes, storage, ends, course } = self.row;
        if !matches!(course, Course::InTurn | Course::AtOnce) {
            return;
        }
        let counts = self.world.checks.coverage;
        let is_lost = *storage == Storage::Memory && ends.len() > nodes / 2;
        let is_refounded = is_lost && ends.len() < *nodes;
        let expected = [is_lost && !is_refounded, is_refounded].map(u64::from);
        let found = [counts.new_clusters, counts.refoundings];
        if found != expected {
            let words = format!("new clusters and re-foundings are {found:?}, not {expected:?}");
            self.world.fail("lost majority", words);
        }
    }

    fn is_before(&self, limit: Timestamp) -> bool {
        self.world.now() < limit && self.world.output.failure.is_none()
    }

    /// Both directions between a node and each other node.
    fn ways_of(&self, at: usize) -> Vec<(Place, Place)> {
        let others = (0..self.row.nodes).filter(|other| *other != at).map(Place::Node);
        others.flat_map(|other| [(Place::Node(at), other), (other, Place::Node(at))]).collect()
    }
}

impl World {
    /// One kind of data that the cluster does not hold now.
    fn lacking_load(&self) -> Option<&'static str> {
        let missing = self.checks.coverage.mqtt.missing();
        let of_mqtt = ["changes of filters", "messages received"].into_iter().find(|name| missing.contains(name));
        self.shop.lacking(self.now()).or(of_mqtt)
    }

    /// Whether every vbucket has acknowledged a request that the first producer has sent since this time.
    fn is_served_since(&self, since: Timestamp) -> bool {
        self.vbuckets.iter().all(|vbucket| self.producers[0].served.get(&vbucket).is_some_and(|sent| *sent >= since))
    }
}
