//! The plan of a run: the checked flags, with all defaults resolved.

use std::time::Duration;

use anyhow::{Result, ensure};
use broky_shell::settings::tidy;
use serde::Serialize;

use super::args::{BenchArgs, Consumer, Mode, Pacing, ReadFrom};
use super::check::STAMP_BYTES;
use super::subject::SUBJECT;
use super::units::{narrow, wide};

/// Budget for the undelivered bytes of all subscribers together. It limits the memory of a broker that copies each
/// message for each subscriber.
///
/// `--window` limits how many bytes the publishers may be ahead of a subscriber. Its default is this budget divided by
/// the number of subscribers, clamped between `WINDOW_BYTES_MIN` and `WINDOW_BYTES_MAX`. So each subscriber's backlog
/// stays far below 64 MiB, at which nats-server would disconnect it.
const UNDELIVERED_BYTES: usize = 128 << 20;
/// Upper bound of the default window. The window is the number of payload bytes that publishers may be ahead of the
/// slowest subscriber. At this size, publishers and subscribers do not wait for each other. A larger window would not
/// stay in the CPU cache.
const WINDOW_BYTES_MAX: usize = 1 << 20;
/// Lower bound for the default of `--window`, reached with very many subscribers. With a smaller window, the broker's
/// writes to each subscriber would be too small to be worth a system call.
const WINDOW_BYTES_MIN: usize = 64 << 10;
/// Limit on publishers x keys x subscribers. To check the order of messages, the benchmark stores a 4-byte sequence
/// number for each such combination.
const SEQUENCES_MAX: u64 = 512 << 20;

/// The broker under test.
#[derive(Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Broker {
    Broky,
    /// NATS core, with one server. It neither stores nor replicates messages.
    Nats,
    /// JetStream. Each server has every message in memory.
    JetStream,
    /// Valkey's pub/sub, which stores no messages.
    Valkey,
    #[serde(rename = "valkey-stream")]
    ValkeyStream,
    /// Any broker of MQTT, also broky.
    Mqtt,
    Copier,
}

/// How long a run measures, after the warm-up.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Length {
    Time(Duration),
    /// Until every subscriber has received this many messages.
    Messages(u64),
}

/// The consumer group of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group {
    pub(crate) members: u16,
    /// Number of messages that each member can hold without an acknowledgement.
    pub(crate) credit: u16,
    /// How the members get messages from JetStream.
    pub(crate) consumer: Consumer,
}

/// All settings of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) mode: Mode,
    pub(crate) pacing: Pacing,
    pub(crate) broker: Broker,
    pub(crate) addresses: Vec<String>,
    pub(crate) read_from: ReadFrom,
    pub(crate) publishers: usize,
    /// Number of subscribers that get every message. The members of a group count as one, because they share the
    /// messages.
    pub(crate) subscribers: usize,
    pub(crate) group: Option<Group>,
    pub(crate) subscribers_per_connection: usize,
    /// The QoS of MQTT: 0, 1 or 2.
    pub(crate) qos: u8,
    /// Whether the subscribers of MQTT have persistent sessions.
    pub(crate) is_persistent: bool,
    pub(crate) size: usize,
    /// The only key, or the prefix of several keys.
    pub(crate) key: String,
    pub(crate) keys: usize,
    pub(crate) has_key_per_publisher: bool,
    pub(crate) confirms: bool,
    /// Whether publishers enqueue named jobs, and push no messages.
    pub(crate) enqueues: bool,
    pub(crate) prints_marks: bool,
    pub(crate) length: Length,
    pub(crate) warmup: Duration,
    pub(crate) stall: Duration,
    /// Messages per second of all publishers together. Used only with `--mode open-loop`.
    pub(crate) rate: u64,
    /// Selects the random send times of `--mode open-loop`.
    pub(crate) seed: u64,
    /// Bytes that a publisher sends before it checks again how many messages it may send.
    pub(crate) batch_bytes: usize,
    /// The value of `--batch`. `None` without the flag: then the broky client decides how much it sends at once.
    pub(crate) asked_batch_bytes: Option<usize>,
    /// Maximum number of messages that a publisher sends at once. After them, the publisher asks the flow control for
    /// room again.
    pub(crate) run_messages: u64,
    /// Number of messages that the publishers may be ahead of the slowest subscriber.
    pub(crate) window_messages: u64,
    /// The value of `--burst`: a publisher sends this many messages, then waits until JetStream has answered all of
    /// them.
    pub(crate) burst_messages: Option<u64>,
    pub(crate) threads: usize,
}

