//! Lossy streams: each consumer gets the newest chunk.

use std::fs;
use std::thread;
use std::time::Duration;

use super::{Bus, noise, read, read_line};
use crate::process::{Process, Signal, command_after, until};

/// Each chunk repeats one letter 1000 times. So after a partial chunk, the letter in the output changes at a position
/// that is no multiple of 1000.
#[test]
fn consumer_gets_only_whole_chunks_and_the_newest_one() {
    let bus = Bus::new("flood");
    let copy = bus.folder.join("copy");
    let file = bus.file();
    let args = ["filebus", "-v", "--filename", file.to_str().unwrap(), "consumer"];
    let mut consumer = bus.joined(Process::start(&mut command_after(&format!("exec >{copy:?}"), &args)));
    let flood = |letter: u8| bus.produce(&["--block-size", "1000"], &vec![letter; 1_000_000]);
    // A producer that waits for consumers would not end before the deadline.
    for producer in [flood(b'a'), flood(b'b')] {
        producer.wait().with_code(0);
    }
    flood(b'c').wait().with_code(0);
    let output = until("the newest chunk arrives", || {
        let copy = fs::read(&copy).unwrap();
        (copy.ends_with(b"c") && copy.len().is_multiple_of(1000)).then_some(copy)
    });
    let is_whole = |chunk: &[u8]| chunk.iter().all(|byte| *byte == chunk[0]);
    assert!(output.chunks(1000).all(is_whole), "a chunk is divided");
    assert!(consumer.is_running());
}

#[test]
fn every_consumer_gets_every_chunk_of_a_slow_stream() {
    let bus = Bus::new("slow");
    let mut producer = bus.join(&["--sleep-interval", "0.02", "producer"]);
    let mut consumers = [(), (), ()].map(|()| bus.join(&["--sleep-interval", "0.02", "consumer"]));
    for number in 0..10 {
        producer.write(format!("{number}\n").as_bytes());
        for consumer in &mut consumers {
            assert_eq!(read_line(consumer), format!("{number}\n"));
        }
    }
}

#[test]
fn late_consumer_gets_the_current_chunk_and_stays() {
    let bus = Bus::new("late");
    bus.produce(&[], b"old\n").wait().with_code(0);
    bus.produce(&[], b"current\n").wait().with_code(0);
    let mut consumer = bus.start(&["consumer"]);
    assert_eq!(read_line(&mut consumer), "current\n");
    bus.produce(&[], b"next\n").wait().with_code(0);
    assert_eq!(read_line(&mut consumer), "next\n");
    assert!(consumer.is_running());
}

/// The newest FILE often gets the inode number of the one that the consumer has read.
#[test]
fn suspended_consumer_gets_the_newest_chunk() {
    let bus = Bus::new("suspended");
    let mut consumer = bus.start(&["consumer"]);
    for newest in ["2\n", "4\n", "6\n"] {
        bus.produce(&[], b"read\n").wait().with_code(0);
        assert_eq!(read_line(&mut consumer), "read\n");
        consumer.stop();
        for line in ["missed\n", newest] {
            bus.produce(&[], line.as_bytes()).wait().with_code(0);
        }
        consumer.signal(Signal::CONT);
        assert_eq!(read_line(&mut consumer), newest);
    }
}

#[test]
fn lossy_consumer_takes_nothing_from_a_lossless_stream() {
    let bus = Bus::new("eavesdropper");
    let mut eavesdroppers = [(), ()].map(|()| bus.start(&["consumer"]));
    let input = noise(20_000);
    let producer = bus.produce(&["--lossless", "--block-size", "1000"], &input);
    for eavesdropper in &mut eavesdroppers {
        assert_eq!(read(eavesdropper, 1000), input[..1000]);
    }
    let consumer = bus.start(&["--lossless", "consumer"]);
    // A suspended lossy consumer must not stop the lossless stream.
    eavesdroppers[0].stop();
    assert!(consumer.wait().with_code(0).stdout == input, "the copy differs");
    producer.wait().with_code(0);
    eavesdroppers[0].signal(Signal::CONT);
    assert!(eavesdroppers.iter_mut().all(|eavesdropper| eavesdropper.is_running()));
}

#[test]
fn lossy_consumer_notices_changes_without_polling() {
    let bus = Bus::new("lossy-events");
    let mut consumer = bus.join(&["--sleep-interval", "1000", "consumer"]);
    for line in ["one\n", "two\n"] {
        bus.produce(&[], line.as_bytes()).wait().with_code(0);
        assert_eq!(read_line(&mut consumer), line);
    }
}

/// A lossy consumer must work without write permission.
#[test]
fn lossy_consumer_changes_no_files() {
    let bus = Bus::new("read-only");
    fs::write(bus.file(), "chunk\n").unwrap();
    let mut consumer = bus.start(&["--sleep-interval", "0.01", "consumer"]);
    assert_eq!(read_line(&mut consumer), "chunk\n");
    // Give the consumer time to check FILE several more times.
    thread::sleep(Duration::from_millis(50));
    assert_eq!(bus.names(), ["bus"]);
}
