//! Nanoseconds of CPU time per message: read, assign, acknowledge, and store.
//!
//! Run it with `cargo bench -p broky-group`. Messages arrive in runs of 64 over 64 vbuckets. Each member acknowledges
//! after 16 runs, so that about a thousand messages are outstanding.

#![expect(
    clippy::print_stdout,
    clippy::expect_used,
    reason = "a benchmark writes to its terminal, and stops at errors"
)]

use std::collections::VecDeque;
use std::time::Duration;

use broky_group::{Assignment, Clock, Group, Incoming, Join, MemberId, Options, Outbox, Session};
use broky_proto::id::{Epoch, Lineage, Offset, Token, VBucketId};
use broky_proto::time::Timestamp;
use bytes::Bytes;

const RUN: u64 = 64;
const VBUCKETS: u16 = 64;
const RUNS_OUTSTANDING: usize = 16;
/// Rounds per printed result. Together they take about a second, because the kernel updates the CPU time only every few
/// milliseconds.
const ROUNDS: u32 = 20;

fn main() {
    // `cargo test --benches` runs this, too. It only checks that the benchmark works, so few messages are enough.
    let runs = if std::env::args().any(|arg| arg == "--bench") { 5_000 } else { 100 };
    for (mode, members) in [("round_robin", 1), ("round_robin", 10), ("round_robin", 100), ("key_affinity", 10)] {
        for acks in [Acks::Single, Acks::Ranges] {
            let begun = cpu_time();
            (0..ROUNDS).for_each(|_| run_group(mode, members, acks, runs));
            let spent = cpu_time().saturating_sub(begun);
            let per_message = spent.as_secs_f64() * 1e9 / (u64::from(ROUNDS) * runs * RUN) as f64;
            println!("{mode:13} {members:3} members, {acks:?} acks: {per_message:5.0} ns per message");
        }
    }
}

/// The CPU time of this thread. Unlike the clock, it does not count the time of other processes. Linux only.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").expect("a Linux system");
    Duration::from_nanos(stat.split(' ').next().and_then(|nanos| nanos.parse().ok()).expect("a number"))
}

#[derive(Clone, Copy, Debug)]
enum Acks {
    Single,
    /// One call per member and run.
    Ranges,
}

fn run_group(mode: &str, members: u64, acks: Acks, runs: u64) {
    let options = Options::parse([("mode", mode)]).expect("valid options");
    let mut group = Group::new(Clock::default(), Epoch(1), options.clone());
    (0..VBUCKETS).for_each(|vbucket| group.handle_cursor(VBucketId(vbucket), Lineage(1), Offset::ZERO));
    for id in (0..members).map(MemberId) {
        let (name, options) = (String::new(), options.clone().into());
        let join = Join { id, name, weight: 1, credit: u64::MAX, options, held: Vec::new(), confirms_gaps: true };
        group.join(Timestamp(0), join).expect("the group is empty");
    }
    let body = Bytes::from(vec![0; 128]);
    let mut outstanding = VecDeque::<Vec<Assignment>>::new();
    let mut out = Outbox::default();
    for run in 0..runs {
        let vbucket = VBucketId(u16::try_from(run % u64::from(VBUCKETS)).expect("below the number of vbuckets"));
        let first = run / u64::from(VBUCKETS) * RUN;
        for offset in (first..first + RUN).map(Offset) {
            let token = Token(u32::from(vbucket.0) << 16 | u32::try_from(offset.0 * 7 % 1_000).expect("below 1,000"));
            group.handle_message(Incoming {
                has_terms: false,
                vbucket,
                offset,
                token,
                stored_at: 0,
                body: body.clone(),
            });
        }
        // One run every 64 microseconds: a million messages a second.
        let now = Timestamp(run * 64_000);
        group.flush(now, &mut out);
        if out.has_records() {
            assert!(out.saved.is_empty(), "a group that keeps up saves nothing");
            group.handle_stored();
            out.progress.clear();
            out.roster = None;
        }
        let mut received = if outstanding.len() < RUNS_OUTSTANDING {
            Vec::new()
        } else {
            settle(&mut group, now, &mut outstanding, acks)
        };
        received.append(&mut out.assignments);
        outstanding.push_back(received);
    }
    assert_eq!(group.stats().deliveries, runs * RUN, "each message is delivered at once");
}

/// Acknowledges the oldest list of assignments. Returns the emptied list, for reuse.
fn settle(
    group: &mut Group,
    now: Timestamp,
    outstanding: &mut VecDeque<Vec<Assignment>>,
    acks: Acks,
) -> Vec<Assignment> {
    let mut received = outstanding.pop_front().unwrap_or_default();
    let epoch = group.epoch();
    match acks {
        Acks::Single => {
            for message in &received {
                group.ack(now, Session { member: message.member, epoch }, message.vbucket, message.offset);
            }
        }
        Acks::Ranges => {
            let mut last =
                received.iter().map(|message| (message.member, message.vbucket, message.offset)).collect::<Vec<_>>();
            last.sort_unstable();
            for range in last.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)) {
                if let Some((member, vbucket, offset)) = range.last() {
                    group.ack_to(now, Session { member: *member, epoch }, *vbucket, *offset);
                }
            }
        }
    }
    received.clear();
    received
}
