//! The end of a lossless stream, with several producers and consumers.

use std::fs;

use super::{Bus, RESIDUE, read_line, records, sorted_lines, wait_for_all};
use crate::process::{Signal, until};

#[test]
fn all_consumers_end_with_the_stream() {
    let bus = Bus::new("all-end");
    let consumers = [(), (), (), ()].map(|()| bus.join(&["--lossless", "consumer"]));
    // Suspend one consumer, so that it reads the end marker after the others have ended.
    consumers[2].stop();
    bus.produce(&["--lossless"], b"one chunk").wait().with_code(0);
    consumers[2].signal(Signal::CONT);
    let outputs = wait_for_all(consumers);
    assert!(outputs.iter().all(|ended| ended.code == Some(0)), "{outputs:?}");
    assert_eq!(sorted_lines(&outputs), [b"one chunk"]);
    assert_eq!(bus.names(), RESIDUE);
}

#[test]
fn stream_ends_with_its_last_producer() {
    let bus = Bus::new("last-producer");
    let mut consumer = bus.join(&["--lossless", "consumer"]);
    let last = bus.join(&["--lossless", "producer"]);
    for line in ["first\n", "second\n"] {
        bus.produce(&["--lossless"], line.as_bytes()).wait().with_code(0);
        assert_eq!(read_line(&mut consumer), line);
    }
    last.finish(b"last\n").with_code(0);
    assert_eq!(consumer.wait().with_code(0).stdout, b"last\n");
    assert_eq!(bus.names(), RESIDUE);
}

/// With `--end-at-first`, one producer ends the stream, as in the original filebus.
#[test]
fn producer_can_end_the_stream_of_the_others() {
    let bus = Bus::new("end-at-first");
    let consumer = bus.join(&["--lossless", "consumer"]);
    let mut other = bus.join(&["--lossless", "producer"]);
    let mut first = bus.start(&["--lossless", "producer", "--end-at-first"]);
    first.write(b"first\n");
    first.close_stdin();
    assert_eq!(consumer.wait().with_code(0).stdout, b"first\n");
    // The other producer continues with the next stream.
    other.write(b"other\n");
    other.close_stdin();
    assert_eq!(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout, b"other\n");
    other.wait().with_code(0);
}

#[test]
fn unread_end_stays_for_the_next_consumer() {
    let bus = Bus::new("streams");
    bus.produce(&["--lossless"], b"").wait().with_code(0);
    let mut next = bus.start(&["-v", "--lossless", "producer"]);
    next.write(b"next");
    next.close_stdin();
    next.until_said("the end of the previous stream");
    for output in [&b""[..], b"next"] {
        assert_eq!(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout, output);
    }
    next.wait().with_code(0);
    assert_eq!(bus.names(), RESIDUE);
}

/// The end of a killed producer is not the end of the stream. Another producer takes over.
#[test]
fn killed_producers_do_not_keep_the_stream_open() {
    let bus = Bus::new("killed-producers");
    let mut consumer = bus.join(&["--lossless", "consumer"]);
    let producers = [(), ()].map(|()| bus.join(&["--lossless", "producer"]));
    drop(producers);
    assert!(consumer.is_running());
    bus.produce(&["--lossless"], b"the rest").wait().with_code(0);
    assert_eq!(consumer.wait().with_code(0).stdout, b"the rest");
    assert_eq!(bus.names(), RESIDUE);
}

/// A producer that is killed while it ends the stream leaves an empty `FILE.__stream__`.
#[test]
fn incomplete_end_does_not_block_the_next_stream() {
    let bus = Bus::new("incomplete-end");
    let stream = bus.folder.join("bus.__stream__");
    let old = bus.join(&["--lossless", "consumer"]);
    fs::OpenOptions::new().write(true).truncate(true).open(&stream).unwrap();
    old.wait().with_code(0);
    let consumer = bus.join(&["--lossless", "consumer"]);
    let input = records('a', 1000);
    bus.produce(&["--lossless"], &input).wait().with_code(0);
    assert!(consumer.wait().with_code(0).stdout == input, "the copy differs");
    assert_eq!(bus.names(), RESIDUE);
}

/// Programs that clean /tmp remove old files.
#[test]
fn removed_files_are_made_again() {
    let bus = Bus::new("removed");
    let consumer = bus.join(&["--lossless", "consumer"]);
    let mut producer = bus.join(&["--lossless", "producer"]);
    for letter in ['a', 'b', 'c'] {
        let [stream, lock] = ["bus.__stream__", "bus.lock"].map(|name| bus.folder.join(name));
        until("the files are there", || (stream.exists() && lock.exists()).then_some(()));
        // Removing the lock file while a process holds the lock would let two processes change the files at once.
        let held = fs::File::open(&lock).unwrap();
        held.lock().unwrap();
        fs::remove_file(stream).unwrap();
        fs::remove_file(lock).unwrap();
        held.unlock().unwrap();
        producer.write(&records(letter, 2000));
    }
    producer.close_stdin();
    let expected = ['a', 'b', 'c'].map(|letter| records(letter, 2000)).concat();
    assert!(consumer.wait().with_code(0).stdout == expected, "the copy differs");
    producer.wait().with_code(0);
}
