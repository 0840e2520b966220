//! Aims faults at the calls of the user's command. The nodes report the calls, and wait for the decision.
//!
//! A fault at a random second rarely meets a slow program at the wrong moment. So each kind becomes due about once a second at
//! first, and then hits one of the next calls. It lets one to four calls pass first. Otherwise it would always hit the first call of a
//! series, and could hit each retry.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use broky_node::{CallEvent, CallVerdict};
use serde::Serialize;
use tokio::sync::{Notify, oneshot};

use super::plan::{Kind, Plan};
use crate::verify::{Timeline, lock};

/// The time between two hits of one kind lasts between once and twice this time.
const REST_MS: u32 = 750;
/// After each so many hits, that time grows by its first length, up to this factor. So a long run is not slowed down much.
const SLOWDOWN: u64 = 8;
const PASSES_MAX: u32 = 4;
/// The events that each kind can hit. Each has its own turns, so that a busy worker does not take the faults of a slow producer.
const TARGETS: [(CallEvent, Kind); 4] = [
    (CallEvent::Write, Kind::Refuse),
    (CallEvent::Stored, Kind::Lose),
    (CallEvent::Taken, Kind::Lose),
    (CallEvent::Ack, Kind::Repeat),
];

/// Clones share the calls.
#[derive(Clone)]
pub(super) struct Calls {
    state: Arc<Mutex<State>>,
    /// Wakes its tasks at each push, enqueue and acknowledgement.
    work: Arc<Notify>,
    timeline: Timeline,
}

#[derive(Clone, Default, Serialize)]
pub(super) struct Summary {
    /// The number of calls that each kind of fault has hit. A kind without a hit is missing.
    pub(super) hits: BTreeMap<Kind, u64>,
    /// The deliveries of jobs that were delivered before, for any reason.
    pub(super) repeated_jobs: u64,
}

/// The node answers none of the command's calls until this value is dropped.
pub(super) struct Frozen {
    /// The moment, in words.
    pub(super) moment: &'static str,
    _until_dropped: mpsc::Sender<()>,
}

struct State {
    plan: Plan,
    /// The events that a fault may hit.
    aims: BTreeMap<CallEvent, Aim>,
    trap: Option<(Moment, oneshot::Sender<Frozen>)>,
    /// The number of crashes that have met their moment.
    crashes: usize,
    has_written: bool,
    has_stored: bool,
    has_acked: bool,
    summary: Summary,
}

struct Aim {
    kind: Kind,
    due: Instant,
    passes: u32,
}

/// The moment at which a crash hits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Moment {
    /// A job is acknowledged. Its work must be done.
    Acked,
    /// A job is done, and its acknowledgement is lost. The next process gets it again.
    Unacked,
    /// A push is stored, and the command does not know that.
    Stored,
    AnyWork,
}

impl Calls {
    pub(super) fn new(plan: &Plan, timeline: &Timeline) -> Self {
        let targets = TARGETS.into_iter().filter(|(_, kind)| plan.kinds.contains(kind));
        let aim = |kind| Aim { kind, due: Instant::now(), passes: passes(plan, kind, 0) };
        let aims = targets.map(|(event, kind)| (event, aim(kind))).collect();
        let state = State {
            plan: plan.clone(),
            aims,
            trap: None,
            crashes: 0,
            has_written: false,
            has_stored: false,
            has_acked: false,
            summary: Summary::default(),
        };
        Self { state: Arc::new(Mutex::new(state)), work: Arc::default(), timeline: timeline.clone() }
    }

    /// Decides about an event. At the moment of a crash, it blocks until the command is dead.
    pub(super) fn judge(&self, event: CallEvent) -> CallVerdict {
        let mut state = lock(&self.state);
        if state.note(event) {
            self.work.notify_waiters();
        }
        if let Some((moment, crash)) = state.spring_trap(event) {
            drop(state);
            let (frozen, thawed) = mpsc::channel();
            // Both calls fail when the injector has stopped waiting.
            let _ = crash.send(Frozen { moment: moment.describe(), _until_dropped: frozen });
            let _ = thawed.recv();
            return CallVerdict::Pass;
        }
        if state.loses_last_ack(event) {
            return CallVerdict::Fault;
        }
        let Some((kind, hits)) = state.hit(Instant::now(), event) else { return CallVerdict::Pass };
        if hits == 1 {
            self.timeline.say(format_args!("from now on, {kind} hits some calls: {}", effect(kind)));
        }
        CallVerdict::Fault
    }

    /// Waits for the moment at which a crash hurts most. Those for jobs and for pushes take turns.
    pub(super) async fn freeze_for_crash(&self) -> Option<Frozen> {
        let (crash, frozen) = oneshot::channel();
        lock(&self.state).set_trap(crash);
        frozen.await.ok()
    }

    /// Waits for the next push, enqueue or acknowledgement. Returns at once when the command has never made one.
    pub(super) async fn next_work(&self) {
        let work = self.work.notified();
        if lock(&self.state).has_worked() {
            work.await;
        }
    }

    /// Lets all further calls pass.
    pub(super) fn calm(&self) {
        let mut state = lock(&self.state);
        state.aims.clear();
        state.trap = None;
    }

    pub(super) fn summary(&self) -> Summary {
        lock(&self.state).summary.clone()
    }
}

