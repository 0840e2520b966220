//! Opens the first connection to a cluster, and waits for a node that is still starting.
//!
//! `broky serve & broky push ..` starts a node and a client at the same time, and the node needs a moment. So `push`
//! and `sub` do not fail at the first refused connection. They retry for their `--timeout`, and tell the user after a
//! second that they retry.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::OnceLock;
use std::time::Duration;

use broky_client::{
    Client, ClientBuilder, ClientTls, ConnectError, GroupChangeError, GroupError, InvalidToken, SubscribeError,
    TokenFile,
};

use super::exit::{FAILED, Failure, UNAVAILABLE, USAGE, fail};
use super::units::parse_seconds;
use crate::say;

/// After this time, the command tells the user that it retries. Most nodes have started by then.
const NOTICE_AFTER: Duration = Duration::from_secs(1);
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(50);

/// The TLS settings of this process ([`use_tls`]).
static TLS: OnceLock<ClientTls> = OnceLock::new();

/// Makes all later connections of this process use TLS. Only the first call has an effect.
pub fn use_tls(tls: ClientTls) {
    // An error means that an earlier call has set the TLS settings.
    let _ = TLS.set(tls);
}

/// The zone of this process ([`use_zone`]).
static ZONE: OnceLock<String> = OnceLock::new();

/// Makes all later subscriptions of this process prefer the nodes in a zone. Only the first call has an effect.
pub fn use_zone(zone: &str) {
    ZONE.get_or_init(|| zone.trim().to_owned());
}

/// Warns on stderr when no node is in the zone of this process.
pub async fn check_zone(client: &Client) {
    let Some(zone) = ZONE.get().filter(|zone| !zone.is_empty()) else { return };
    let Ok(map) = client.topology().await else { return };
    let zones: BTreeSet<&str> = map.nodes.iter().map(|node| node.zone.as_str()).filter(|it| !it.is_empty()).collect();
    if !zones.contains(zone.as_str()) {
        let known = if zones.is_empty() { "none".to_owned() } else { Vec::from_iter(zones).join(", ") };
        say!("broky: no node is in the zone {zone:?}, so any node serves this command; known zones: {known}");
    }
}

/// The authentication token of this process ([`use_token`]).
static TOKEN: OnceLock<Token> = OnceLock::new();

/// The source of a process's token.
pub enum Token {
    /// The token itself, from a variable.
    Fixed(String),
    /// A file that the client reads again when it changes.
    File(TokenFile),
}

/// Authenticates all later requests of this process with this token. Only the first call has an effect.
///
/// # Errors
/// When a fixed text is not a valid token.
pub fn use_token(token: Token) -> Result<(), InvalidToken> {
    if let Token::Fixed(text) = &token {
        Client::builder().token(text)?;
    }
    // An error means that there is a token already.
    let _ = TOKEN.set(token);
    Ok(())
}

/// The present authentication token of this process, if it has one.
pub fn token() -> Option<String> {
    TOKEN.get().map(|token| match token {
        Token::Fixed(text) => text.clone(),
        Token::File(file) => file.token(),
    })
}

/// The TLS settings of this process. `None` without TLS.
pub fn tls() -> Option<&'static ClientTls> {
    TLS.get()
}

/// Connects to one of these nodes, with the TLS settings and the token of this process.
///
/// # Errors
/// See [`ConnectError`].
pub async fn connect(servers: impl IntoIterator<Item = impl Into<String>>) -> Result<Client, ConnectError> {
    builder(servers).connect().await
}

/// Returns a client builder for `servers`, with the TLS settings and the token of this process.
pub fn builder(servers: impl IntoIterator<Item = impl Into<String>>) -> ClientBuilder {
    let builder = Client::builder().addresses(servers).zone(ZONE.get().cloned().unwrap_or_default());
    let builder = match tls() {
        Some(tls) => builder.tls(tls.clone()),
        None => builder,
    };
    match TOKEN.get() {
        // Setting the token cannot fail, because `use_token` has validated it.
        Some(Token::Fixed(text)) => builder.clone().token(text).unwrap_or(builder),
        Some(Token::File(file)) => builder.token_file(file.clone()),
        None => builder,
    }
}

/// The nodes to reach, and how long to try.
#[derive(Clone, Copy)]
pub struct Reach<'a> {
    /// The addresses of the nodes, `host:port`.
    pub servers: &'a [String],
    /// How long to retry.
    pub timeout: Duration,
    /// Whether to suppress the notice on stderr that the command is retrying.
    pub is_quiet: bool,
}

