//! The token of a client, and its renewal.
//!
//! A connection uses one token for all its calls. When a node rejects that token and a newer one can help, the error
//! becomes retryable ([`CallError::is_renewal`]). The streams then open again, on connections with the newer token.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use broky_net::token::TokenFile;
use broky_proto::error::Cause;
use broky_proto::v1::ErrorCode;
use http::HeaderValue;
use thiserror::Error;
use tokio::time::{Instant, sleep_until, timeout};

use super::status::{CallError, RENEWAL_STATUS};

/// The shortest time between two calls of a token function, however many streams wait for it.
const FETCH_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// A user's access token is empty, or contains characters other than visible ASCII.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("this is no token: it is empty, or has characters that no token has")]
pub struct InvalidToken;

/// The function of an application that returns a fresh token.
pub(crate) type Fetch = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Result<String, String>> + Send>> + Send + Sync>;

/// The source of the header `authorization`.
#[derive(Clone, Debug)]
pub(crate) enum Token {
    Fixed(HeaderValue),
    File(TokenFile),
    Function(Arc<Function>),
}

pub(crate) struct Function {
    fetch: Fetch,
    /// The latest result, and the earliest time for the next call. The lock is held during a call.
    latest: tokio::sync::Mutex<(Option<Arc<Issued>>, Instant)>,
}

/// The token of one connection.
#[derive(Clone)]
pub(super) struct Bearer {
    source: Token,
    issued: Arc<Issued>,
}

struct Issued {
    header: HeaderValue,
    was_accepted: AtomicBool,
    was_rejected: AtomicBool,
}

impl Token {
    pub(crate) fn new(token: &str) -> Result<Self, InvalidToken> {
        header_of(token).map(Self::Fixed)
    }

    pub(crate) fn function(fetch: Fetch) -> Self {
        Self::Function(Arc::new(Function { fetch, latest: (None, Instant::now()).into() }))
    }

    /// The present token. A function has the time `limit` for it.
    pub(super) async fn bearer(&self, limit: Duration) -> Result<Bearer, String> {
        let issued = match self {
            Self::Fixed(header) => Issued::new(header.clone()),
            Self::File(file) => Issued::new(header_of(&file.token()).map_err(|error| error.to_string())?),
            Self::Function(function) => {
                let issued = timeout(limit, function.present())
                    .await
                    .unwrap_or_else(|_| Err(format!("no result within {limit:?}")));
                issued
                    .inspect_err(|error| tracing::warn!(error, "the token function has failed"))
                    .map_err(|error| format!("the token function has failed: {error}"))?
            }
        };
        Ok(Bearer { source: self.clone(), issued })
    }
}

impl Function {
    async fn present(&self) -> Result<Arc<Issued>, String> {
        let (latest, due) = &mut *self.latest.lock().await;
        if let Some(issued) = latest.as_ref().filter(|it| !it.was_rejected.load(Relaxed)) {
            return Ok(Arc::clone(issued));
        }
        sleep_until(*due).await;
        *due = Instant::now() + FETCH_INTERVAL_MIN;
        let token = (self.fetch)().await?;
        let header = header_of(token.trim()).map_err(|error| error.to_string())?;
        Ok(Arc::clone(latest.insert(Issued::new(header))))
    }
}

impl fmt::Debug for Function {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Function").finish_non_exhaustive()
    }
}

impl Bearer {
    pub(super) fn header(&self) -> HeaderValue {
        self.issued.header.clone()
    }

    /// Whether a new connection would use the same token.
    pub(super) fn is_present(&self) -> bool {
        match &self.source {
            Token::Fixed(_) => true,
            Token::File(file) => header_of(&file.token()).is_ok_and(|header| header == self.issued.header),
            Token::Function(_) => !self.issued.was_rejected.load(Relaxed),
        }
    }

    pub(super) fn note_accepted(&self) {
        self.issued.was_accepted.store(true, Relaxed);
    }

    /// Makes the rejection of an outdated token retryable. A token that was wrong from its start stays an error.
    pub(super) fn handle_error(&self, error: &mut CallError, cause: Option<Cause>) {
        let CallError::Refused { status, code: ErrorCode::Unauthenticated, .. } = error else { return };
        let is_first = !self.issued.was_rejected.swap(true, Relaxed);
        let was_accepted = self.issued.was_accepted.load(Relaxed);
        if (was_accepted || cause == Some(Cause::TokenExpired)) && !self.is_present() {
            *status = RENEWAL_STATUS;
            if is_first && !was_accepted {
                tracing::warn!("a fresh token has already expired: compare the clocks");
            }
        }
    }
}

impl Issued {
    fn new(header: HeaderValue) -> Arc<Self> {
        Arc::new(Self { header, was_accepted: AtomicBool::new(false), was_rejected: AtomicBool::new(false) })
    }
}

/// The value is marked as sensitive, so that `Debug` output hides the token.
fn header_of(token: &str) -> Result<HeaderValue, InvalidToken> {
    let is_valid = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    let mut value = HeaderValue::try_from(format!("Bearer {token}")).ok().filter(|_| is_valid).ok_or(InvalidToken)?;
    value.set_sensitive(true);
    Ok(value)
}
