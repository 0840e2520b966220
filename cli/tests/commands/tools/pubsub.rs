//! Tests of `pubmsg` and `submsg`.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use broky_cluster_tests::ledger::assert_once_and_in_order;

use crate::cluster::Cluster;
use crate::folder::folder;
use crate::lines::lines;
use crate::node::{ServedNode, free};
use crate::process::{Ended, Process, Signal, command, run, until};
use crate::tls::new_token;

const BROKY: &str = env!("CARGO_BIN_EXE_broky");

/// Starts `pubmsg`, and waits until it has locked its topic.
fn publisher(node: &ServedNode, args: &[&str]) -> Process {
    locked(node.run(&[&["pubmsg"], args].concat()))
}

fn locked(mut process: Process) -> Process {
    assert_eq!(process.read_line(), "\"Topic does exist\"\n", "{}", process.stderr());
    assert_eq!(process.read_line(), "\"locked topic\"\n", "{}", process.stderr());
    process
}

/// Publishes these bytes to a topic.
fn publish(node: &ServedNode, topic: &str, text: impl AsRef<[u8]>) {
    publisher(node, &[topic]).finish(text.as_ref()).with_code(0);
}

/// Starts `submsg`, and waits until it receives new lines.
fn reader(node: &ServedNode, args: &[&str]) -> Process {
    subscribed(node.run(&[&["submsg"], args].concat()))
}

fn subscribed(process: Process) -> Process {
    process.until_said("subscribed to");
    process
}

/// Reads lines and sorts them, because lines of different topics have no order.
fn read_sorted(reader: &mut Process, count: usize) -> String {
    let mut lines: Vec<_> = (0..count).map(|_| reader.read_line()).collect();
    lines.sort();
    lines.concat()
}

fn end(process: Process) -> Ended {
    process.end_by(Signal::TERM).with_code(0)
}

#[test]
fn lines_of_stdin_reach_attached_readers_only() {
    let node = ServedNode::start();
    publish(&node, "news", "before\n");
    let mut reader = reader(&node, &["news"]);
    publish(&node, "news", "one\n\ntwo");
    assert_eq!(reader.read(9), b"one\n\ntwo\n", "the last line gets a line end");
    assert_eq!(end(reader).stdout, b"");
    node.stop();
}

#[test]
fn each_of_three_readers_gets_every_line_in_order() {
    let node = ServedNode::start();
    let readers = [(), (), ()].map(|()| reader(&node, &["numbers"]));
    let numbers = lines(0..100_000);
    let readers = readers.map(|mut reader| {
        let bytes = numbers.len();
        std::thread::spawn(move || (reader.read(bytes), reader))
    });
    publish(&node, "numbers", &numbers);
    for thread in readers {
        let (read, reader) = thread.join().unwrap();
        assert!(read == numbers, "the output differs");
        end(reader);
    }
    node.stop();
}

#[test]
fn topic_has_one_publisher_until_it_is_killed() {
    let node = ServedNode::start();
    let first = publisher(&node, &["news"]);
    let other_topic = publisher(&node, &["weather"]);
    let refused = node.run(&["pubmsg", "news"]).wait().with_code(1);
    let holder = format!("process {} at ", first.id());
    assert!(refused.stderr.contains("Topic already being used"), "{}", refused.stderr);
    assert!(refused.stderr.contains(&holder), "{}", refused.stderr);
    first.end_by(Signal::KILL);
    drop(publisher(&node, &["news", "--wait", "30s"]));
    drop(other_topic);
    node.stop();
}

