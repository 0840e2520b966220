//! The work of one step with many retained values, at a usual and at a tenfold size.

use broky_proto::replicate::{FromLeader, decode_to_follower, decode_to_leader};
use broky_proto::time::Timestamp;
use broky_proto::v1::{Message, MessagePlace};
use broky_proto::wire::stored_messages;
use broky_shard::{InboundId, Outbox, SessionId, Shard};

use crate::pair::{Pair, body, message};
use crate::world::push_time;

const SIZES: [usize; 2] = [200, 2_000];

fn pair_with(values: usize) -> Pair {
    let mut pair = Pair::new(16 << 20);
    let value = |key: usize| Message { retain: true, ttl_ms: 1, announce_expiry: true, ..message(&key.to_string(), 1) };
    pair.push((0..values).map(value).collect());
    pair
}

fn evict_log(pair: &mut Pair) {
    (0..80).for_each(|number| drop(pair.push(vec![message(&format!("k{number}"), 256 << 10)])));
}

/// Hands a shard its own posts until it sends none. Returns their number.
fn finish_chores(shard: &mut Shard, out: &mut Outbox) -> usize {
    let mut steps = 0;
    while let Some((_, post)) = shard.take_posts(&|| 0, out).last() {
        assert!(post.is_bulk());
        shard.handle_post(&|| 0, post, out);
        steps += 1;
    }
    steps
}

#[test]
fn steps_announce_a_window_of_values_without_waiting_for_commits() {
    for values in SIZES {
        let Pair { mut leader, outs: [mut out, _], .. } = pair_with(values);
        let now = push_time(5_000_000);
        let announced = |leader: &Shard| usize::try_from(leader.stats().pushed_messages).unwrap() - values;
        for total in [values.min(1_024), values] {
            let mut expected = announced(&leader);
            while leader.announce_expired(now, &mut out).is_some_and(|next| next < now.cluster_ns) {
                expected += 32;
                assert_eq!(announced(&leader), expected);
            }
            assert_eq!(announced(&leader), total);
            leader.flush(&mut out);
        }
        assert_eq!(leader.delivery().retained().bytes(), 0);
    }
}

#[test]
fn page_of_a_backup_has_at_most_128_values() {
    for values in SIZES {
        let leader = pair_with(values).leader;
        let page = |from| leader.copied_values(leader.config().vbuckets.iter(), from, |_| true);
        let pages = std::iter::successors(Some(page(MessagePlace::default())), |last| last.next.map(page));
        let lengths: Vec<_> = pages.map(|page| stored_messages(&page.messages).count()).collect();
        assert!(lengths.iter().all(|len| *len <= 128), "{lengths:?}");
        assert_eq!(lengths.iter().sum::<usize>(), values);
    }
}

#[test]
fn follower_gets_values_in_small_frames_that_wait_for_no_acknowledgement() {
    for values in SIZES {
        let mut pair = pair_with(values);
        evict_log(&mut pair);
        pair.add_learner();
        let Pair { leader, other, outs: [at_leader, at_other], .. } = &mut pair;
        let now = Timestamp::default();
        let mut lengths = Vec::<usize>::new();
        let mut chores = 0;
        while !at_leader.to_followers.is_empty() {
            for (_, frame) in at_leader.to_followers.drain(..) {
                let frame = decode_to_follower(body(&frame)).unwrap();
                if let FromLeader::Ping(ping) = &frame {
                    lengths.push(ping.values.iter().map(|it| stored_messages(&it.messages).count()).sum());
                }
                other.handle_to_follower(now, InboundId(0), frame, at_other).unwrap();
            }
            other.flush(at_other);
            for (_, frame) in at_other.to_leaders.drain(..) {
                leader.handle_to_leader(now, SessionId(0), decode_to_leader(body(&frame)).unwrap(), at_leader).unwrap();
            }
            chores += finish_chores(leader, at_leader);
        }
        assert_eq!((lengths.iter().max(), lengths.iter().sum()), (Some(&64), values));
        assert!(chores >= values / 128, "{chores} chores");
    }
}

#[test]
fn shard_frees_the_values_of_dropped_copies_in_steps() {
    for values in SIZES {
        let mut pair = pair_with(values);
        pair.add_follower();
        pair.drop_follower();
        assert_eq!(finish_chores(&mut pair.other, &mut pair.outs[1]), values.div_ceil(32));
        assert_eq!(pair.other.delivery().retained().bytes(), 0);
    }
}
