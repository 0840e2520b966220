//! Serves one connection: reads each request, checks its header, and passes it to its API.

use std::io::{Read, Write};
use std::time::Instant;

use super::apis::{self, Call};
use super::releases::Api;
use super::sasl::Session;
use super::wire::{Reader, Writer};
use super::{Shared, fetch};

/// The default of Kafka's `socket.request.max.bytes`. A TLS handshake at a plain port looks like a larger request.
const REQUEST_BYTES_MAX: usize = 100 << 20;

/// Answers requests until the client or the broker ends the connection.
pub(super) fn serve(shared: &Shared, broker: usize, mut stream: impl Read + Write) {
    let needs_sasl = shared.cluster.lock().unwrap().account.is_some();
    let mut session = if needs_sasl { Session::New } else { Session::Open { until: None } };
    while let Some(request) = read_frame(&mut stream)
        && let Some(response) = answer(shared, broker, &mut session, &request)
        && stream.write_all(&Writer::default().bytes(&response).bytes).and_then(|()| stream.flush()).is_ok()
        && !matches!(session, Session::Failed)
    {}
}

fn read_frame(stream: &mut impl Read) -> Option<Vec<u8>> {
    let mut len = [0; 4];
    stream.read_exact(&mut len).ok()?;
    let mut frame = vec![0; usize::try_from(i32::from_be_bytes(len)).ok().filter(|len| *len <= REQUEST_BYTES_MAX)?];
    stream.read_exact(&mut frame).ok().map(|()| frame)
}

/// The response, or `None` to close the connection.
fn answer(shared: &Shared, broker: usize, session: &mut Session, request: &[u8]) -> Option<Vec<u8>> {
    let mut request = Reader { rest: request, is_flexible: false };
    let (key, version, correlation) = (request.int(2), request.int(2), request.int(4));
    let _client_id = request.nullable_string();
    let api = Api::ALL.into_iter().find(|api| *api as i64 == key).unwrap();
    let (release, delay) = {
        let mut cluster = shared.cluster.lock().unwrap();
        cluster.brokers[broker].requests.push((api, Instant::now()));
        (cluster.release, cluster.brokers[broker].delay)
    };
    let mut response = Writer::default();
    response.int(4, correlation);
    if !release.versions(api).contains(&version) {
        assert_eq!(api, Api::Versions, "{release:?} lacks version {version}");
        apis::reject_version(release, &mut response);
        return Some(response.bytes);
    }
    assert!(api.implemented().contains(&version), "the mock lacks version {version} of {api:?}");
    session.admits(api).then_some(())?;
    std::thread::sleep(delay);
    (request.is_flexible, response.is_flexible) = (api.is_flexible(version), api.is_flexible(version));
    request.tags();
    // The header of this response has no tagged fields, so that a client of any version can read it.
    if api != Api::Versions {
        response.tags();
    }
    let mut call = Call { broker, version, request, response };
    let cluster = || shared.cluster.lock().unwrap();
    let account = || cluster().account.clone().unwrap();
    match api {
        Api::Fetch => fetch::fetch(shared, &mut call),
        Api::ListOffsets => apis::list_offsets(&cluster(), &mut call),
        Api::Metadata => apis::metadata(&cluster(), &mut call),
        Api::SaslHandshake => session.handshake(&account(), &mut call),
        Api::Versions => apis::versions(release, &mut call),
        Api::OffsetForLeaderEpoch => apis::offset_for_leader_epoch(&cluster(), &mut call),
        Api::SaslAuthenticate => session.authenticate(&account(), &mut call),
    }
    call.request.tags();
    assert!(call.request.rest.is_empty(), "version {version} of {api:?} is too long");
    call.response.tags();
    Some(call.response.bytes)
}
