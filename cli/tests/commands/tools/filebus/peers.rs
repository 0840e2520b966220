//! `broky filebus` shares FILE with an imitation of the original filebus.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use super::{Bus, RESIDUE, noise, read_line};
use crate::process::{Process, until};

/// The steps of the original filebus, on the thread of the test.
struct Original {
    file: PathBuf,
}

impl Original {
    fn on(bus: &Bus) -> Self {
        Self { file: bus.file() }
    }

    /// Publishes each chunk when FILE is gone. The last chunk is empty: this is the end marker.
    fn produce_lossless(&self, input: &[u8]) {
        for chunk in input.chunks(4096).chain([&[][..]]) {
            until("the last chunk is taken", || self.locked(|| (!self.file.exists()).then(|| self.replace(chunk))));
        }
    }

    /// Reads and removes FILE, until the end marker.
    fn consume_lossless(&self) -> Vec<u8> {
        let take = || fs::read(&self.file).ok().inspect(|_| fs::remove_file(&self.file).unwrap());
        let next = || until("there is a chunk", || self.locked(take));
        std::iter::repeat_with(next).take_while(|chunk| !chunk.is_empty()).flatten().collect()
    }

    fn produce_lossy(&self, chunk: &str) {
        self.locked(|| self.replace(chunk.as_bytes()));
    }

    /// Reads FILE when its inode number differs from `last`.
    fn consume_lossy(&self, last: &mut Option<u64>) -> String {
        let changed = || fs::metadata(&self.file).ok().map(|file| file.ino()).filter(|inode| Some(*inode) != *last);
        *last = Some(until("FILE has another inode", changed));
        self.locked(|| fs::read_to_string(&self.file).unwrap())
    }

    fn replace(&self, chunk: &[u8]) {
        let new = self.file.with_extension("__new__");
        fs::write(&new, chunk).unwrap();
        fs::rename(new, &self.file).unwrap();
    }

    fn locked<T>(&self, step: impl FnOnce() -> T) -> T {
        let lock = File::create(self.file.with_extension("lock")).unwrap();
        lock.lock().unwrap();
        let outcome = step();
        lock.unlock().unwrap();
        outcome
    }
}

#[test]
fn original_consumer_reads_our_lossless_stream() {
    let bus = Bus::new("peer-consumer");
    let input = noise(50_000);
    let producer = bus.produce(&["--lossless"], &input);
    assert!(Original::on(&bus).consume_lossless() == input, "the copy differs");
    producer.wait().with_code(0);
    assert_eq!(bus.names(), RESIDUE);
}

#[test]
fn our_consumers_read_a_lossless_stream_of_the_original() {
    let bus = Bus::new("peer-producer");
    let consumers = [(), (), ()].map(|()| bus.join(&["--lossless", "consumer"]));
    let input = noise(50_000);
    Original::on(&bus).produce_lossless(&input);
    let outputs = super::wait_for_all(consumers);
    assert!(outputs.iter().all(|ended| ended.code == Some(0)), "{outputs:?}");
    assert_eq!(outputs.iter().map(|ended| ended.stdout.len()).sum::<usize>(), input.len());
    assert_eq!(bus.names(), RESIDUE);
}

/// The end marker goes to the consumer of the original filebus.
#[test]
fn our_consumers_end_when_the_original_takes_the_marker() {
    let bus = Bus::new("peer-marker");
    let ours = [(), ()].map(|()| bus.join(&["--lossless", "consumer"]));
    ours.iter().for_each(Process::stop);
    let producer = bus.produce(&["--lossless"], b"chunk");
    assert_eq!(Original::on(&bus).consume_lossless(), b"chunk");
    producer.wait().with_code(0);
    for consumer in ours {
        consumer.signal(crate::process::Signal::CONT);
        assert_eq!(consumer.wait().with_code(0).stdout, b"");
    }
}

/// The original filebus writes its end marker while our producer still writes.
#[test]
fn producer_of_the_original_does_not_end_the_stream_of_ours() {
    let bus = Bus::new("peer-ends");
    let mut consumer = bus.join(&["--lossless", "consumer"]);
    let mut ours = bus.join(&["--lossless", "producer"]);
    Original::on(&bus).produce_lossless(b"theirs\n");
    assert_eq!(read_line(&mut consumer), "theirs\n");
    ours.write(b"ours\n");
    ours.close_stdin();
    assert_eq!(consumer.wait().with_code(0).stdout, b"ours\n");
    ours.wait().with_code(0);
    assert_eq!(bus.names(), RESIDUE);
}

#[test]
fn lossy_streams_work_with_the_original_in_both_directions() {
    let bus = Bus::new("peer-lossy");
    let mut ours = bus.join(&["consumer"]);
    let theirs = Original::on(&bus);
    let mut inode = None;
    for line in ["one\n", "two\n"] {
        theirs.produce_lossy(line);
        assert_eq!([read_line(&mut ours), theirs.consume_lossy(&mut inode)], [line, line]);
    }
    for line in ["three\n", "four\n"] {
        bus.produce(&[], line.as_bytes()).wait().with_code(0);
        assert_eq!([read_line(&mut ours), theirs.consume_lossy(&mut inode)], [line, line]);
    }
}
