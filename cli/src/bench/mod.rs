//! `broky bench`: measures a broker from outside, and nats-server, Valkey, MQTT and a plain [`copier`] in the same way.
//!
//! The work is the same for every broker. Publishers send numbered messages. Every subscriber checks that each message
//! arrives once, and in order per publisher and key. Only the code that sends and reads a message differs ([`target`]).
//! There are four modes:
//!
//! - Throughput: publishers send as fast as the slowest subscriber allows.
//! - One message in flight: each publisher waits for the delivery of its own last message, and for no other publisher.
//! - Open loop: the latency at a mean rate, from the *intended* send time. So a stall counts for every message that it
//!   delays, not only for one.
//! - Requests: like one message in flight, but a responder sends each message back to its publisher.
//!
//! With `--members`, the subscriber is a consumer group: each message reaches one of the members, which acknowledges
//! it. `--scheduled` is a measurement of its own, for broky alone: see `broky/jobs.rs`.
//!
//! Publishers never run ahead of the slowest subscriber by more than a [`window`]. Some brokers drop messages for slow
//! subscribers. Without the window, the benchmark would measure them while they lose messages.
//!
//! Each worker thread has a single-threaded runtime and a share of the connections ([`worker`]). The main thread
//! controls the run and computes the result ([`drive`]).
//!
//! The result goes to stdout, all other messages to stderr. The exit code is non-zero when broky lost, repeated or
//! reordered a message.

mod broky;
mod check;
mod copier;
mod drive;
mod limit;
mod machine;
mod mqtt;
mod nats;
mod pace;
mod plan;
mod platform;
mod report;
mod run;
mod subject;
mod target;
mod units;
mod valkey;
mod window;
mod wire;
mod worker;

use anyhow::{Result, bail};
use broky_flags::bench as args;
use broky_shell::open_files;

use self::args::BenchArgs;
use self::drive::Outcome;
use self::plan::{Broker, Plan};

/// Runs the benchmark and prints its result. Blocks until the end, so call it outside of a runtime.
///
/// # Errors
/// - An argument is wrong.
/// - The broker cannot be reached, or ends a connection.
/// - No message arrives for the `--stall` time.
/// - Messages are lost, repeated or reordered. This is no error with NATS core, which may drop messages by design.
pub(crate) fn run(args: &BenchArgs) -> Result<()> {
    open_files::raise_limit();
    if let Some(address) = &args.serve_copier {
        return copier::serve(address);
    }
    let plan = Plan::new(args)?;
    if let Some(count) = args.scheduled {
        return broky::measure_scheduled(plan, count, args.json);
    }
    let machine = machine::Machine::probe();
    let work = match plan.broker {
        Broker::Broky => worker::work::<broky::Broky>,
        Broker::Nats => worker::work::<nats::Nats>,
        Broker::JetStream => worker::work::<nats::jetstream::JetStream>,
        Broker::Valkey | Broker::ValkeyStream => worker::work::<valkey::Valkey>,
        Broker::Mqtt => worker::work::<mqtt::Mqtt>,
        Broker::Copier => worker::work::<copier::Copier>,
    };
    let outcome = drive::drive(&plan, work)?;
    report::print(&plan, &machine, &outcome, args.json)?;
    judge(&plan, &outcome)
}

fn judge(plan: &Plan, outcome: &Outcome) -> Result<()> {
    if let Some(failure) = &outcome.failure {
        bail!("{failure}");
    }
    let losses = &outcome.losses;
    if losses.is_clean() || plan.broker == Broker::Nats {
        return Ok(());
    }
    bail!("{} lost, {} repeated, {} out of order", losses.lost, losses.duplicated, losses.reordered)
}
