//! Generates valid histories. A tiny model of a broker, with producers, readers and faults, writes them. The model
//! never violates an invariant.
//!
//! The checker must pass a generated history, and must fail it after a test has changed one record. Generated histories
//! also serve to measure the checker's speed and memory. The generator hands over each record at once, so that it needs
//! little memory itself.
//!
//! All randomness comes from a seed: the same options generate the same history.

mod cluster;
mod readers;

use broky_proto::id::{Epoch, Lineage, Offset, ProducerId, Sequence, Token, VBucketCount, VBucketId};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use self::cluster::Nodes;
use self::readers::Reader;
use crate::history::{
    End, Event, Expectations, Hash64, Heal, HexBytes, HistoryError, Nanos, Position, PushFail, PushInvoke, PushOk,
    PushUnknown, ReaderRole, Record, Run,
};

/// Keys of messages. A filtered reader subscribes to one of these keys.
const KEYS: [&str; 4] = ["orders.new", "orders.paid", "stock", "audit"];
const CLUSTER: &str = "c1";
/// Maximum number of messages that producers push between two rounds of reads and faults.
const ROUND_MAX: u64 = 64;

/// Options for a generated history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Generate {
    /// The number of pushed messages.
    pub pushes: u64,
    /// The number of vbuckets.
    pub vbuckets: VBucketCount,
    /// The number of producers. Each producer records its pushes as a separate process.
    pub producers: u32,
    /// The number of readers of all keys. Each reader records its deliveries as a separate process.
    pub readers: u32,
    /// The number of readers of one key. Each reader records its deliveries as a separate process.
    pub filtered: u32,
    /// The number of slow readers. Slow readers miss most messages and get gap notices.
    pub slow: u32,
    /// The number of times that a single node is killed.
    pub kills: u32,
    /// The number of times that all nodes die at once.
    pub total_losses: u32,
    /// The seed of all randomness.
    pub seed: u64,
}

/// The number of the process that writes a record. The supervisor, which starts and stops the nodes, has the number 0.
/// Its first record is the run's header.
pub type Process = usize;

