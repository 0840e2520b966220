//! Reads the retained value of one key.

use std::future::poll_fn;

use broky_proto::error::Refusal;
use broky_proto::exact_pattern;
use broky_proto::limits::PATTERN_BYTES_MAX;
use broky_proto::v1::{self, ErrorCode, start::Start};
use broky_proto::wire::Part;
use bytes::Bytes;
use prost::Message as _;

use super::deliveries::{Deliveries, Item};
use crate::memory::account::Purpose;
use crate::worker::{Session, is_costly};

pub(super) const NO_VALUE: &str = "the key has no value in this partition";
/// The request fails after this many heartbeats without a value: another node does not send its values.
pub(super) const IDLE_HEARTBEATS_MAX: u8 = 15;

/// Asks the key's leader, unless the answer may be stale. A large value needs room for its answer.
pub(super) async fn read_value(
    session: &Session,
    mut request: v1::ValueRequest,
    is_stale: bool,
) -> Result<Option<v1::Message>, Refusal> {
    if request.key_partition.is_empty() {
        request.key_partition = request.key.clone();
    }
    if is_stale {
        return value_of_copy(session, request).await;
    }
    let response = session.value(request).await?;
    let _charge = session.account().take(Purpose::Answer, response.len())?;
    decode(if is_costly(&response, 1) { session.turn_for(response).await } else { response })
}

fn decode(response: Bytes) -> Result<Option<v1::Message>, Refusal> {
    let invalid =
        |error| Refusal::new(ErrorCode::Unspecified, format!("the leader has sent an invalid value: {error}"));
    Ok(v1::ValueResponse::decode(response).map_err(invalid)?.value)
}

/// Reads a value from any in-sync copy, so it can be old.
async fn value_of_copy(
    session: &Session,
    v1::ValueRequest { key_partition, key }: v1::ValueRequest,
) -> Result<Option<v1::Message>, Refusal> {
    let start = Some(v1::Start { start: Some(Start::Latest(v1::Latest { all_keys: true, only_values: true })) });
    let open = v1::Open {
        patterns: vec![pattern_of(&key)],
        key_partitions: vec![key_partition],
        start,
        stale: true,
        name: "HTTP value".to_owned(),
        ..v1::Open::default()
    };
    let (mut deliveries, _) = Deliveries::open(session, open).await?;
    let mut idle_heartbeats = 0;
    while idle_heartbeats <= IDLE_HEARTBEATS_MAX {
        match poll_fn(|cx| deliveries.poll_item(cx)).await? {
            Item::Message(Part::Retained, value) if value.key != key => {}
            Item::Message(Part::Retained, value) => return Ok(Some(value)),
            Item::Rest(rest) if rest.has_latest => return Ok(None),
            Item::Rest(rest) => idle_heartbeats += u8::from(rest.heartbeat.is_some()),
            Item::Gaps(_) | Item::Message(Part::Messages, _) => {}
        }
    }
    Err(unavailable())
}

/// A pattern that matches the key. A key can be longer than a pattern, which then has only its beginning.
fn pattern_of(key: &Bytes) -> Bytes {
    let beginning = || [&exact_pattern(&key.slice(..PATTERN_BYTES_MAX / 2 - 1))[..], b"*"].concat().into();
    Some(exact_pattern(key)).filter(|pattern| pattern.len() <= PATTERN_BYTES_MAX).unwrap_or_else(beginning)
}

pub(super) fn unavailable() -> Refusal {
    Refusal::new(ErrorCode::NotReady, "another node does not send its values: it is unavailable")
}
