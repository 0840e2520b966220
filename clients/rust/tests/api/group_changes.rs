//! Tests the creation, update and seek of groups against a fake broker, and how members follow.

use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use broky_client::{CallError, Client, ErrorCode, GroupChangeError, GroupMessage, GroupSeek, GroupStart, WhenFull};
use broky_proto::v1::{self, GroupAction};

use crate::group::{numbers, push, start, take, until_settled};
use crate::support::{Broker, in_time, use_virtual_time};

fn options(pairs: &[(&str, &str)]) -> HashMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn definition(pairs: &[(&str, &str)], seeks: u64) -> v1::GroupDefinition {
    v1::GroupDefinition { patterns: vec!["*".into()], key_partitions: Vec::new(), options: options(pairs), seeks }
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

/// Updates a group at a coordinator that needs longer than the client's default time limits.
async fn update_slowly(has_heartbeats: bool) -> Result<(), GroupChangeError> {
    use_virtual_time();
    let broker = Broker::start().await;
    broker.lock().has_heartbeats = has_heartbeats;
    broker.lock().change_time = Duration::from_secs(7);
    let client = Client::connect([broker.address()]).await.unwrap();
    client.update_group("g").patterns(["b"]).await.map(drop)
}

#[tokio::test]
async fn slow_change_succeeds_at_a_node_that_is_working() {
    assert_eq!(update_slowly(true).await, Ok(()));
}

#[tokio::test]
async fn slow_change_times_out_at_a_node_without_a_sign_of_life() {
    let timed_out = CallError::TimedOut(Duration::from_secs(5));
    assert_eq!(update_slowly(false).await, Err(GroupChangeError::Unconfirmed(timed_out)));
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
        (ErrorCode::Denied, GroupChangeError::Refused { code: ErrorCode::Denied, reason: reason() }),
    ] {
        broker.lock().refuse_changes.push_back(code);
        assert_eq!(client.seek_group("g", GroupSeek::Live).await.unwrap_err(), expected);
    }
}

#[tokio::test]
async fn rejoin_has_the_latest_definition() {
    let (broker, client) = start().await;
    let member = client.group("g", ["*"]).await.unwrap();
    let pairs = [("ack_deadline_ms", "5000"), ("backlog_max", "0"), ("when_full", "reject"), ("dead_letter_key", "")];
    broker.lock().groups["g"].announce(&definition(&pairs, 0));
    in_time(async {
        while member.definition().ack_deadline() != Duration::from_secs(5) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    broker.cut_all();
    broker.until("the member joins again", |state| state.joins.len() >= 2).await;
    let joins = broker.lock().joins.clone();
    assert_eq!((joins[0].1.is_rejoin, joins[0].1.options.len(), joins[1].1.is_rejoin), (false, 0, true));
    assert_eq!(joins[1].1.options, options(&pairs));
}

#[tokio::test]
async fn member_sees_the_replay_after_a_seek() {
    let (broker, client) = start().await;
    broker.lock().definition = Some(definition(&[("start", "earliest")], 0));
    let mut member = client.group("g", ["*"]).start(GroupStart::Earliest).await.unwrap();
    push(&client, 0..20).await;
    take(&mut member, 15).await.into_iter().for_each(GroupMessage::ack);
    {
        // A new group that starts with the oldest messages stands for the seek.
        let mut state = broker.lock();
        state.definition = Some(definition(&[("start", "earliest")], 1));
        let rewound = state.groups["g"].rewound(&state);
        state.groups.insert("g".to_owned(), rewound);
    }
    broker.until("the member joins again", |state| state.joins.len() == 2).await;
    in_time(async {
        while member.definition().seeks == 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await;
    let replay = take(&mut member, 20).await;
    assert_eq!(numbers(&replay), (0..20).collect::<Vec<_>>());
    replay.into_iter().for_each(GroupMessage::ack);
    assert_eq!(until_settled(&broker, 20).await.acks, 20);
    broker.cut_all();
    broker.until("the member joins again", |state| state.joins.len() == 3).await;
    assert_eq!(broker.lock().joins.iter().map(|(_, join)| join.seeks).collect::<Vec<_>>(), [0, 0, 1]);
}
