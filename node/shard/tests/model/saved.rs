//! Tests of replicas that were saved while they were behind.

use broky_proto::v1::Message;

use crate::pair::{Pair, message};

#[test]
fn follower_that_was_saved_before_it_had_the_values_gets_them() {
    let mut pair = Pair::new(16 << 20);
    pair.push(vec![Message { retain: true, ..message("k", 10) }]);
    (0..320).for_each(|_| drop(pair.push(vec![message("k", 100_000)])));
    pair.loses_values = true;
    pair.add_learner();
    (0..100).for_each(|_| pair.tick());
    assert_eq!(pair.other.delivery().retained().bytes(), 0);

    pair.loses_values = false;
    pair.reload_other();
    pair.until_in_sync();
    assert_eq!(pair.other.delivery().retained().bytes(), pair.leader.delivery().retained().bytes());
}
