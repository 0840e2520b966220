//! Tests the creation, update and seek of groups against a fake broker, and how members follow.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_client::{ErrorCode, GroupChangeError, GroupSeek, WhenFull};
use broky_proto::v1::GroupAction;

use crate::group::start;

fn options(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

#[tokio::test]
async fn change_has_only_the_stated_options() {
    let (broker, client) = start().await;
    let created = client.create_group("g", ["a.*"]).backlog_max(1 << 20).when_full(WhenFull::Reject).await.unwrap();
    assert_eq!((&created.definition.patterns[..], created.note.as_str()), (&["a.*".into()][..], "a note"));
    let updated = client.update_group("g").patterns(["b"]).ack_deadline(Duration::from_secs(2)).await.unwrap();
    assert_eq!(updated.definition.ack_deadline(), Duration::from_secs(2));
    let changes = broker.lock().changes.clone();
    assert_eq!([changes[0].action(), changes[1].action()], [GroupAction::Create, GroupAction::Update]);
    assert_eq!(changes[0].options, options(&[("backlog_max", "1048576"), ("when_full", "reject")]));
    assert_eq!((&changes[1].options, changes[1].patterns.len()), (&options(&[("ack_deadline_ms", "2000")]), 1));
}

#[tokio::test]
async fn seek_is_retried_with_the_same_time() {
    let (broker, client) = start().await;
    broker.lock().refuse_changes.extend([ErrorCode::NotLeader, ErrorCode::ShuttingDown]);
    client.seek_group("g", GroupSeek::Ago(Duration::from_secs(600))).await.unwrap();
    client.seek_group("g", GroupSeek::Ago(Duration::MAX)).await.unwrap();
    let changes = broker.lock().changes.clone();
    assert_eq!((changes.len(), &changes[0], changes[3].time), (4, &changes[2], 0));
    let time = UNIX_EPOCH + Duration::from_nanos(changes[0].time.try_into().unwrap());
    assert!((600..660).contains(&SystemTime::now().duration_since(time).unwrap().as_secs()));
}

#[tokio::test]
async fn refused_change_has_a_typed_error() {
    let (broker, client) = start().await;
    let reason = || "as the test asks".to_owned();
    for (code, expected) in [
        (ErrorCode::GroupMismatch, GroupChangeError::Mismatch(reason())),
        (ErrorCode::PositionAhead, GroupChangeError::FutureTime(reason())),
        (ErrorCode::LimitExceeded, GroupChangeError::LimitExceeded(reason())),
        (ErrorCode::Unimplemented, GroupChangeError::Unsupported(reason())),
        (ErrorCode::ProtocolViolation, GroupChangeError::Unsupported(reason())),
        (ErrorCode::Denied, GroupChangeError::Refused { code: ErrorCode::Denied, reason: reason() }),
    ] {
        broker.lock().refuse_changes.push_back(code);
        assert_eq!(client.seek_group("g", GroupSeek::Live).await.unwrap_err(), expected);
    }
}
