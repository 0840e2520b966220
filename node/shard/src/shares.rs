//! The shares of users: memory that a node reserves for the values and groups of one user.
//!
//! Each node counts its own copies in a [`Quota`], so a new leader knows the use at once. The rooms of all other values and
//! groups are parts of the memory that the shares leave. A follower can hold more of a share than its leader. So each
//! acknowledgement names the follower's full shares, and the leader rejects further values for that follower.
//!
//! **Invariant:** a change of the shares removes nothing. Data beyond a new limit only keeps new data out.

use broky_delivery::{Evictable, Pool, Quota, Rank};
use broky_proto::data_v1::{ShortShare, Surplus};

use crate::config::ShardConfig;

/// The shares that a follower names in its acknowledgements.
pub(crate) fn short_shares(evictable: &Evictable) -> Vec<ShortShare> {
    let state = |(share, pool): (&Quota, &Pool)| ShortShare {
        user: share.user.0,
        is_full: share.used_bytes() >= share.bytes_max,
        surplus: surplus_of(pool),
    };
    evictable.of_shares().map(state).filter(|share| share.is_full || share.surplus.is_some()).collect()
}

/// Publishes when this shard's oldest value in a share was stored. Returns the earliest such time of the other shards.
pub(crate) fn exchange_oldest(config: &ShardConfig, share: &Quota, pool: &Pool) -> Option<i64> {
    share.exchange_oldest(config.shard.0.into(), config.shards, pool.kept_range().map(|(oldest, _)| oldest.cluster_ns))
}

/// The newest value of a pool that a follower asks its leaders to remove.
pub(crate) fn surplus_of(pool: &Pool) -> Option<Surplus> {
    let Rank { cluster_ns, vbucket, offset } = pool.newest_surplus()?;
    Some(Surplus { cluster_ns, vbucket: vbucket.0.into(), offset: offset.0 })
}
