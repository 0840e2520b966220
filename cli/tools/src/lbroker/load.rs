//! `lbroker test-client` and `lbroker log-metrics`.

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

use broky_flags::lbroker::TestClientArgs;
use broky_proto::system::LBROKER_METRICS;
use broky_shell::exit::{UNAVAILABLE, fail};
use broky_shell::printable::printable;
use broky_shell::signals::Signals;
use broky_shell::stdio::print;
use broky_shell::units::show_count;
use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::task::JoinSet;

use super::client::Client;
use super::msgpack::{Cursor, Stop};

const TOPICS: [u8; 7] = *b"abcdefg";
/// Without `--interval`, one write contains this many messages for each topic.
const ROUNDS: usize = 500;
/// Time between two reports.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// The total numbers of messages that the test clients have published and received.
#[derive(Default)]
struct Counts {
    published: Cell<u64>,
    received: Cell<u64>,
}

/// Sends load until a signal arrives, or the server ends a connection.
pub(super) async fn test(args: &TestClientArgs) -> anyhow::Result<()> {
    let mut signals = Signals::of_command()?;
    let counts = Rc::new(Counts::default());
    let mut clients = JoinSet::new();
    for _ in 0..args.number {
        clients.spawn_local(run_client(args.clone(), Rc::clone(&counts)));
    }
    let start = Instant::now();
    let ending = tokio::select! {
        Some(Ok(Err(error))) = clients.join_next() => {
            return Err(fail(UNAVAILABLE, format!("the connection to {} failed: {error}", args.address)));
        }
        outcome = keep_printing(&counts) => match outcome? {},
        ending = signals.next() => ending,
    };
    let (published, received) = (counts.published.get(), counts.received.get());
    print(&format!("published {published} received {received} in {:.1} s\n", start.elapsed().as_secs_f64()))?;
    ending.outcome()
}

async fn keep_printing(counts: &Counts) -> std::io::Result<Infallible> {
    loop {
        let start = Instant::now();
        let (published, received) = (counts.published.get(), counts.received.get());
        tokio::time::sleep(REPORT_EVERY).await;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate for people")]
        #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
        let rate = |count: u64| show_count((count as f64 / start.elapsed().as_secs_f64()) as u64);
        let (published, received) = (rate(counts.published.get() - published), rate(counts.received.get() - received));
        print(&format!("published {published}/s received {received}/s\n"))?;
    }
}

async fn run_client(args: TestClientArgs, counts: Rc<Counts>) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(&args.address).await?;
    stream.set_nodelay(true)?;
    for pattern in &args.subscribe {
        let mut command = b"\x81\xa9Subscribe\x91".to_vec();
        rmp::encode::write_str(&mut command, pattern)?;
        stream.write_all(&command).await?;
    }
    let (reader, writer) = stream.split();
    tokio::select! {
        outcome = receive(reader, &counts) => outcome,
        outcome = publish(writer, args.interval, &counts) => match outcome? {},
    }
}

/// Publishes `true` to the topics in turn.
async fn publish(
    mut writer: WriteHalf<'_>,
    interval: Option<Duration>,
    counts: &Counts,
) -> std::io::Result<Infallible> {
    let command = |topic: &u8| [b"\x81\xa7Publish\x91\x92\xa1", &[*topic][..], b"\xc3"].concat();
    let count = |published: usize| counts.published.set(counts.published.get() + published as u64);
    let Some(interval) = interval else {
        let all = TOPICS.iter().flat_map(command).collect::<Vec<_>>().repeat(ROUNDS);
        loop {
            writer.write_all(&all).await?;
            count(TOPICS.len() * ROUNDS);
        }
    };
    let mut ticks = tokio::time::interval(interval);
    loop {
        for topic in &TOPICS {
            ticks.tick().await;
            writer.write_all(&command(topic)).await?;
            count(1);
        }
    }
}

/// Counts messages until the server closes the connection.
async fn receive(mut reader: ReadHalf<'_>, counts: &Counts) -> std::io::Result<()> {
    let mut buffer = BytesMut::with_capacity(64 << 10);
    loop {
        if reader.read_buf(&mut buffer).await? == 0 {
            return Err(std::io::ErrorKind::ConnectionReset.into());
        }
        let mut cursor = Cursor::new(&buffer);
        let mut received = 0;
        let mut read = 0;
        loop {
            match cursor.skip() {
                Ok(_) => (received, read) = (received + 1, buffer.len() - cursor.rest.len()),
                Err(Stop::Incomplete(_)) => break,
                Err(Stop::Fault(fault)) => return Err(std::io::Error::other(fault)),
            }
        }
        counts.received.set(counts.received.get() + received);
        buffer.advance(read);
        buffer.reserve(64 << 10);
    }
}

/// Prints the metrics of a server until a signal arrives, or the server ends the connection.
pub(super) async fn log_metrics(address: &str) -> anyhow::Result<()> {
    let mut signals = Signals::of_command()?;
    let unavailable = |error: std::io::Error| fail(UNAVAILABLE, format!("no connection to {address}: {error}"));
    let mut client = Client::connect(address).await.map_err(unavailable)?;
    client.sender().subscribe(&format!("{LBROKER_METRICS}*")).await.map_err(unavailable)?;
    loop {
        tokio::select! {
            message = client.recv() => {
                let Some(message) = message else { return Err(fail(UNAVAILABLE, "the server closed the connection")) };
                print(&(printable(format!("{} - {}", message.topic, message.value)) + "\n"))?;
            }
            ending = signals.next() => return ending.outcome(),
        }
    }
}