impl State {
    /// Returns whether the event is work of the command.
    fn note(&mut self, event: CallEvent) -> bool {
        match event {
            CallEvent::Write | CallEvent::Traffic => self.has_written = true,
            CallEvent::Stored => self.has_stored = true,
            CallEvent::Ack | CallEvent::Acked => self.has_acked = true,
            CallEvent::Redelivery => self.summary.repeated_jobs += 1,
            CallEvent::Taken => {}
        }
        event != CallEvent::Redelivery
    }

    fn has_worked(&self) -> bool {
        self.has_written || self.has_acked
    }

    fn set_trap(&mut self, crash: oneshot::Sender<Frozen>) {
        let moments =
            [(Moment::Acked, self.has_acked), (Moment::Unacked, self.has_acked), (Moment::Stored, self.has_stored)];
        let mut possible = moments.into_iter().filter(|(_, is_seen)| *is_seen).cycle();
        self.trap = Some((possible.nth(self.crashes).map_or(Moment::AnyWork, |(moment, _)| moment), crash));
    }

    fn spring_trap(&mut self, event: CallEvent) -> Option<(Moment, oneshot::Sender<Frozen>)> {
        self.trap.take_if(|(_, crash)| crash.is_closed());
        let (moment, crash) = self.trap.take_if(|(moment, _)| match moment {
            Moment::Acked | Moment::Unacked => event == CallEvent::Acked,
            Moment::Stored => event == CallEvent::Stored,
            Moment::AnyWork => matches!(event, CallEvent::Acked | CallEvent::Stored | CallEvent::Traffic),
        })?;
        self.crashes += usize::from(moment != Moment::AnyWork);
        Some((moment, crash))
    }

    fn loses_last_ack(&self, event: CallEvent) -> bool {
        event == CallEvent::Ack && matches!(self.trap, Some((Moment::Unacked, _)))
    }

    /// The fault that hits an event, and the number of its hits so far.
    fn hit(&mut self, now: Instant, event: CallEvent) -> Option<(Kind, u64)> {
        // A repeat would make up for the work that the crash interrupts.
        let is_spared = event == CallEvent::Ack && self.trap.is_some();
        let aim = self.aims.get_mut(&event).filter(|aim| aim.due <= now && !is_spared)?;
        let kind = aim.kind;
        if aim.passes > 0 {
            aim.passes -= 1;
            return None;
        }
        let hits = self.summary.hits.entry(kind).or_default();
        *hits += 1;
        let rest_ms = REST_MS + self.plan.draw(format_args!("rest {kind} {hits}")) % REST_MS;
        let rest = Duration::from_millis(u64::from(rest_ms) * SLOWDOWN.min(1 + *hits / SLOWDOWN));
        *aim = Aim { kind, due: now + rest, passes: passes(&self.plan, kind, *hits) };
        Some((kind, *hits))
    }
}

impl Moment {
    fn describe(self) -> &'static str {
        match self {
            Self::Acked => "just after an acknowledgement",
            Self::Unacked => "while it holds a finished job",
            Self::Stored => "before it learns of a stored push",
            Self::AnyWork => "in a call",
        }
    }
}

fn passes(plan: &Plan, kind: Kind, hits: u64) -> u32 {
    1 + plan.draw(format_args!("passes {kind} {hits}")) % PASSES_MAX
}

fn effect(kind: Kind) -> &'static str {
    match kind {
        Kind::Lose => "a push, a request or a take succeeds, and its call times out",
        Kind::Refuse => "a push or a request is not stored, and its call times out",
        Kind::Repeat => "an acknowledgement is lost, and its job runs again",
        Kind::Kill
        | Kind::Pause
        | Kind::Cut
        | Kind::Restart
        | Kind::Drop
        | Kind::Hang
        | Kind::Block
        | Kind::Gap
        | Kind::Crash => unreachable!("{kind} hits no call"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(seed: u64, kinds: &[Kind]) -> Calls {
        Calls::new(&Plan { seed, kinds: kinds.to_vec(), nodes: 3, hold: Duration::ZERO }, &Timeline::new())
    }

    #[test]
    fn slow_program_meets_a_fault_early_and_often_but_never_in_the_retry() {
        for seed in 0..100 {
            let calls = calls(seed, &[Kind::Refuse]);
            let begun = Instant::now();
            let is_hit =
                |at: &u64| lock(&calls.state).hit(begun + Duration::from_secs(2 * at), CallEvent::Write).is_some();
            let hits: Vec<_> = (0..20).filter(is_hit).collect();
            assert!(hits.len() >= 4 && hits[0] <= 4, "seed {seed}: {hits:?}");
            assert!(hits.windows(2).all(|pair| pair[1] > pair[0] + 1), "seed {seed}: {hits:?}");
        }
    }

    #[test]
    fn only_the_chosen_kinds_hit_until_the_calm() {
        let calls = calls(1, &[Kind::Kill, Kind::Repeat]);
        let count = |event| (0..=PASSES_MAX).filter(|_| calls.judge(event) == CallVerdict::Fault).count();
        assert_eq!([CallEvent::Write, CallEvent::Stored, CallEvent::Ack].map(count), [0, 0, 1]);
        calls.calm();
        let late = Instant::now() + Duration::from_secs(60);
        assert!((0..=PASSES_MAX).all(|_| lock(&calls.state).hit(late, CallEvent::Ack).is_none()));
    }
}
