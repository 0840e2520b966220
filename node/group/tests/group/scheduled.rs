//! Scheduled messages with clocks that differ, and retried ones in a failover.

use std::time::Duration;

use broky_group::{Held, Incoming, Nack};
use broky_proto::id::{Offset, Token};
use broky_proto::v1::Message;
use prost::Message as _;
use prost::encoding::{bytes, sfixed64};

use crate::coordinator::{A, Coordinator, VB};
use crate::store::clock;

const TS_CLUSTER: u32 = 10;
const MS: i64 = 1_000_000;

/// After how many milliseconds a member gets a message with a delay of 100 ms.
fn wait_ms((cluster_ahead_ms, wall_ahead_ms): (i64, i64)) -> usize {
    let mut coordinator = Coordinator::with_two(&[]);
    coordinator.wait(Duration::from_secs(1));
    let now = clock(coordinator.now);
    let stored_at = now.unix_ns + wall_ahead_ms * MS;
    let mut message = Message { delay_ms: 100, ts_broker: stored_at, ..Message::default() }.encode_to_vec();
    sfixed64::encode(TS_CLUSTER, &(now.cluster_ns + cluster_ahead_ms * MS), &mut message);
    let mut body = Vec::new();
    bytes::encode(1, &message, &mut body);
    coordinator.group.handle_message(Incoming {
        vbucket: VB,
        offset: Offset::ZERO,
        token: Token(0),
        stored_at,
        body: body.into(),
        has_terms: true,
    });
    (1..1_000).find(|_| !coordinator.wait(Duration::from_millis(1)).assignments.is_empty()).unwrap()
}

#[test]
fn neither_a_lagging_cluster_clock_nor_a_wrong_wall_clock_changes_a_delay() {
    assert_eq!([(0, 0), (-60, 0), (0, -60), (0, 30_000), (0, -30_000)].map(wait_ms), [100; 5]);
}

#[test]
fn member_keeps_a_retried_message_in_a_failover_only_if_it_got_it_after_the_retry() {
    for (credit, kept) in [(1, 0), (2, 1)] {
        let mut coordinator = Coordinator::new(&[]);
        coordinator.join(A, 1, credit).unwrap();
        coordinator.push(0);
        coordinator.nack(A, 0, Nack::Postpone(Duration::from_secs(3_600)));
        coordinator.save();
        assert!(coordinator.group.retry_job(VB, Offset::ZERO));
        coordinator.save();
        coordinator.fail_over();
        coordinator
            .join_with(A, 1, 1, vec![Held { vbucket: VB, offset: Offset::ZERO, token: Token(0), attempt: 1 }])
            .unwrap();
        coordinator.ack(A, 0);
        assert_eq!(coordinator.group.stats().acks, kept);
    }
}
