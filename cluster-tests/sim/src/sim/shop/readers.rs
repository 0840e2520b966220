//! The readers of the shop's values. A read goes to any node, and asks for one key or for all.

use std::collections::BTreeMap;

use broky_delivery::Poll;
use broky_proto::error::Refusal;
use broky_proto::frame::Deframer;
use broky_proto::read;
use broky_proto::time::Timestamp;
use broky_proto::v1::{self, Delivery, Message, ValueResponse, start::Start};
use broky_shard::{PartOutcome, ReaderId};
use bytes::Bytes;
use prost::Message as _;

use super::linearizable::Floors;
use super::{PATIENCE, Target, VALUES};
use crate::sim::requests::Caller;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

const READS_MAX: usize = 6;
/// The writers use this many keys.
const KEYS: u64 = 6;

pub(super) struct Read {
    to: Target,
    until: Timestamp,
    floors: Floors,
    /// `None` for all keys.
    key: Option<Bytes>,
    stage: Stage,
}

enum Stage {
    /// The request with this number is on its way to the leaders.
    Asking(usize),
    /// The same for the request of a short list.
    Listing(usize),
    /// A read of all keys collects the values of its subscription.
    Collecting(ReaderId, BTreeMap<Bytes, Message>),
}

impl World {
    pub(super) fn step_reads(&mut self) {
        for read in std::mem::take(&mut self.shop.reads) {
            let rest = self.continue_read(read);
            self.shop.reads.extend(rest);
        }
        if !self.nemesis.is_calm {
            self.begin_read();
        }
    }

    /// Begins a read at any worker, unless too many are open.
    pub(super) fn begin_read(&mut self) {
        let node = usize::try_from(self.shop.rng.below(self.nodes.len() as u64)).unwrap();
        let shard = u16::try_from(self.shop.rng.below(self.options.shards)).unwrap();
        let to = (WorkerId { node, shard }, self.nodes[node].life);
        if self.shop.reads.len() >= READS_MAX || !self.answers(to) {
            return;
        }
        let key = self.shop.rng.chance(700).then(|| key(self.shop.rng.below(KEYS)));
        let number = usize::try_from(self.worker_mut(to.0).next()).unwrap();
        let vbuckets = all_values().current_vbuckets(self.vbuckets).unwrap();
        let ends = || read::ends(self.vbuckets, &vbuckets);
        let ((request, push), stage) = match &key {
            Some(key) => (read::value(Bytes::new(), key.clone()).unwrap(), Stage::Asking(number)),
            None if number.is_multiple_of(2) => (ends(), Stage::Asking(number)),
            None => (read::list(ends(), all_values().selection(vbuckets.len()).unwrap()), Stage::Listing(number)),
        };
        let until = self.now().plus(self.shop.rng.around(PATIENCE / 2));
        self.shop.reads.push(Read { to, until, floors: self.shop.linearizable.floors(), key, stage });
        self.push_at(to.0, request, push, Caller::Workload(number));
    }

    /// The read that waits for the request with this number.
    pub(in crate::sim) fn read_of(&self, at: WorkerId, number: usize) -> Option<usize> {
        let is_it = |read: &Read| matches!(read.stage, Stage::Asking(asked) | Stage::Listing(asked) if asked == number);
        self.shop.reads.iter().position(|read| read.to == (at, self.nodes[at.node].life) && is_it(read))
    }

    pub(in crate::sim) fn take_read_outcome(&mut self, at: usize, outcome: PartOutcome) {
        let read = self.shop.reads.remove(at);
        let worker = read.to.0;
        if let Err(refusal) = self.take_answer(read, outcome) {
            self.say(|| format!("a read at {worker} is refused: {refusal}"));
        }
    }

    fn take_answer(&mut self, read: Read, outcome: PartOutcome) -> Result<(), Refusal> {
        if let Some(key) = &read.key {
            let found = ValueResponse::decode(outcome.into_value()?.unwrap_or_default()).unwrap().value;
            self.check_read(&read.floors, key, found.as_ref());
        } else if let Stage::Listing(_) = read.stage {
            let Some(lists) = outcome.into_list()? else { return Ok(()) };
            let frame = self.worker_mut(read.to.0).core.shard.delivery().frame_of_list(&lists);
            let mut values = BTreeMap::new();
            assert!(collect(frame, &mut values), "a short list has no end");
            (0..KEYS).map(key).for_each(|key| self.check_read(&read.floors, &key, values.get(&key)));
        } else {
            let ends = outcome.into_ends()?;
            let reader = self.act(read.to.0, |shard, out, _| shard.open_subscription_after(all_values(), ends, out))?;
            let rest = self.continue_read(Read { stage: Stage::Collecting(reader, BTreeMap::new()), ..read });
            self.shop.reads.extend(rest);
        }
        Ok(())
    }

    /// Returns the read unless it has ended.
    fn continue_read(&mut self, mut read: Read) -> Option<Read> {
        let (at, life) = read.to;
        if !self.answers(read.to) {
            return (self.nodes[at.node].life == life && self.nodes[at.node].process.is_some()).then_some(read);
        }
        let is_late = read.until < self.now();
        let Stage::Collecting(reader, values) = &mut read.stage else { return (!is_late).then_some(read) };
        let reader = *reader;
        loop {
            match self.poll_subscription(at, reader) {
                Poll::Frame(frame) => {
                    if collect(frame, values) {
                        (0..KEYS).map(key).for_each(|key| self.check_read(&read.floors, &key, values.get(&key)));
                        break;
                    }
                }
                Poll::Pending if !is_late => return Some(read),
                Poll::Yield => {}
                Poll::Pending | Poll::Done | Poll::Ended(_) => break,
            }
        }
        self.act(at, |shard, out, _| shard.close_subscription(reader, out));
        None
    }

    fn check_read(&mut self, floors: &Floors, key: &Bytes, found: Option<&Message>) {
        self.checks.coverage.reads += 1;
        let sound = self.shop.linearizable.check(floors, key, found);
        self.judge(sound);
    }
}

fn key(number: u64) -> Bytes {
    format!("{VALUES}{number}").into()
}

fn all_values() -> v1::Open {
    let start = v1::Start { start: Some(Start::Latest(v1::Latest { all_keys: true, only_values: true })) };
    v1::Open { patterns: vec![format!("{VALUES}*").into()], start: Some(start), ..v1::Open::default() }
}

/// Adds the values of a frame. Returns whether they were the last ones.
fn collect(frame: Bytes, values: &mut BTreeMap<Bytes, Message>) -> bool {
    let mut deframer = Deframer::new(usize::MAX);
    deframer.push(frame);
    std::iter::from_fn(|| deframer.next_message().unwrap()).any(|encoded| {
        let delivery = Delivery::decode(encoded).unwrap();
        values.extend(delivery.retained.into_iter().map(|value| (value.key.clone(), value)));
        delivery.has_latest
    })
}