/// The flags of a command that connects to the client port.
#[derive(Debug, clap::Args)]
pub struct NodeFlags {
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    /// How long to wait for the cluster, in seconds.
    #[arg(long, value_name = "S", default_value = "30", value_parser = parse_seconds)]
    pub timeout: Duration,
}

impl NodeFlags {
    /// The way to connect with these flags, without a notice about retries.
    pub fn reach(&self) -> Reach<'_> {
        Reach { servers: &self.server, timeout: self.timeout, is_quiet: true }
    }
}

/// Why an attempt to connect failed, and whether to retry.
pub enum Refusal {
    /// The next attempt can succeed.
    Passing(String),
    /// Every later attempt would fail in the same way.
    Final(anyhow::Error),
}

impl From<ConnectError> for Refusal {
    fn from(error: ConnectError) -> Self {
        match error {
            ConnectError::Unreachable { .. } if error.is_retryable() => Self::Passing(error.to_string()),
            ConnectError::Unreachable { .. } => {
                Self::Final(fail(UNAVAILABLE, format!("{error}; check --tls-ca, --tls-cert and --tls-key")))
            }
            // Report an invalid address as `USAGE`. `UNAVAILABLE` would make scripts retry a command that cannot
            // succeed.
            ConnectError::NoAddress | ConnectError::BadAddress(_) => Self::Final(fail(USAGE, error)),
            ConnectError::Closed => Self::Final(fail(UNAVAILABLE, error)),
        }
    }
}

impl From<SubscribeError> for Refusal {
    fn from(error: SubscribeError) -> Self {
        match error {
            SubscribeError::Connect(error) => error.into(),
            SubscribeError::Open(error) if error.is_retryable() => Self::Passing(error.to_string()),
            error => Self::Final(Failure { code: FAILED, error: error.into() }.into()),
        }
    }
}

impl From<GroupError> for Refusal {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::Connect(error) => error.into(),
            error if error.is_retryable() => Self::Passing(error.to_string()),
            error => Self::Final(fail(FAILED, error)),
        }
    }
}

impl From<GroupChangeError> for Refusal {
    fn from(error: GroupChangeError) -> Self {
        if error.is_retryable() { Self::Passing(error.to_string()) } else { Self::Final(fail(FAILED, error)) }
    }
}

impl Reach<'_> {
    /// Connects to a node. Retries as [`Reach::retry`] does.
    pub async fn connect(self) -> anyhow::Result<Client> {
        self.retry(async || connect(self.servers).await.map_err(Refusal::from)).await
    }

    /// Connects, and calls `open` to subscribe or to join a group. Retries both steps as [`Reach::retry`] does.
    pub async fn open<T>(self, open: impl AsyncFn(&Client) -> Result<T, Refusal>) -> anyhow::Result<(Client, T)> {
        // Keep the client between attempts, because it lengthens its time limit for slow nodes.
        let kept = RefCell::new(None);
        let attempt = async || {
            let client = match kept.take() {
                Some(client) => client,
                None => connect(self.servers).await?,
            };
            kept.replace(Some(client.clone()));
            open(&client).await.map(|opened| (client, opened))
        };
        self.retry(attempt).await
    }

    /// Repeats `attempt` until it succeeds or returns [`Refusal::Final`]. Fails with [`UNAVAILABLE`] after the timeout.
    pub async fn retry<T>(self, mut attempt: impl AsyncFnMut() -> Result<T, Refusal>) -> anyhow::Result<T> {
        let Self { servers, timeout, is_quiet } = self;
        let reason = RefCell::new(format!("no node answers at {}", servers.join(", ")));
        let attempts = async {
            loop {
                match attempt().await {
                    Ok(reached) => return Ok(reached),
                    Err(Refusal::Final(error)) => return Err(error),
                    Err(Refusal::Passing(words)) => drop(reason.replace(words)),
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        let notice = async {
            tokio::time::sleep(NOTICE_AFTER).await;
            if !is_quiet {
                say!("broky: {}; retrying for up to {timeout:?}", reason.borrow());
            }
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            outcome = attempts => outcome,
            () = tokio::time::sleep(timeout) => {
                Err(fail(UNAVAILABLE, format!("{}; gave up after {timeout:?}", reason.borrow())))
            }
            never = notice => match never {},
        }
    }
}