/// Generates a history, and passes each record to `sink`, in order of time.
///
/// # Errors
/// When the sink fails.
pub fn generate(
    options: &Generate,
    sink: impl FnMut(Process, &Record<'_>) -> Result<(), HistoryError>,
) -> Result<(), HistoryError> {
    World::new(options, sink).run()
}

/// The number of processes that write the records of a generated history.
#[must_use]
pub fn processes(options: &Generate) -> usize {
    1 + [options.producers, options.readers, options.filtered, options.slow, 1].iter().sum::<u32>() as usize
}

/// A stored message.
#[derive(Clone, Copy, Debug)]
struct Stored {
    producer: ProducerId,
    sequence: Sequence,
    epoch: Epoch,
    key: u8,
}

impl Stored {
    fn crc32(&self) -> u32 {
        let mixed = self.hash64().0 >> 32;
        u32::try_from(mixed).unwrap_or_default()
    }

    /// A stand-in for the hash of the payload, because the model has no payloads. It differs for each message.
    fn hash64(&self) -> Hash64 {
        let mut mixed = self.producer.0 << 40 ^ self.sequence.0;
        for _ in 0..2 {
            mixed = (mixed ^ mixed >> 31).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        Hash64(mixed)
    }
}

/// The log of one vbucket.
#[derive(Clone, Debug)]
struct Log {
    partition: String,
    lineage: Lineage,
    epoch: Epoch,
    base: Offset,
    stored: Vec<Stored>,
}

impl Log {
    fn end(&self) -> Offset {
        self.base.plus(self.stored.len() as u64)
    }

    fn at(&self, offset: Offset) -> Option<&Stored> {
        self.stored.get(usize::try_from(offset.since(self.base)).ok()?)
    }
}

struct World<'o, S> {
    options: &'o Generate,
    sink: S,
    rng: SmallRng,
    now: Nanos,
    logs: Vec<Log>,
    sequences: Vec<u64>,
    readers: Vec<Reader>,
    nodes: Nodes,
}

impl<'o, S: FnMut(Process, &Record<'_>) -> Result<(), HistoryError>> World<'o, S> {
    fn new(options: &'o Generate, sink: S) -> Self {
        let log = |vbucket: VBucketId| Log {
            partition: partition(options.vbuckets, vbucket),
            lineage: Lineage(0),
            epoch: Epoch(0),
            base: Offset::ZERO,
            stored: Vec::new(),
        };
        Self {
            options,
            sink,
            rng: SmallRng::seed_from_u64(options.seed),
            now: Nanos(0),
            logs: options.vbuckets.iter().map(log).collect(),
            sequences: vec![0; options.producers as usize],
            readers: readers::of(options),
            nodes: Nodes::default(),
        }
    }

    fn run(mut self) -> Result<(), HistoryError> {
        let faults = self.options.kills + self.options.total_losses;
        self.write(0, Event::Run(self.head()))?;
        self.found()?;
        // Spread the faults evenly over the pushes.
        let every = (self.options.pushes / u64::from(faults + 1)).max(1);
        let (mut pushed, mut done) = (0, 0);
        while pushed < self.options.pushes {
            if done < faults && pushed >= every * u64::from(done + 1) {
                if done < self.options.kills {
                    self.kill_one()?;
                } else {
                    self.kill_all()?;
                }
                done += 1;
            }
            let round = ROUND_MAX.min(every).min(self.options.pushes - pushed);
            (0..round).try_for_each(|_| self.push())?;
            pushed += round;
            self.read()?;
        }
        self.write(0, Event::Heal(Heal {}))?;
        self.finish_reading()?;
        self.write(0, Event::End(End {}))
    }

    fn head(&self) -> Run {
        let Generate { kills, total_losses, slow, seed, .. } = *self.options;
        let faults = [("kill", kills), ("kill-all", total_losses)];
        let faults = faults.iter().filter(|(_, count)| *count > 0).map(|(kind, _)| (*kind).to_owned());
        let expect = Expectations {
            unrecorded_messages: false,
            leader_change: kills > 0,
            total_loss: total_losses > 0,
            evictions: slow > 0,
        };
        Run {
            run: format!("generated-{seed}"),
            scenario: "generated".to_owned(),
            seed,
            options: format!("{:?}", self.options),
            vbuckets: u32::from(self.options.vbuckets.get()),
            replicas: Some(3),
            faults: faults.collect(),
            expect,
            min_acked_during_faults: 1,
        }
    }

    /// Pushes one message and records its outcome. The broker rejects a few pushes, and a few outcomes are unknown.
    fn push(&mut self) -> Result<(), HistoryError> {
        let producer = self.rng.random_range(0..self.options.producers);
        let at = self.rng.random_range(0..self.logs.len());
        let key = self.rng.random_range(0..4_u8);
        let luck = self.rng.random_range(0..1_000_u32);
        let process = 1 + producer as usize;
        let (Some(last), Some(log)) = (self.sequences.get_mut(producer as usize), self.logs.get_mut(at)) else {
            return Ok(());
        };
        *last += 1;
        let (producer, sequence) = (ProducerId(u64::from(producer) + 1), Sequence(*last));
        let message = Stored { producer, sequence, epoch: log.epoch, key };
        let invoke = PushInvoke {
            producer,
            sequence,
            key: key_of(key).into(),
            key_partition: HexBytes(log.partition.clone().into_bytes()),
            len: 100,
            crc32: message.crc32(),
            hash64: message.hash64(),
            plain: false,
        };
        let (lineage, epoch, offset) = (log.lineage, log.epoch, log.end());
        let (is_stored, is_known) = (luck != 0 && luck != 1, luck > 1 && luck != 2);
        if is_stored {
            log.stored.push(message);
        }
        self.write(process, Event::PushInvoke(invoke))?;
        let vbucket = VBucketId(u16::try_from(at).unwrap_or_default());
        let position = Position { cluster: CLUSTER.into(), vbucket, lineage, epoch, offset };
        let outcome = match (is_known, is_stored) {
            (true, _) => Event::PushOk(PushOk { producer, sequence, position: Some(position), leader: None }),
            (false, false) if luck == 0 => Event::PushFail(PushFail { producer, sequence, code: "NOT_LEADER".into() }),
            (false, _) => Event::PushUnknown(PushUnknown { producer, sequence, code: "UNKNOWN".into() }),
        };
        self.write(process, outcome)
    }

    fn write(&mut self, process: Process, event: Event<'_>) -> Result<(), HistoryError> {
        self.now.0 += self.rng.random_range(100..2_000);
        (self.sink)(process, &Record { t_ns: self.now, event })
    }
}

fn key_of(key: u8) -> &'static str {
    KEYS.get(usize::from(key)).copied().unwrap_or_default()
}

/// Finds a key_partition that hashes to `vbucket`.
fn partition(vbuckets: VBucketCount, vbucket: VBucketId) -> String {
    let names = (0_u32..).map(|number| format!("p{number}"));
    let mut own = names.filter(|name| vbuckets.vbucket_of(Token::of(name.as_bytes(), b"")) == vbucket);
    own.next().unwrap_or_default()
}

fn role_name(role: ReaderRole) -> &'static str {
    match role {
        ReaderRole::Plain => "reader",
        ReaderRole::Slow => "slow",
        ReaderRole::Final => "final",
        ReaderRole::Dump => "dump",
    }
}