#[test]
fn lock_holds_on_every_node_and_ends_with_its_holder_and_node() {
    let names = ["a", "b", "c"];
    let mut cluster = Cluster::start(&names);
    cluster.until_replicated();
    // The worst case: the node that grants the lock dies together with the publisher.
    let record = "!system/group/pubmsg.baf.news";
    let explained = run(&["explain", record, "--partition", record, "--json", "--admin", cluster.admin(0)]);
    let explained: serde_json::Value = serde_json::from_slice(&explained.with_code(0).stdout).unwrap();
    let granting = names.iter().position(|name| explained["leader"] == *name).unwrap();
    let servers = [granting, (granting + 1) % 3].map(|at| cluster.nodes[at].address.clone());
    let start = |server: &String, args: &[&str]| {
        Process::start(&mut command(&[&["pubmsg", "news", "--server", server], args].concat()))
    };
    let holder = locked(start(&servers[0], &[]));
    start(&servers[1], &[]).wait().with_code(1).saying("Topic already being used");
    let node = cluster.nodes.remove(granting).process;
    node.signal(Signal::KILL);
    holder.signal(Signal::KILL);
    let died = Instant::now();
    let next = locked(start(&servers[1], &["--wait", "30s"]));
    eprintln!("the topic was free {:?} after the death of its publisher and node", died.elapsed());
    drop(next);
}

#[test]
fn static_list_decides_which_topics_exist() {
    let node = ServedNode::start();
    let list = folder("baf-topics").join("topics");
    fs::write(&list, "# our topics\nnews\n").unwrap();
    let list = ["--static", list.to_str().unwrap()];
    let mut all = reader(&node, &list);
    let mut some = reader(&node, &[&["unknown,news"], &list[..]].concat());
    node.run(&[&["pubmsg", "sport"], &list[..]].concat()).finish(b"").with_code(1).saying("Topic does not exist");
    node.run(&[&["submsg", "unknown"], &list[..]].concat()).wait().with_code(1).saying("No valid topics");
    publish(&node, "sport", "not in the list\n");
    for topic in ["baf-test", "news"] {
        publisher(&node, &[&[topic], &list[..]].concat()).finish(format!("{topic}\n").as_bytes()).with_code(0);
    }
    assert_eq!(read_sorted(&mut all, 2), "baf-test\nnews\n");
    assert_eq!(some.read_line(), "news\n");
    run(&["submsg", "--static", "/no/such/file"]).with_code(66).saying("/no/such/file");
    drop((all, some));
    node.stop();
}

#[test]
fn reader_selects_topics_with_a_list_or_exceptions() {
    let node = ServedNode::start();
    let selections =
        [&[][..], &[" a , ,b,"], &["a", "b"], &["-e", "a,b"], &["--exclude", "a", "b"], &["--prefix", "", "plain"]];
    let readers = selections.map(|args| reader(&node, args));
    for topic in ["a", "b", "c"] {
        publish(&node, topic, format!("{topic}\n"));
    }
    node.push_lines("plain", b"plain\n");
    let expected = ["a\nb\nc\n", "a\nb\n", "a\nb\n", "c\n", "c\n", "plain\n"];
    for (mut reader, expected) in readers.into_iter().zip(expected) {
        assert_eq!(read_sorted(&mut reader, expected.lines().count()), expected);
        assert_eq!(end(reader).stdout, b"");
    }
    node.stop();
}

#[test]
fn lines_of_several_topics_stay_whole_and_in_order() {
    let node = ServedNode::start();
    let mut reader = reader(&node, &[]);
    let topics = ["a", "b", "c"];
    let line = |topic: &str, n: u32| format!("{topic} {n} {}\n", topic.repeat(200));
    let mut publishers = topics.map(|topic| publisher(&node, &[topic]));
    for n in 0..300 {
        for (publisher, topic) in publishers.iter_mut().zip(topics) {
            // Each line arrives in two writes.
            let line = line(topic, n);
            publisher.write(&line.as_bytes()[..100]);
            publisher.write(&line.as_bytes()[100..]);
        }
    }
    let arrived = (0..900).map(|_| reader.read_line()).map(|read| (read[..1].to_owned(), read));
    assert_once_and_in_order(arrived, (0..300).flat_map(|n| topics.map(|topic| (topic.to_owned(), line(topic, n)))));
    drop((publishers, reader));
    node.stop();
}

