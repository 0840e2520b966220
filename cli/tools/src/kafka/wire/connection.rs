//! A connection to one broker: TLS, versions, the login, and calls. One call runs at a time.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use broky_net::tls::{Stream, is_without_tls};
use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{self as messages, ApiKey, ApiVersionsRequest, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, StrBytes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::access::Access;
use super::error::{Failure, KafkaError};
use super::sasl::log_in;

/// How long a broker may take to accept a connection.
const CONNECT_WITHIN: Duration = Duration::from_secs(3);
/// The maximum size of an answer. Kafka's own limit for a batch is usually 1 MiB.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// The longest pause that a broker can demand.
const THROTTLE_MAX: Duration = Duration::from_secs(300);

/// A request, and the type of its answer. `kafka-protocol` has such a trait only together with its code for brokers.
pub(super) trait Request: Encodable + HeaderVersion {
    const KEY: ApiKey;
    type Response: Decodable + HeaderVersion;
}

macro_rules! requests {
    ($($key:ident: $request:ident -> $response:ident,)*) => {$(
        impl Request for messages::$request {
            const KEY: ApiKey = ApiKey::$key;
            type Response = messages::$response;
        }
    )*};
}

requests! {
    ApiVersions: ApiVersionsRequest -> ApiVersionsResponse,
    Fetch: FetchRequest -> FetchResponse,
    ListOffsets: ListOffsetsRequest -> ListOffsetsResponse,
    Metadata: MetadataRequest -> MetadataResponse,
    OffsetForLeaderEpoch: OffsetForLeaderEpochRequest -> OffsetForLeaderEpochResponse,
    SaslAuthenticate: SaslAuthenticateRequest -> SaslAuthenticateResponse,
    SaslHandshake: SaslHandshakeRequest -> SaslHandshakeResponse,
}

/// The address of a broker, and a connection that opens when a call needs it.
pub(super) struct Link {
    pub(super) address: String,
    access: Arc<Access>,
    /// How long the broker may send nothing while it owes an answer.
    patience: Duration,
    connection: Option<Connection>,
}

/// An open connection. After an error, drop it.
pub(super) struct Connection {
    stream: Stream,
    patience: Duration,
    versions: Vec<ApiVersion>,
    /// The correlation id of the latest request.
    calls: i32,
    /// The broker reads no request before this time, because of a quota.
    muted_until: Instant,
    /// Soon after this time, the broker ends the SASL session.
    renew_at: Option<Instant>,
    /// Whether the broker may still close the connection because of a missing login.
    may_need_login: bool,
}

impl Link {
    pub(super) fn new(address: String, access: Arc<Access>, patience: Duration) -> Self {
        Self { address, access, patience, connection: None }
    }

    /// Returns the connection for some calls. Give it back with [`Link::finish`]. A cancelled caller drops it instead,
    /// so no later call reads the rest of an old answer.
    pub(super) async fn take(&mut self) -> Result<Connection, KafkaError> {
        if let Some(connection) = self.connection.take() {
            tokio::time::sleep_until(connection.muted_until).await;
            if connection.renew_at.is_none_or(|time| Instant::now() < time) {
                return Ok(connection);
            }
        }
        Connection::open(&self.address, &self.access, self.patience).await.map_err(|failure| self.error(failure))
    }

    /// Keeps the connection if its calls succeeded.
    pub(super) fn finish<T>(&mut self, connection: Connection, outcome: Result<T, Failure>) -> Result<T, KafkaError> {
        self.connection = outcome.is_ok().then_some(connection);
        outcome.map_err(|failure| self.error(failure))
    }

    pub(super) fn close(&mut self) {
        self.connection = None;
    }

    /// Whether a quota of Kafka delays the next call.
    pub(super) fn is_throttled(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.muted_until > Instant::now())
    }

    pub(super) fn error(&self, failure: Failure) -> KafkaError {
        KafkaError::Broker { address: self.address.clone(), failure }
    }
}

