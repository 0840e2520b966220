//! Lossless streams: each byte arrives, and each chunk at one consumer.

use std::fs;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use super::{Bus, RESIDUE, noise, read_line, records, sorted_lines, wait_for_all};
use crate::process::{Platform, Process, on_each_platform};

on_each_platform!(twelve_bytes_arrive_with_both_kinds_of_reading);

#[test]
fn every_byte_arrives_and_only_the_lock_file_remains() {
    let bus = Bus::new("bytes");
    for size in [0, 1, 4096, 4097, 2 << 20] {
        let input = noise(size);
        let producer = bus.produce(&["--lossless"], &input);
        let consumer = bus.start(&["--lossless", "consumer"]);
        assert!(consumer.wait().with_code(0).stdout == input, "the copy of {size} bytes differs");
        producer.wait().with_code(0);
        assert_eq!(bus.names(), RESIDUE);
    }
}

/// The scenario from the tests of the original filebus.
fn twelve_bytes_arrive_with_both_kinds_of_reading(platform: Platform) {
    let bus = Bus::new(&format!("twelve-{}", platform.len()));
    for reading in [&[][..], &["--blocking-read"]] {
        let start = |args: &[&str]| Process::start(bus.command(args).envs(platform.to_vec()));
        let consumer = start(&["--back-pressure", "consumer"]);
        start(&[&["--back-pressure", "producer"], reading].concat()).finish(b"twelve bytes").with_code(0);
        assert_eq!(consumer.wait().with_code(0).stdout, b"twelve bytes");
    }
}

#[test]
fn producer_waits_until_its_chunk_is_taken() {
    let bus = Bus::new("waits");
    let mut producer = bus.produce(&["--lossless", "--block-size", "3", "--sleep-interval", "0.01"], b"onetwoend");
    for chunk in [b"one", b"two", b"end"] {
        bus.until_holds(chunk);
        // A correct producer does nothing now, so there is no event to wait for. A faulty one would replace FILE within
        // this sleep, which is ten times `--sleep-interval`. A slow machine cannot make this check fail.
        thread::sleep(Duration::from_millis(100));
        assert_eq!(fs::read(bus.file()).unwrap(), chunk);
        assert!(producer.is_running());
        fs::remove_file(bus.file()).unwrap();
    }
    producer.wait().with_code(0);
    bus.until_holds(b"");
}

#[test]
fn each_chunk_goes_to_one_of_the_consumers() {
    let bus = Bus::new("share");
    let consumers = [(), (), ()].map(|()| bus.join(&["--lossless", "consumer"]));
    let input = records('a', 500);
    bus.produce(&["--lossless", "--block-size", "8"], &input).wait().with_code(0);
    let outputs = wait_for_all(consumers);
    assert_eq!(sorted_lines(&outputs).concat(), input);
}

/// A chunk has two lines, so the lines of a whole chunk are neighbours in the output.
#[test]
fn chunks_of_several_producers_stay_whole() {
    let bus = Bus::new("producers");
    let consumer = bus.join(&["--lossless", "consumer"]);
    // All producers take part before one of them can end.
    let mut producers =
        ['a', 'b', 'c'].map(|letter| (letter, bus.join(&["--lossless", "--block-size", "16", "producer"])));
    for (letter, producer) in &mut producers {
        producer.write(&records(*letter, 200));
        producer.close_stdin();
    }
    for ended in wait_for_all(producers.map(|(_, producer)| producer)) {
        ended.with_code(0);
    }
    let output = consumer.wait().with_code(0).stdout;
    for letter in *b"abc" {
        let chunks = output.chunks(16).filter(|chunk| chunk[0] == letter);
        assert_eq!(chunks.flatten().copied().collect::<Vec<_>>(), records(char::from(letter), 200));
    }
}

/// The input does not end, and is shorter than a block.
#[test]
fn small_chunk_is_published_when_the_input_pauses() {
    let bus = Bus::new("pause");
    let mut consumer = bus.start(&["--lossless", "--sleep-interval", "0.2", "consumer"]);
    let mut producer = bus.start(&["--lossless", "--sleep-interval", "0.2", "producer"]);
    for line in ["first\n", "second\n"] {
        producer.write(line.as_bytes());
        assert_eq!(read_line(&mut consumer), line);
    }
    producer.close_stdin();
    consumer.wait().with_code(0);
}

/// Without inotify, each step would take the `--sleep-interval` of 1000 seconds.
#[test]
fn processes_notice_changes_without_polling() {
    let bus = Bus::new("events");
    let flags = ["--lossless", "--sleep-interval", "1000"];
    let consumers = [(), ()].map(|()| bus.join(&[&flags[..], &["consumer"]].concat()));
    // One consumer can get the whole input, so the input must fit in a pipe.
    let input = noise(50_000);
    bus.produce(&flags, &input).wait().with_code(0);
    let outputs = wait_for_all(consumers);
    assert_eq!(outputs.iter().map(|ended| ended.stdout.len()).sum::<usize>(), input.len());
}

#[cfg(target_os = "linux")]
#[test]
fn polling_works_without_events() {
    let bus = Bus::new("polling");
    let uses_events = |process: &Process| {
        let links = fs::read_dir(format!("/proc/{}/fd", process.id())).unwrap().map(|entry| entry.unwrap().path());
        links.filter_map(|link| fs::read_link(link).ok()).any(|target| target.to_string_lossy().contains("inotify"))
    };
    assert!(uses_events(&bus.join(&["--lossless", "consumer"])));
    let flags = ["--lossless", "--no-file-monitoring", "--sleep-interval", "0.01"];
    let consumer = bus.join(&[&flags[..], &["consumer"]].concat());
    assert!(!uses_events(&consumer));
    let input = noise(20_000);
    bus.produce(&flags, &input).wait().with_code(0);
    assert!(consumer.wait().with_code(0).stdout == input, "the copy differs");
}

#[test]
fn chunks_of_the_bash_mode_are_whole_lines() {
    let bus = Bus::new("lines");
    let producer =
        bus.produce(&["--lossless", "--impl", "bash", "--block-size", "8"], b"one\ntwo\nthree\nfourteen\nend");
    for chunk in [&b"one\ntwo\n"[..], b"three\n", b"fourteen\n", b"end"] {
        bus.until_holds(chunk);
        fs::remove_file(bus.file()).unwrap();
    }
    producer.wait().with_code(0);
}

/// Other tests read stdin from files and pipes.
#[cfg(target_os = "linux")]
#[test]
fn stdin_can_be_a_socket_or_a_terminal() {
    use std::io::Write as _;

    use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

    let bus = Bus::new("stdin");
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    let mut socket = bus.command(&["--lossless", "producer", "--blocking-read"]);
    let socket = Process::start_reading(&mut socket, std::os::fd::OwnedFd::from(theirs).into());
    ours.write_all(b"from a socket\n").unwrap();
    drop(ours);
    assert_eq!(bus.start(&["--lossless", "consumer"]).wait().with_code(0).stdout, b"from a socket\n");
    socket.wait().with_code(0);

    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let mut keyboard = fs::File::from(openpt(flags).unwrap());
    unlockpt(&keyboard).unwrap();
    let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
    let producer = Process::start_reading(&mut bus.command(&["--lossless", "producer"]), terminal.into());
    keyboard.write_all(b"typed\n").unwrap();
    let mut consumer = bus.start(&["--lossless", "consumer"]);
    assert_eq!(read_line(&mut consumer), "typed\n");
    // Ctrl-D ends the input.
    keyboard.write_all(b"\x04").unwrap();
    consumer.wait().with_code(0);
    producer.wait().with_code(0);
}