#[test]
fn frozen_reader_affects_no_other_and_continues_after_a_notice() {
    let node = ServedNode::start_with(&["--memory", "16MiB", "--workers", "1"]);
    let mut frozen = reader(&node, &["news"]);
    frozen.stop();
    let mut other = reader(&node, &["news"]);
    let mut publisher = publisher(&node, &["news"]);
    let text = "x".repeat(1_000);
    let round = |n: usize| (0..1_000).map(|line| format!("{} {text}\n", n * 1_000 + line)).collect::<String>();
    // Publish more than the node's memory and all buffers up to the frozen reader can hold together.
    for n in 0..60 {
        let lines = round(n);
        publisher.write(lines.as_bytes());
        assert!(other.read(lines.len()) == lines.as_bytes(), "the other reader misses lines");
    }
    frozen.signal(Signal::CONT);
    let (mut read, mut last) = (0, None);
    while last != Some(59_999) {
        let line = frozen.read_line();
        let (number, rest) = line.split_once(' ').unwrap();
        assert_eq!(rest.trim_end(), text, "a line is not whole");
        let number: u64 = number.parse().unwrap();
        assert!(last.is_none_or(|last| last < number), "out of order");
        (read, last) = (read + 1, Some(number));
    }
    // The reported loss can be a little too high, because it includes evicted messages with other keys.
    until(&format!("the loss of {} lines is reported", 60_000 - read), || {
        let lost = lost_lines(&frozen.stderr());
        (60_000..60_100).contains(&(read + lost)).then_some(())
    });
    publisher.write(b"next\n");
    assert_eq!(frozen.read_line(), "next\n");
    drop((frozen, other, publisher));
    node.stop();
}

/// The number of lines in all notices of an overrun.
fn lost_lines(stderr: &str) -> u64 {
    let notices = stderr.lines().filter(|line| line.contains("overrun: "));
    notices.map(|line| line.split(' ').find_map(|word| word.parse::<u64>().ok()).unwrap()).sum()
}

/// A reader that is further behind than the buffer size gets a notice, and continues with new lines.
#[test]
fn buffer_size_limits_how_far_a_reader_is_behind() {
    let node = ServedNode::start();
    let mut reader = reader(&node, &["news", "--buffer-size", "16KiB"]);
    let text = "x".repeat(99);
    publish(&node, "news", format!("{text}\n").repeat(2_000));
    until("lines are lost", || (lost_lines(&reader.stderr()) >= 2_000 - 840).then_some(()));
    // Read everything that was in the pipe and in the buffer, until new lines arrive.
    let mut publisher = publisher(&node, &["news"]);
    let (mut old, mut published) = (0, 2_000);
    until("new lines arrive", || {
        while reader.unread_bytes() > 0 {
            let line = reader.read_line();
            if line == "new\n" {
                return Some(());
            }
            assert_eq!(line.trim_end(), text, "a line is not whole");
            old += 1;
        }
        publisher.write(b"new\n");
        published += 1;
        None
    });
    // The pipe of stdout takes 64 KiB, and the buffer 16 KiB. On a busy machine, the overrun can begin before the pipe
    // is full.
    assert!((1..=840).contains(&old), "{old} lines were in the pipe and the buffer");
    publisher.write(b"last\n");
    let mut read = old + 1;
    while reader.read_line() != "last\n" {
        read += 1;
    }
    until("exactly the missing lines are reported", || {
        (lost_lines(&reader.stderr()) == published - read).then_some(())
    });
    drop((publisher, reader));
    node.stop();
}

