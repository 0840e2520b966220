//! Short lists of values. Their leaders send them with the answer to a read, so they need no subscription.

use std::sync::Arc;

use broky_proto::data_v1::Selection;
use broky_proto::frame::{PREFIX_LEN, prefix};
use broky_proto::id::{Offset, VBucketCount, VBucketId};
use broky_proto::v1;
use broky_proto::vbucket_map::VBucketMap;
use bytes::Bytes;
use prost::Message as _;

use super::Delivery;
use super::expiry::fresh_part;
use crate::interest::{Interest, InterestKey};
use crate::latest::Latest;
use crate::retained::Retained;

/// The selected values in the vbuckets `wanted`, as entries of `Delivery.retained`. Omits those that have expired at `cluster_ns`.
///
/// `None` when they exceed the selection's size, when one step does not find them all, or when a pattern is invalid.
#[must_use]
pub fn short_list(
    retained: &Retained,
    selection: &Selection,
    (count, wanted): (VBucketCount, &[VBucketId]),
    cluster_ns: i64,
) -> Option<Bytes> {
    let key = InterestKey::parse(&selection.patterns, &selection.key_partitions).ok()?;
    let mut below = VBucketMap::new(count, |_| Offset::ZERO);
    for vbucket in wanted {
        *below.at_mut(*vbucket) = Offset(u64::MAX);
    }
    let values = Latest::new(below).read(retained, &Interest::new(Arc::new(key), count), u64::MAX);
    if !values.is_last {
        return None;
    }
    let Some(mut framed) = values.into_frame() else { return Some(Bytes::new()) };
    if framed.len() > wanted.len().saturating_mul(selection.bytes_per_vbucket as usize) {
        return None;
    }
    if retained.has_expired(cluster_ns)
        && let Some(fresh) = fresh_part(&framed, cluster_ns)
    {
        framed = fresh.framed.into();
    }
    Some(framed.slice(PREFIX_LEN..))
}

impl Delivery {
    /// The only frame of a subscription whose values are these results of [`short_list`].
    #[must_use]
    pub fn frame_of_list(&self, lists: &[Bytes]) -> Bytes {
        let confirmation = self.info.confirmation(Vec::new(), Vec::new()).slice(PREFIX_LEN..);
        let end = v1::Delivery { has_latest: true, ..v1::Delivery::default() }.encode_to_vec();
        let parts = || [&confirmation[..], &end].into_iter().chain(lists.iter().map(|list| &list[..]));
        let prefix = prefix(parts().map(<[u8]>::len).sum());
        Vec::from_iter([&prefix[..]].into_iter().chain(parts())).concat().into()
    }
}
