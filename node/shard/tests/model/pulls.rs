//! Tests the copies that a shard makes for a crowd of new subscribers at a busy worker.

use std::collections::VecDeque;

use broky_delivery::Poll;
use broky_proto::frame::PREFIX_LEN;
use broky_proto::v1::{self, start::Start};
use broky_shard::{Outbox, Post, ReaderId, Shard};
use prost::Message as _;

use crate::world::{MESSAGE_BYTES_MAX, World};

const READERS: usize = 400;
const VALUE_BYTES: usize = MESSAGE_BYTES_MAX / 2;
/// The only vbucket lies at the first shard.
const OWNER: usize = 0;
const HOME: usize = 1;

struct Workers {
    shards: Vec<Shard>,
    inboxes: [VecDeque<Post>; 2],
}

impl Workers {
    fn with_value() -> Self {
        let mut world = World::new(2, 1, 1 << 20);
        let payload = vec![0; VALUE_BYTES].into();
        let value = v1::Message { key: "large".into(), payload, retain: true, ..v1::Message::default() };
        world.push(v1::PushRequest { messages: vec![value], ..v1::PushRequest::default() });
        world.settle();
        Self { shards: world.shards, inboxes: Default::default() }
    }

    fn act<T>(&mut self, shard: usize, act: impl FnOnce(&mut Shard, &mut Outbox) -> T) -> T {
        let mut out = Outbox::default();
        let done = act(&mut self.shards[shard], &mut out);
        for (to, post) in self.shards[shard].take_posts(&|| 0, &mut out) {
            self.inboxes[usize::from(to.0)].push_back(post);
        }
        done
    }

    fn hear(&mut self, shard: usize) {
        while let Some(post) = self.inboxes[shard].pop_front() {
            self.act(shard, |shard, out| shard.handle_post(&|| 0, post, out));
        }
    }

    /// The number of values that are ready for a reader.
    fn read(&mut self, id: ReaderId) -> usize {
        let mut values = 0;
        while let Poll::Frame(frame) = self.act(HOME, |shard, out| shard.poll_subscription(&|| 0, id, out)) {
            values += v1::Delivery::decode(frame.slice(PREFIX_LEN..)).unwrap().retained.len();
        }
        values
    }
}

#[test]
fn few_copies_wait_for_a_busy_worker_and_each_remaining_reader_gets_its_value() {
    let mut workers = Workers::with_value();
    let start = Some(v1::Start { start: Some(Start::Latest(v1::Latest::default())) });
    let open = v1::Open { patterns: vec!["*".into()], start, credit: 1_000, ..v1::Open::default() };
    let subscribe = |_| workers.act(HOME, |shard, out| shard.open_subscription(open.clone(), out)).unwrap();
    let mut readers: Vec<(ReaderId, usize)> = (0..READERS).map(subscribe).map(|id| (id, 0)).collect();

    for round in 0..100 {
        workers.hear(OWNER);
        workers.hear(HOME);
        let mut arrived_bytes = 0;
        for (id, received) in &mut readers {
            let more = workers.read(*id);
            *received += more;
            arrived_bytes += more * VALUE_BYTES;
        }
        assert!(arrived_bytes < 3 << 20, "{arrived_bytes} bytes have waited in round {round}");
        if round == 3 {
            // Readers leave while their answers are on their way, and while their pulls wait.
            workers.hear(OWNER);
            for (id, _) in readers.drain(..READERS / 2) {
                workers.act(HOME, |shard, out| shard.close_subscription(id, out));
            }
        }
    }
    assert!(readers.iter().all(|(_, received)| *received == 1));
}
