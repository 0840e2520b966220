//! Tests which openings and closings make a node review its relays.

use broky_proto::v1;
use broky_shard::Outbox;

use crate::pair::Pair;
use crate::world::MEMORY_BYTES;

#[test]
fn only_the_first_and_the_last_interest_in_a_vbucket_change_its_relay() {
    // Each interest is one frame for the leader. A watch or its end is another one.
    let effects = |out: Outbox| (out.has_new_wants, out.to_upstreams.len());
    for key_partitions in [vec![], vec!["p".into()]] {
        let mut shard = Pair::new(MEMORY_BYTES).other;
        let ids = ["a", "b", "c"].map(|key| {
            let mut out = Outbox::default();
            let open =
                v1::Open { patterns: vec![key.into()], key_partitions: key_partitions.clone(), ..v1::Open::default() };
            let id = shard.open_subscription(open, &mut out).unwrap();
            assert_eq!(effects(out), if key == "a" { (true, 2) } else { (false, 1) });
            id
        });
        for id in ids {
            let mut out = Outbox::default();
            shard.close_subscription(id, &mut out);
            assert_eq!(effects(out), if id == ids[2] { (true, 2) } else { (false, 1) });
        }
    }
}
