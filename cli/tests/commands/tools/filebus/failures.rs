//! Killed processes, closed pipes, signals and files that cannot be used.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::{Bus, RESIDUE, noise, read, read_line, records};
use crate::process::{Process, Signal, command, until};

/// Size of a chunk that does not fit in a pipe. So its consumer blocks before the acknowledgement.
const LARGE: usize = 1 << 20;

#[test]
fn chunk_of_a_failed_consumer_goes_to_the_next_one() {
    let bus = Bus::new("failed-consumer");
    let input = noise(LARGE + 1);
    let producer = bus.produce(&["--lossless", "--block-size", "1MiB"], &input);
    let mut closed = bus.start(&["--lossless", "consumer"]);
    read(&mut closed, 1000);
    closed.close_stdout();
    closed.wait().with_code(141);
    let mut killed = bus.start(&["--lossless", "consumer"]);
    read(&mut killed, 1000);
    drop(killed);
    assert!(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout == input, "the copy differs");
    producer.wait().with_code(0);
}

/// `consumer | head -1` ends with `head`, even if there is no next chunk.
#[test]
fn lossy_consumer_ends_when_its_reader_ends() {
    let bus = Bus::new("reader-ends");
    let mut consumer = bus.join(&["consumer"]);
    consumer.close_stdout();
    let ended = consumer.wait().with_code(141);
    assert!(!ended.stderr.contains("cannot"), "{}", ended.stderr);
}

/// After `consumer | head -1` on a stream of one line, the next stream works.
#[test]
fn lossless_consumer_takes_the_end_after_its_reader_has_left() {
    let bus = Bus::new("reader-has-all");
    for line in ["one\n", "two\n"] {
        let mut consumer = bus.join(&["--lossless", "consumer"]);
        let mut producer = bus.join(&["--lossless", "producer"]);
        producer.write(line.as_bytes());
        assert_eq!(read_line(&mut consumer), line);
        consumer.close_stdout();
        producer.finish(b"").with_code(0);
        consumer.wait().with_code(0);
        assert_eq!(bus.names(), RESIDUE);
    }
}

/// Each consumer is killed at a different moment.
#[test]
fn no_chunk_is_lost_when_consumers_are_killed() {
    let bus = Bus::new("killed-consumers");
    let input = records('a', 700);
    let mut producer = bus.start(&["--lossless", "--block-size", "8", "producer"]);
    let mut output = Vec::new();
    for (number, part) in input.chunks(560).enumerate() {
        producer.write(part);
        let mut consumer = bus.start(&["--lossless", "consumer"]);
        output.extend(read(&mut consumer, 8 * (1 + 7 * number)));
        consumer.signal(Signal::KILL);
        output.extend(consumer.wait().stdout);
    }
    producer.close_stdin();
    output.extend(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout);
    producer.wait().with_code(0);
    let different: BTreeSet<_> = output.chunks(8).collect();
    assert!(different.into_iter().flatten().copied().eq(input), "a chunk is missing");
}

#[test]
fn chunk_of_a_killed_producer_stays() {
    let bus = Bus::new("killed-producer");
    let mut killed = bus.start(&["--lossless", "producer"]);
    killed.write(b"one\n");
    bus.until_holds(b"one\n");
    drop(killed);
    // An incomplete chunk of a killed producer.
    fs::write(bus.folder.join("bus.__new__"), "incompl").unwrap();
    let next = bus.produce(&["--lossless"], b"two\n");
    assert_eq!(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout, b"one\ntwo\n");
    next.wait().with_code(0);
    assert_eq!(bus.names(), RESIDUE);
}

