//! The counted work of one subscriber, beside one, ten and a hundred times as many others.

use broky_delivery::{HEARTBEAT_SLOTS, InterestKey, Poll, SubscriptionId};
use broky_proto::v1::{self, ErrorCode, PackedCursors, start::Start};

use crate::feed::{CLUSTER, Feed, VBUCKET, live, resume};
use crate::steps::{history, next_frame};

const SIZES: [usize; 3] = [100, 1_000, 10_000];

fn open_for(user: usize, start: Start) -> v1::Open {
    let start = Some(v1::Start { start: Some(start) });
    v1::Open { patterns: vec![format!("user.{user}").into()], start, client_id: 7, ..v1::Open::default() }
}

fn subscribe(feed: &mut Feed, user: usize) -> SubscriptionId {
    let id = feed.delivery.open(&open_for(user, live())).unwrap();
    feed.read(id);
    id
}

fn wait_a_minute(feed: &mut Feed) {
    for _ in 0..60 * HEARTBEAT_SLOTS {
        feed.delivery.handle_heartbeat(&mut Vec::new());
    }
}

#[test]
fn closed_relay_releases_64_interests_in_a_step() {
    for users in SIZES {
        let mut feed = Feed::new(0);
        let relay = feed.delivery.relays().open();
        for user in 0..users {
            feed.delivery.relays().add_interest(relay, user as u64, InterestKey::of(&open_for(user, live())).unwrap());
        }
        feed.delivery.relays().close(relay);
        for released in (64..users).step_by(64) {
            assert_eq!((feed.delivery.interests(), feed.delivery.has_steps()), (users - released, true));
            feed.delivery.step(&mut Vec::new());
        }
        assert_eq!((feed.delivery.interests(), feed.delivery.relay_bytes(), feed.delivery.has_steps()), (0, 0, false));
    }
}

#[test]
fn waiting_subscriptions_begin_eight_in_a_step() {
    for users in SIZES {
        let mut feed = Feed::new(0);
        feed.fall_behind();
        for user in 0..users {
            feed.delivery.open(&open_for(user, live())).unwrap();
        }
        let mut begun = Vec::new();
        feed.delivery.enter_sync(VBUCKET, &mut begun);
        for expected in (8..users).step_by(8) {
            assert_eq!((begun.len(), feed.delivery.has_steps()), (expected, true));
            feed.delivery.step(&mut begun);
        }
        assert_eq!((begun.len(), feed.delivery.has_steps()), (users, false));
    }
}

#[test]
fn later_resume_skips_the_traffic_of_others_in_one_poll() {
    for messages in [1_200, 12_000, 120_000] {
        let mut feed = history(messages, 100);
        feed.block(&["user.7", "user.8", "user.9.mail"]);
        (0..4).for_each(|user| _ = subscribe(&mut feed, user));
        let polls = ["user.7", "user.8", "user.9.*"].map(|pattern| {
            let id = feed.open(&[pattern], resume(CLUSTER, 2, 0), 0);
            next_frame(&mut feed, id).0
        });
        assert!(polls[0] > messages / 600 && polls[1..] == [1, 1], "{polls:?}");
    }
}

#[test]
fn reader_returns_to_the_shared_search_after_its_message_also_when_it_has_not_resumed() {
    for blocks in [300, 3_000] {
        let mut feed = Feed::new(0);
        let ids = [0, 1, 2, 3].map(|user| subscribe(&mut feed, user));
        feed.block(&["user.0", "user.1", "user.2", "user.3"]);
        (0..blocks).for_each(|_| _ = feed.block(&["common"; 37]));
        feed.block(&["user.0", "user.1", "user.2", "user.3"]);
        let polls = ids.map(|id| next_frame(&mut feed, id).0 + next_frame(&mut feed, id).0);
        assert!(polls[1..].iter().all(|polls| *polls <= 5), "{polls:?}");
    }
}

#[test]
fn few_readers_of_a_client_get_the_cursors_and_any_other_can_ask() {
    for (users, expected) in SIZES.into_iter().zip([7, 10, 14]) {
        let mut feed = Feed::new(0);
        let ids: Vec<_> = (0..users).map(|user| subscribe(&mut feed, user)).collect();
        feed.block(&["other"]);
        wait_a_minute(&mut feed);
        let checkpoints: Vec<_> = ids.iter().map(|id| feed.read(*id).checkpoint.unwrap()).collect();
        assert!(checkpoints.iter().all(|it| it.number == 1));
        assert_eq!(checkpoints.iter().filter(|it| it.cursors.is_some()).count(), expected);
        feed.delivery.ask_cursors(ids[2]);
        assert_eq!(feed.read(ids[2]).checkpoint.unwrap().cursors.unwrap().unpack().unwrap()[0].offset, 1);
    }
}

#[test]
fn reader_that_is_behind_gets_its_message_before_the_checkpoint() {
    let mut feed = Feed::new(0);
    let id = subscribe(&mut feed, 1);
    feed.block(&["user.1"]);
    feed.delivery.ask_cursors(id);
    assert_eq!(feed.read(id).messages.len(), 1);
    assert!(feed.read(id).checkpoint.is_some());
    assert!(matches!(feed.delivery.poll(id), Poll::Pending));
}

#[test]
fn packed_resume_gets_only_changed_cursors_and_a_damaged_one_is_refused() {
    let mut feed = Feed::new(0);
    (0..3).for_each(|_| _ = feed.block(&["user.1"]));
    feed.evict(2);
    let open = |packed: Option<PackedCursors>| {
        let cluster_id = CLUSTER.0.to_vec().into();
        open_for(1, Start::Resume(v1::Resume { cluster_id, packed: packed.map(Box::new), ..v1::Resume::default() }))
    };
    for (offset, changes) in [(2, 0), (1, 1)] {
        let packed = PackedCursors::new(&[v1::Cursor { vbucket: 0, lineage: 2, epoch: 1, offset }]);
        let id = feed.delivery.open(&open(packed)).unwrap();
        let confirmation = feed.read(id);
        assert_eq!((confirmation.gaps.len(), confirmation.cursors.len()), (changes, changes));
        assert_eq!(feed.read_all(id), [2]);
    }
    assert_eq!(feed.delivery.open(&open(Some(PackedCursors::default()))).unwrap_err().code, ErrorCode::Malformed);
}
