//! The model clients of [`crate::mqtt`] use the client ports of all nodes, while one node at a time is killed or paused.
//! No copies are lost and no queue fills, so the checker accepts no loss at all.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broky_proto::time::Timestamp;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use crate::chaos::{Arena, Scenario, Violations, without_gaps};
use crate::error::HarnessError;
use crate::mqtt::{Action, Fleet, FleetSetup, MqttCoverage};
use crate::sim::Rng;

const CLIENTS: usize = 12;
/// The other subscribers of the run do not get these keys.
const ROOT: &str = "!system/chaos";
const STEP: Duration = Duration::from_millis(50);
const REST_LIMIT: Duration = Duration::from_secs(60);

pub(super) const SCENARIO: Scenario = Scenario {
    name: "mqtt",
    about: "12 MQTT clients move between nodes that die and pause; no session loses a message, QoS 2 and wills come once",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.load.rate_per_second = 500;
        setup.subscribers.readers = 1;
        setup.subscribers.filtered = 0;
        setup.warm = Duration::from_secs(1);
        setup.plan(&["kill", "pause"]);
        setup.expect.leader_change = true;
        setup.expect.unrecorded_messages = true;
        setup.judge = without_gaps;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    if crate::secure::peer().is_some() {
        arena.verdict.figure("MQTT", "not tested, because the model clients have no TLS");
        return inject_faults(arena).await;
    }
    let (faults, calm) = oneshot::channel();
    let clients = tokio::spawn(drive(arena.setup.conditions.seed, arena.cluster.addresses(), calm));
    inject_faults(arena).await?;
    let _ = faults.send(());
    let (coverage, violations) = clients.await.map_err(|error| HarnessError::answer("run the MQTT clients", error))?;
    arena.verdict.never("broken rule of MQTT", &violations);
    arena.verdict.rule("the MQTT clients got messages", coverage, coverage.received() >= 100);
    Ok(())
}

async fn inject_faults(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut turn = 0;
    while arena.goes_on()? || turn < 2 {
        arena.pass_some(Duration::from_secs(1), Duration::from_secs(3)).await;
        let at = arena.any();
        if turn % 2 == 0 { arena.kill(at) } else { arena.pause(at) }?;
        arena.pass_some(Duration::from_millis(500), Duration::from_secs(4)).await;
        arena.mend_everything()?;
        arena.until_full(REST_LIMIT).await?;
        turn += 1;
    }
    Ok(())
}

/// Runs the clients until they have come to rest after `calm`. Their windows bound the channels.
async fn drive(seed: u64, addresses: Vec<String>, mut calm: oneshot::Receiver<()>) -> (MqttCoverage, Violations) {
    let mut fleet = Fleet::new(FleetSetup {
        seed,
        clients: CLIENTS,
        root: ROOT,
        has_jobs: true,
        is_varied: true,
        has_permissions: false,
        is_traced: false,
    });
    fleet.note_fault();
    let addresses: Vec<_> = addresses.iter().collect();
    let mut rng = Rng::stream(seed, "mqtt");
    let mut violations = Violations::default();
    let mut sockets = BTreeMap::new();
    let (reports, mut reported) = mpsc::unbounded_channel::<(_, Option<Vec<u8>>)>();
    let mut steps = tokio::time::interval(STEP);
    let start = Instant::now();
    let now = || Timestamp::default().plus(start.elapsed());
    let mut deadline = None;
    while deadline.is_none_or(|deadline| Instant::now() < deadline && fleet.unrest().is_some()) {
        tokio::select! {
            _ = &mut calm, if deadline.is_none() => deadline = Some(Instant::now() + REST_LIMIT),
            _ = steps.tick() => fleet.step(now(), deadline.is_some()),
            Some((socket, bytes)) = reported.recv() => match bytes {
                Some(bytes) => fleet.handle_bytes(now(), socket, &bytes),
                None => sockets.remove(&socket).into_iter().for_each(|_| fleet.handle_end(now(), socket)),
            },
        }
        for action in fleet.take_actions() {
            match action {
                Action::Dial(socket) => {
                    let (sender, output) = mpsc::unbounded_channel();
                    let address = rng.pick(&addresses).unwrap().clone();
                    let reports = reports.clone();
                    sockets.insert(socket, sender);
                    tokio::spawn(async move {
                        carry(address, output, |bytes| drop(reports.send((socket, Some(bytes))))).await;
                        reports.send((socket, None))
                    });
                }
                Action::Send(socket, bytes) => drop(sockets.get(&socket).map(|sender| sender.send(bytes))),
                Action::Close(socket) => drop(sockets.remove(&socket)),
                Action::Fail((rule, words)) => violations.add(|| format!("{rule}: {words}")),
                Action::Say(_) => {}
            }
        }
    }
    fleet.unrest().into_iter().for_each(|(rule, words)| violations.add(|| format!("{rule}: {words}")));
    (fleet.coverage(), violations)
}

/// Moves the bytes of one connection, until either side ends it.
async fn carry(address: String, mut output: mpsc::UnboundedReceiver<Vec<u8>>, report: impl Fn(Vec<u8>)) -> Option<()> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream.set_nodelay(true).ok()?;
    loop {
        let mut input = Vec::with_capacity(4 << 10);
        tokio::select! {
            bytes = output.recv() => stream.write_all(&bytes?).await.ok()?,
            read = stream.read_buf(&mut input) => report(read.is_ok_and(|bytes| bytes > 0).then_some(input)?),
        }
    }
}
