//! How operators know a connection: by its id, its protocol and its name.

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

use broky_proto::limits::NAME_BYTES_MAX;
use http::{HeaderMap, HeaderName, header};
use percent_encoding::percent_decode;
use serde::{Deserialize, Serialize};

/// The header with a client's own name, in percent-encoded UTF-8.
static NAME: HeaderName = HeaderName::from_static(broky_proto::NAME_HEADER);
const ID_DIGITS: usize = 12;

/// Identifies a connection in the cluster. It is random, so that an old id closes no other connection, even after a restart.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct PublicId(u64);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Plain,
    Grpc,
    Http,
    Mqtt,
    MqttOnWebSocket,
}

pub(super) struct Label {
    pub(super) id: PublicId,
    pub(super) opened_at: Instant,
    pub(super) protocol: Option<Protocol>,
    name: Box<str>,
    source: Option<Source>,
}

/// The origin of a name. A connection keeps its name until it gets one from a later variant.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Source {
    Agent,
    ClientId,
    Header,
}

/// The name of the client that makes a call: its header `broky-name`, or else its user agent.
pub(crate) fn client_name(headers: &HeaderMap) -> String {
    let agent = || headers.get(header::USER_AGENT).map(|agent| cut(&String::from_utf8_lossy(agent.as_bytes())));
    own_name(headers).or_else(agent).unwrap_or_default()
}

impl PublicId {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().filter(|_| text.len() == ID_DIGITS).map(Self)
    }
}

impl fmt::Display for PublicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0ID_DIGITS$x}", self.0)
    }
}

impl Protocol {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Grpc => "grpc",
            Self::Http => "http",
            Self::Mqtt => "mqtt",
            Self::MqttOnWebSocket => "mqtt-ws",
        }
    }
}

impl Label {
    pub(super) fn new() -> Self {
        let opened_at = Instant::now();
        let id = PublicId(RandomState::new().hash_one(opened_at) >> (64 - 4 * ID_DIGITS));
        Self { id, opened_at, protocol: None, name: Box::default(), source: None }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn note_call(&mut self, headers: &HeaderMap) {
        self.offer(Source::Header, || own_name(headers));
        self.offer(Source::Agent, || Some(client_name(headers)));
    }

    pub(super) fn note_client_id(&mut self, id: &str) {
        self.offer(Source::ClientId, || (!id.is_empty()).then(|| cut(id)));
    }

    fn offer(&mut self, source: Source, name: impl FnOnce() -> Option<String>) {
        if self.source < Some(source)
            && let Some(name) = name()
        {
            self.name = name.into();
            self.source = Some(source);
        }
    }
}

fn own_name(headers: &HeaderMap) -> Option<String> {
    let encoded = headers.get(&NAME).filter(|name| !name.is_empty())?;
    Some(cut(&percent_decode(encoded.as_bytes()).decode_utf8_lossy()))
}

fn cut(name: &str) -> String {
    name.split_at(name.floor_char_boundary(NAME_BYTES_MAX)).0.to_owned()
}