impl Plan {
    /// Checks the flags, and computes the settings of the run.
    ///
    /// # Errors
    /// When flags contradict each other, or ask for more than the load generator can hold in memory.
    pub(crate) fn new(args: &BenchArgs) -> Result<Self> {
        let subscribers = narrow(args.subscribers.into());
        let publishers = usize::from(args.publishers);
        let stamped = args.size >= STAMP_BYTES;
        ensure!(stamped || args.mode == Mode::Throughput, "latency needs --size of at least {STAMP_BYTES} bytes");
        ensure!(args.size <= 64 << 20, "--size is limited to 64 MiB");
        let has_one_reader = subscribers == 1 && args.members.is_none();
        ensure!(
            has_one_reader || args.mode != Mode::Request,
            "requests have one responder: omit --subscribers and --members"
        );
        ensure!(args.size > 0 || args.copier.is_none(), "the copier needs --size of at least 1 byte");
        let sequences = u64::from(args.publishers) * u64::from(args.keys) * u64::from(args.subscribers);
        ensure!(sequences <= SEQUENCES_MAX, "publishers x keys x subscribers is limited to {SEQUENCES_MAX}");

        let batch_bytes = args.batch.unwrap_or(64 << 10).max(1);
        let window_bytes =
            args.window.unwrap_or_else(|| (UNDELIVERED_BYTES / subscribers).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX));
        let (run_messages, window_messages) = match args.mode {
            Mode::OneInFlight | Mode::Request => (1, wide(publishers)),
            Mode::Throughput | Mode::OpenLoop => {
                let window = wide(window_bytes / args.size.max(1)).max(16);
                (wide(batch_bytes / args.size.max(1)).clamp(1, window / 4), window)
            }
        };
        let (broker, addresses) = match (&args.nats, &args.jetstream, &args.mqtt, &args.valkey, &args.copier) {
            (Some(address), ..) => (Broker::Nats, vec![address.clone()]),
            (_, Some(addresses), ..) => (Broker::JetStream, addresses.clone()),
            (_, _, Some(addresses), ..) => (Broker::Mqtt, addresses.clone()),
            (.., Some(address), _) if args.stream => (Broker::ValkeyStream, vec![address.clone()]),
            (.., Some(address), _) => (Broker::Valkey, vec![address.clone()]),
            (.., Some(address)) => (Broker::Copier, vec![address.clone()]),
            _ if args.server.is_empty() => (Broker::Broky, default_servers()),
            _ => (Broker::Broky, args.server.clone()),
        };
        Ok(Self {
            mode: args.mode,
            pacing: args.pacing,
            broker,
            addresses,
            read_from: args.read_from,
            publishers,
            subscribers,
            group: args.members.map(|members| Group { members, credit: args.credit, consumer: args.consumer }),
            subscribers_per_connection: narrow(args.subscribers_per_connection.into()),
            qos: args.qos,
            is_persistent: args.persistent,
            size: args.size,
            key: if matches!(broker, Broker::Broky | Broker::Mqtt) { args.key.clone() } else { SUBJECT.to_owned() },
            keys: usize::from(args.keys),
            has_key_per_publisher: args.key_per_publisher,
            confirms: args.confirm,
            enqueues: args.enqueue,
            prints_marks: args.marks,
            length: args.messages.map_or(Length::Time(args.seconds), Length::Messages),
            warmup: args.warmup,
            stall: args.stall,
            rate: args.rate,
            seed: args.seed,
            batch_bytes,
            asked_batch_bytes: args.batch,
            run_messages,
            window_messages,
            burst_messages: args.burst,
            threads: args.threads.map_or(1, usize::from),
        })
    }

    /// Whether payloads are large enough for a [`super::check::Stamp`], which holds the message's sequence number and
    /// intended send time.
    pub(crate) fn is_stamped(&self) -> bool {
        self.size >= STAMP_BYTES
    }

    /// Whether each publisher has a window of its own, which holds one message.
    pub(crate) fn has_one_in_flight(&self) -> bool {
        matches!(self.mode, Mode::OneInFlight | Mode::Request)
    }

    /// The address of a broker that has only one server.
    pub(crate) fn address(&self) -> &str {
        self.addresses.first().map_or("", String::as_str)
    }

    /// Whether to record latencies. A throughput run records none. Under full load, latency is mostly time in queues,
    /// so it would reflect the size of `--window` rather than the broker.
    pub(crate) fn records_latency(&self) -> bool {
        self.mode != Mode::Throughput
    }
}

/// The nodes of a run without `--server`. An empty variable counts as unset.
fn default_servers() -> Vec<String> {
    let variable = std::env::var_os("BROKY_SERVER").unwrap_or_default();
    let variable = variable.to_string_lossy();
    let list = if variable.trim().is_empty() { "127.0.0.1:7400" } else { &variable };
    let mut servers = list.split(',').map(str::to_owned).collect();
    tidy(&mut servers);
    servers
}