#[cfg(target_os = "linux")]
#[test]
fn signals_end_every_process_and_the_stream_remains() {
    let bus = Bus::new("signals");
    let join = |args: &[&str]| bus.joined(Process::start(bus.command(&["-v"]).args(args)));
    for signal in [Signal::INT, Signal::TERM] {
        let idle = join(&["--lossless", "consumer"]);
        let lossy = join(&["consumer"]);
        let reading = join(&["--lossless", "producer"]);
        for process in [idle, lossy, reading] {
            process.signal(signal);
            assert_eq!(process.wait().code, None, "the signal kills the process");
        }
    }
    let input = noise(10_000);
    let waiting = bus.produce(&["--lossless"], &input);
    bus.until_holds(&input[..4096]);
    assert_eq!(waiting.end_by(Signal::TERM).code, None);
    let next = bus.produce(&["--lossless"], b"next");
    let expected = [&input[..4096], b"next"].concat();
    assert!(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout == expected, "the copy differs");
    next.wait().with_code(0);
}

/// Runs a lossless producer and a consumer that must fail. Returns their messages.
fn errors(file: &Path, code: i32) -> [String; 2] {
    ["producer", "consumer"].map(|side| {
        Process::start(command(&["filebus", "--lossless", side, "--filename"]).arg(file))
            .finish(b"")
            .with_code(code)
            .stderr
    })
}

#[test]
fn unusable_files_are_named_with_the_cause() {
    let bus = Bus::new("unusable");
    for error in errors(&bus.folder.join("missing/bus"), 74) {
        assert!(error.contains("unusable") && error.contains("/missing: No such file or directory"), "{error}");
    }
    for error in errors(&bus.folder, 2) {
        assert!(error.contains("is not a regular file"), "{error}");
    }
    fs::create_dir(bus.folder.join("bus.lock")).unwrap();
    for error in errors(&bus.file(), 74) {
        assert!(error.contains("cannot lock") && error.contains("bus.lock: Is a directory"), "{error}");
    }
    fs::remove_dir(bus.folder.join("bus.lock")).unwrap();
    fs::write(bus.folder.join("bus.__stream__"), "a text of the user").unwrap();
    for error in errors(&bus.file(), 74) {
        assert!(error.contains("bus.__stream__ belongs to another program"), "{error}");
    }
}

#[test]
fn removed_folder_ends_waiting_consumers() {
    let bus = Bus::new("no-folder");
    let consumers = [bus.join(&["--lossless", "consumer"]), bus.join(&["consumer"])];
    // The lossless consumer can create its files again before the folder is removed.
    until("the folder is removed", || fs::remove_dir_all(&bus.folder).ok());
    for consumer in consumers {
        let error = consumer.wait().with_code(74).stderr;
        assert!(error.contains("No such file or directory"), "{error}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn full_stdout_leaves_the_chunk_in_place() {
    let bus = Bus::new("full");
    let producer = bus.produce(&["--lossless"], b"chunk");
    let mut full = bus.command(&["--lossless", "consumer"]);
    let ended = full.stdout(fs::OpenOptions::new().write(true).open("/dev/full").unwrap()).output().unwrap();
    assert_eq!(ended.status.code(), Some(74));
    let error = String::from_utf8(ended.stderr).unwrap();
    assert!(error.contains("cannot write to stdout: No space left on device"), "{error}");
    assert_eq!(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout, b"chunk");
    producer.wait().with_code(0);
}

#[test]
fn file_names_can_have_any_bytes() {
    let bus = Bus::new("names");
    for name in [&b"with a blank"[..], b"not \xff text", b"-", b"line\nend"] {
        let file = bus.folder.join(OsStr::from_bytes(name));
        let start = |side| Process::start(command(&["filebus", "--lossless", side]).arg("--filename").arg(&file));
        let mut producer = start("producer");
        producer.write(name);
        producer.close_stdin();
        assert_eq!(start("consumer").wait().with_code(0).stdout, name);
        producer.wait().with_code(0);
    }
}

#[test]
fn consumer_ends_when_stdout_is_a_closed_socket() {
    let bus = Bus::new("closed-socket");
    Process::start_with_closed_socket(&mut bus.command(&["consumer"])).wait().with_code(141);
}
