//! `broky filebus` shares FILE with shell scripts that imitate the original filebus.

use std::process::Command;

use super::{Bus, RESIDUE, noise, read_line};
use crate::process::Process;

/// Copies stdin to FILE. Without input, the chunk is empty: this is the end marker.
const LOSSLESS_PRODUCER: &str = r#"
while :; do
    exec 9>"$FILE.lock"
    flock 9
    if [ ! -e "$FILE" ]; then
        dd bs=4096 count=1 iflag=fullblock status=none of="$FILE.__new__"
        mv "$FILE.__new__" "$FILE"
        [ -s "$FILE" ] || exit 0
    fi
    exec 9>&-
    sleep 0.01
done"#;

/// Copies FILE to stdout, and then removes it.
const LOSSLESS_CONSUMER: &str = r#"
while :; do
    exec 9>"$FILE.lock"
    flock 9
    if [ -s "$FILE" ]; then
        cat "$FILE" && rm "$FILE"
    elif [ -e "$FILE" ]; then
        rm "$FILE" && exit 0
    fi
    exec 9>&-
    sleep 0.01
done"#;

/// Replaces FILE with each line of stdin.
const LOSSY_PRODUCER: &str = r#"
while read -r line; do
    exec 9>"$FILE.lock"
    flock 9
    echo "$line" >"$FILE.__new__"
    mv "$FILE.__new__" "$FILE"
    exec 9>&-
done"#;

/// Copies each FILE with a new inode number.
const LOSSY_CONSUMER: &str = r#"
while :; do
    inode=$(stat -c %i "$FILE" 2>/dev/null)
    if [ "$inode" != "$last" ]; then
        exec 9>"$FILE.lock"
        flock 9
        cat "$FILE"
        exec 9>&-
        last=$inode
    fi
    sleep 0.01
done"#;

impl Bus {
    /// Starts a script of this module.
    fn start_peer(&self, script: &str) -> Process {
        let mut shell = Command::new("sh");
        Process::start(shell.args(["-c", script]).env_clear().env("PATH", "/usr/bin:/bin").env("FILE", self.file()))
    }
}

#[test]
fn original_consumer_reads_our_lossless_stream() {
    let bus = Bus::new("peer-consumer");
    let input = noise(50_000);
    let producer = bus.produce(&["--lossless"], &input);
    assert!(bus.start_peer(LOSSLESS_CONSUMER).wait().with_code(0).stdout == input, "the copy differs");
    producer.wait().with_code(0);
    assert_eq!(bus.names(), RESIDUE);
}

#[test]
fn our_consumers_read_a_lossless_stream_of_the_original() {
    let bus = Bus::new("peer-producer");
    let consumers = [(), (), ()].map(|()| bus.join(&["--lossless", "consumer"]));
    let input = noise(50_000);
    let mut producer = bus.start_peer(LOSSLESS_PRODUCER);
    producer.write(&input);
    producer.close_stdin();
    producer.wait().with_code(0);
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
    let peer = bus.start_peer(LOSSLESS_CONSUMER);
    bus.produce(&["--lossless"], b"chunk").wait().with_code(0);
    assert_eq!(peer.wait().with_code(0).stdout, b"chunk");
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
    let mut peer = bus.start_peer(LOSSLESS_PRODUCER);
    peer.write(b"theirs\n");
    peer.close_stdin();
    peer.wait().with_code(0);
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
    let mut theirs = bus.start_peer(LOSSY_CONSUMER);
    let mut peer = bus.start_peer(LOSSY_PRODUCER);
    for line in ["one\n", "two\n"] {
        peer.write(line.as_bytes());
        assert_eq!([read_line(&mut ours), read_line(&mut theirs)], [line, line]);
    }
    for line in ["three\n", "four\n"] {
        bus.produce(&[], line.as_bytes()).wait().with_code(0);
        assert_eq!([read_line(&mut ours), read_line(&mut theirs)], [line, line]);
    }
}