#[test]
fn raw_publishers_share_a_topic_and_their_writes_stay_whole() {
    let node = ServedNode::start();
    let mut reader = reader(&node, &["bytes", "--raw"]);
    let mut publishers = [(), ()].map(|()| node.run(&["pubmsg", "bytes", "--raw"]));
    const BLOCK: usize = 4_096;
    for _ in 0..50 {
        for (publisher, byte) in publishers.iter_mut().zip([0, b'\n']) {
            publisher.write(&[byte; BLOCK]);
        }
    }
    let read = reader.read(100 * BLOCK);
    assert!(read.chunks(BLOCK).all(|block| block.iter().all(|byte| *byte == block[0])), "writes are mixed");
    assert_eq!(read.iter().filter(|byte| **byte == 0).count(), 50 * BLOCK);
    for publisher in publishers {
        assert_eq!(publisher.finish(b"").with_code(0).stdout, b"");
    }
    // The stream has no end, and a later publisher continues it. A part of a line arrives at once.
    assert!(reader.is_running() && reader.unread_bytes() == 0);
    let mut next = node.run(&["pubmsg", "bytes", "--raw"]);
    next.write(b"part");
    assert_eq!(reader.read(4), b"part");
    drop((next, reader));
    node.stop();
}

#[test]
fn named_pipe_takes_lines_from_plain_shells() {
    let node = ServedNode::start();
    let mut reader = reader(&node, &["weather"]);
    let pipe = folder("baf-pipe").join("weather");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    // Like `pubmsg weather <> PIPE`: with both ends open, the pipe has no end between two writers.
    let stdin = OpenOptions::new().read(true).write(true).open(&pipe).unwrap();
    // systemd passes its pipes in non-blocking mode.
    rustix::io::ioctl_fionbio(&stdin, true).unwrap();
    let publisher = locked(Process::start_reading(&mut node.command(&["pubmsg", "weather"]), stdin.into()));
    for line in ["rain\n", "sun\n"] {
        File::options().write(true).open(&pipe).unwrap().write_all(line.as_bytes()).unwrap();
        // `unread_bytes` is what `select` and `poll` report.
        until("stdout is readable", || (reader.unread_bytes() > 0).then_some(()));
        assert_eq!(reader.read_line(), line);
    }
    drop((publisher, reader));
    node.stop();
}

#[test]
fn publisher_and_reader_continue_when_their_broker_is_started_anew() {
    let address = free();
    let node = ServedNode::start_with(&["--listen", &address]);
    let mut reader = reader(&node, &["news"]);
    let mut publisher = publisher(&node, &["news"]);
    publisher.write(b"one\n");
    assert_eq!(reader.read_line(), "one\n");
    drop(node);
    let node = ServedNode::start_with(&["--listen", &address]);
    publisher.write(b"two\n");
    // The first line arrives again if the node died before it confirmed the line to the publisher.
    let next = reader.read_line();
    let next = if next == "one\n" { reader.read_line() } else { next };
    assert_eq!(next, "two\n", "{}", reader.stderr());
    // A second publisher that starts before the first one has joined again would take the lock.
    node.until_members(1);
    node.run(&["pubmsg", "news", "--wait", "1ms"]).wait().with_code(1);
    drop((publisher, reader));
    node.stop();
}

#[test]
fn reader_ends_with_its_pipe_and_on_signals() {
    let node = ServedNode::start();
    let mut piped = reader(&node, &["news"]);
    piped.close_stdout();
    piped.wait().with_code(141);
    let interrupted = reader(&node, &["news"]);
    interrupted.end_by(Signal::INT).with_code(130);
    node.stop();
}

#[test]
fn stopped_publisher_publishes_only_the_whole_lines_that_it_read() {
    let node = ServedNode::start();
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 0)] {
        let mut reader = reader(&node, &["news"]);
        let mut publisher = publisher(&node, &["news"]);
        publisher.write(b"one\npart");
        assert_eq!(reader.read_line(), "one\n");
        publisher.signal(signal);
        let ended = publisher.wait().with_code(code);
        publish(&node, "news", "next\n");
        assert_eq!(reader.read_line(), "next\n");
        assert!(ended.stderr.contains("line 2 is incomplete"), "{}", ended.stderr);
        drop(reader);
    }
    node.stop();
}