impl Connection {
    async fn open(address: &str, access: &Access, patience: Duration) -> Result<Self, Failure> {
        let socket = within(CONNECT_WITHIN, TcpStream::connect(address)).await?;
        socket.set_nodelay(true)?;
        let explain = |failure| explain_greeting(failure, access.tls.is_some());
        let stream = match &access.tls {
            Some(tls) => within(patience, tls.connect_other(address, socket)).await.map_err(explain)?,
            None => Stream::Plain(socket),
        };
        let mut connection = Self {
            stream,
            patience,
            versions: Vec::new(),
            calls: 0,
            muted_until: Instant::now(),
            renew_at: None,
            may_need_login: false,
        };
        // Every broker knows version 0 of this request, and later versions add nothing that this client needs.
        let answer = connection.call(0, &ApiVersionsRequest::default()).await.map_err(explain)?;
        Failure::check(answer.error_code)?;
        connection.versions = answer.api_keys;
        match &access.login {
            Some(login) => {
                let begun = Instant::now();
                let lifetime = log_in(&mut connection, login).await?;
                connection.renew_at = lifetime.and_then(|lifetime| begun.checked_add(lifetime / 10 * 8));
            }
            None => connection.may_need_login = true,
        }
        Ok(connection)
    }

    /// The highest of these versions that the broker supports.
    pub(super) fn version(&self, api: ApiKey, ours: RangeInclusive<i16>) -> Result<i16, Failure> {
        let theirs = self.versions.iter().find(|theirs| theirs.api_key == api as i16);
        let common =
            theirs.and_then(|theirs| ours.rev().find(|it| (theirs.min_version..=theirs.max_version).contains(it)));
        common.ok_or(Failure::Unsupported(api))
    }

    /// Delays the next request, as the field `throttle_time_ms` of an answer demands.
    pub(super) fn throttle(&mut self, time_ms: i32) {
        if let Ok(time_ms @ 1..) = u64::try_from(time_ms) {
            self.muted_until = Instant::now() + Duration::from_millis(time_ms).min(THROTTLE_MAX);
        }
    }

    pub(super) async fn call<Q: Request>(&mut self, version: i16, request: &Q) -> Result<Q::Response, Failure> {
        if self.muted_until > Instant::now() {
            tokio::time::sleep_until(self.muted_until).await;
        }
        self.calls = self.calls.wrapping_add(1);
        let header = RequestHeader::default()
            .with_request_api_key(Q::KEY as i16)
            .with_request_api_version(version)
            .with_correlation_id(self.calls)
            .with_client_id(Some(StrBytes::from_static_str("broky")));
        let mut message = BytesMut::new();
        header.encode(&mut message, Q::header_version(version)).map_err(Failure::malformed)?;
        request.encode(&mut message, version).map_err(Failure::malformed)?;
        let may_need_login = std::mem::take(&mut self.may_need_login);
        let mut answer = match self.exchange(&message).await {
            Err(Failure::Io(error)) if may_need_login && is_closed(&error) => return Err(Failure::NeedsSasl),
            answer => answer?,
        };
        let header = ResponseHeader::decode(&mut answer, Q::Response::header_version(version));
        if header.map_err(Failure::malformed)?.correlation_id != self.calls {
            return Err(Failure::malformed("it belongs to another request"));
        }
        Decodable::decode(&mut answer, version).map_err(Failure::malformed)
    }

    async fn exchange(&mut self, message: &[u8]) -> Result<Bytes, Failure> {
        let len = i32::try_from(message.len()).map_err(Failure::malformed)?;
        within(self.patience, self.stream.write_all(&[&len.to_be_bytes(), message].concat())).await?;
        within(self.patience, self.stream.flush()).await?;
        let len = usize::try_from(within(self.patience, self.stream.read_i32()).await?).ok();
        let len = len.filter(|len| *len <= ANSWER_BYTES_MAX).ok_or_else(|| Failure::malformed("it is too long"))?;
        // The time limit applies to each read, because a large answer on a slow link can take longer.
        let mut answer = BytesMut::with_capacity(len).limit(len);
        while answer.has_remaining_mut() {
            if within(self.patience, self.stream.read_buf(&mut answer)).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
        Ok(answer.into_inner().freeze())
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> Result<T, Failure> {
    Ok(tokio::time::timeout(limit, work).await.map_err(|_| Failure::Silent(limit))??)
}

/// Names the likely cause of a failure before the first answer. Kafka closes such a connection without a reason.
fn explain_greeting(failure: Failure, has_tls: bool) -> Failure {
    match failure {
        Failure::Io(error) if has_tls && (is_closed(&error) || is_without_tls(&error)) => Failure::NoTls,
        Failure::Io(error) if has_tls && error.kind() == io::ErrorKind::InvalidData => Failure::Tls(error),
        Failure::Io(error) if is_closed(&error) => Failure::NeedsTls,
        Failure::Malformed(_) if !has_tls => Failure::NeedsTls,
        other => other,
    }
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe)
}
