//! `broky request`: sends a request, and prints the reply.

use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;

use anyhow::Context as _;
use broky_client::{ErrorCode, Message, PushError, Received, RequestError};
use broky_flags::request::RequestArgs;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;
use broky_shell::connect::Reach;
use broky_shell::exit::{FAILED, IO_ERROR, NO_INPUT, NOT_IN_TIME, OrExit as _, UNAVAILABLE, fail};
use broky_shell::runtime::block_on;
use broky_shell::stdio::{Stdout, when_ready};
use broky_shell::units::show_bytes;
use rustix::event::PollFlags;
use tokio::time::Instant;

/// Sends the request, and writes the payload of the reply to stdout.
pub(crate) fn run(args: &RequestArgs) -> anyhow::Result<()> {
    let payload = match args.payload.as_bytes() {
        b"-" => read_stdin().context("cannot read stdin").or_exit(NO_INPUT)?,
        payload => payload.to_vec(),
    };
    if payload.len() >= MESSAGE_BYTES_HARD_MAX {
        return Err(fail(FAILED, too_large("the request")));
    }
    let reply = block_on(request(args, payload))?;
    print(reply.payload()).or_exit(IO_ERROR)
}

async fn request(args: &RequestArgs, payload: Vec<u8>) -> anyhow::Result<Received> {
    let deadline = Instant::now() + args.timeout;
    let client = Reach { servers: &args.server, timeout: args.timeout, is_quiet: false }.connect().await?;
    let mut message = Message::new(args.key.as_bytes().to_vec(), payload);
    if let Some(partition) = &args.partition {
        message = message.key_partition(partition.as_bytes().to_vec());
    }
    for (name, value) in &args.header {
        message = message.header(name, value.clone());
    }
    let left = deadline.saturating_duration_since(Instant::now());
    client.request(message).timeout(left).await.map_err(|error| match error {
        error if error.is_no_responder() => fail(NOT_IN_TIME, error),
        RequestError::NoReply(_) => fail(NOT_IN_TIME, format!("no reply within {:?}", args.timeout)),
        RequestError::Push(PushError::NotSent { .. } | PushError::Unknown { .. }) | RequestError::Inbox(_) => {
            fail(UNAVAILABLE, error)
        }
        error => fail(FAILED, error),
    })
}

/// The error text for a payload that was read only up to `MESSAGE_BYTES_HARD_MAX` bytes, so that its size is unknown.
pub(crate) fn too_large(subject: &str) -> String {
    format!(
        "{subject} is too large ({}): it has {} or more, and the limit is the nodes' --message-max",
        ErrorCode::MessageTooLarge.name(),
        show_bytes(MESSAGE_BYTES_HARD_MAX as u64)
    )
}

/// Reads stdin, and cuts it off at `MESSAGE_BYTES_HARD_MAX` bytes. Even that is too large for a payload.
fn read_stdin() -> io::Result<Vec<u8>> {
    let mut payload = Vec::new();
    let mut stdin = io::stdin().lock().take(u64::try_from(MESSAGE_BYTES_HARD_MAX).unwrap_or(u64::MAX));
    when_ready(io::stdin(), PollFlags::IN, || stdin.read_to_end(&mut payload))?;
    Ok(payload)
}

/// Writes exactly the payload. On a terminal, a line end follows if the payload has none.
fn print(payload: &[u8]) -> io::Result<()> {
    let mut stdout = Stdout::open()?;
    stdout.write_all(payload)?;
    if io::stdout().is_terminal() && !payload.ends_with(b"\n") { stdout.write_all(b"\n") } else { Ok(()) }
}