#[test]
fn line_that_is_too_long_is_reported_and_the_others_arrive() {
    let node = ServedNode::start_with(&["--message-max", "1KiB"]);
    let mut reader = reader(&node, &["news"]);
    let ended =
        publisher(&node, &["news"]).finish(format!("one\n{}\ntwo\n", "x".repeat(1_025)).as_bytes()).with_code(1);
    assert!(ended.stderr.contains("line 2 has 1025 bytes"), "{}", ended.stderr);
    assert_eq!([reader.read_line(), reader.read_line()], ["one\n", "two\n"]);
    drop(reader);
    node.stop();
}

#[test]
fn commands_without_a_broker_end_with_69() {
    let address = free();
    for tool in ["pubmsg", "submsg"] {
        run(&[tool, "news", "--timeout", "0.3", "--server", &address]).with_code(69).saying(&address);
    }
}

#[test]
fn tools_run_through_their_links() {
    let node = ServedNode::start();
    let bin = folder("baf-links");
    run(&["tools", "link", bin.to_str().unwrap()]).with_code(0);
    let start = |tool: &str, args: &[&str]| {
        Process::start(Command::new(bin.join(tool)).args(args).env_clear().env("BROKY_SERVER", &node.address))
    };
    let mut reader = subscribed(start("submsg", &["news"]));
    let mut publisher = locked(start("pubmsg", &["news"]));
    publisher.write(b"one\n");
    assert_eq!(reader.read_line(), "one\n");
    publisher.finish(b"").with_code(0);
    drop(reader);
    node.stop();
}

/// Runs the first shell example of a section of docs/tools/pubmsg.md.
fn run_example(node: &ServedNode, section: &str) -> Ended {
    let folder = folder(&format!("baf-example-{section}"));
    let page = include_str!("../../../../docs/tools/pubmsg.md");
    let section = page.split(&format!("\n## {section}\n")).nth(1).unwrap();
    let example = section.split("```sh\n").nth(1).unwrap().split("```").next().unwrap();
    let path = format!("{}:/usr/bin:/bin", Path::new(BROKY).parent().unwrap().display());
    let mut shell = Command::new("sh");
    shell.args(["-c", example]).env_clear().env("PATH", path).env("BROKY_SERVER", &node.address);
    Process::start(shell.current_dir(folder)).wait().with_code(0)
}

#[test]
fn first_example_of_the_manual_prints_three_lines() {
    let node = ServedNode::start();
    let output = run_example(&node, "First command").text();
    assert_eq!(output.lines().filter(|line| line.starts_with("tick ")).count(), 3, "{output}");
    node.stop();
}

#[test]
fn named_pipe_of_the_manual_takes_the_output_of_echo() {
    let node = ServedNode::start();
    let output = run_example(&node, "A file instead of a device").text();
    assert!(output.ends_with("It rains.\n"), "{output}");
    node.stop();
}

#[test]
fn permissions_limit_who_publishes_and_reads_a_topic() {
    let folder = folder("permissions");
    let tokens = ["writer", "reader"].map(|user| {
        let (token, line) = new_token();
        (token, format!("[users.{user}]\n{line}"))
    });
    let [(writer, of_writer), (reader, of_reader)] = tokens;
    let writes = "push = [\"baf.news\"]\ngroups = [\"pubmsg.baf.news\"]\n";
    let text = format!("{of_writer}{writes}{of_reader}subscribe = [\"baf.news\"]\n");
    let file = folder.join("access.toml");
    fs::write(&file, text).unwrap();
    let node = ServedNode::start_with(&["--access", file.to_str().unwrap()]);
    let start = |args: &[&str], token: &str| Process::start(node.command(args).env("BROKY_TOKEN", token));

    let mut subscriber = subscribed(start(&["submsg", "news"], &reader));
    let mut publisher = locked(start(&["pubmsg", "news"], &writer));
    publisher.write(b"one\n");
    assert_eq!(subscriber.read_line(), "one\n");
    for (args, token) in [(["pubmsg", "other"], &writer), (["submsg", "other"], &reader), (["pubmsg", "news"], &reader)]
    {
        let refused = start(&args, token).wait().with_code(1);
        assert!(refused.stderr.contains("may not"), "{args:?}: {}", refused.stderr);
    }
    end(subscriber);
    node.stop();
}
