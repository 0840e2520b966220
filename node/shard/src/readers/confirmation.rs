//! Joins the confirmations of a live subscription's parts, without decoding their cursors.

use broky_proto::frame::{self, PREFIX_LEN};
use broky_proto::id::MapVersion;
use broky_proto::v1;
use bytes::Bytes;
use prost::Message as _;

/// The tags of `Delivery.confirmed` and `Delivery.cursors`. Both are shorter than 128 bytes, so their length is one byte.
const TAG_CONFIRMED: u8 = 4 << 3 | 2;
const TAG_CURSOR: u8 = 3 << 3 | 2;

/// `parts` has the frame of each shard, ascending. `None` unless each is `confirmed` followed by cursors, which only a live
/// subscription to all vbuckets has. The shards own the vbuckets in turn, so the result is ascending too.
pub(super) fn join_live(parts: &[Bytes], version: MapVersion) -> Option<Bytes> {
    let mut confirmed: &[u8] = &[];
    let mut cursors = Vec::with_capacity(parts.len());
    for part in parts {
        let mut fields = part.get(PREFIX_LEN..)?;
        confirmed = take_field(&mut fields, TAG_CONFIRMED)?;
        cursors.push(fields);
    }
    let mut head = v1::Delivery::decode(confirmed).ok()?;
    head.confirmed.as_mut()?.map_version = version.0;
    let len = head.encoded_len() + cursors.iter().map(|fields| fields.len()).sum::<usize>();
    let mut joined = Vec::with_capacity(PREFIX_LEN + len);
    joined.extend_from_slice(&frame::prefix(len));
    head.encode(&mut joined).ok()?;
    while joined.len() < PREFIX_LEN + len {
        for fields in cursors.iter_mut().filter(|fields| !fields.is_empty()) {
            joined.extend_from_slice(take_field(fields, TAG_CURSOR)?);
        }
    }
    Some(joined.into())
}

/// Removes the first field if it has this tag, and returns it with its tag and length.
#[inline]
fn take_field<'a>(fields: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let [first, len @ 0..0x80] = *fields.first_chunk()? else { return None };
    fields.split_off(..2 + usize::from(len)).filter(|_| first == tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivery(vbuckets: impl Iterator<Item = u32>, map_version: u64) -> v1::Delivery {
        let cursor = |vbucket| v1::Cursor { vbucket, lineage: 1, epoch: 2, offset: 1 << vbucket };
        let confirmed = Some(v1::Confirmed { map_version, vbuckets: 11, ..v1::Confirmed::default() });
        v1::Delivery { cursors: vbuckets.map(cursor).collect(), confirmed, ..v1::Delivery::default() }
    }

    #[test]
    fn joined_cursors_are_ascending_and_carry_the_version_of_the_home() {
        let parts = [0, 1, 2].map(|shard| {
            let cursors = v1::Delivery { confirmed: None, ..delivery((shard..11).step_by(3), 0) };
            frame::join(&[frame::encode(&delivery(0..0, shard.into())), frame::encode(&cursors)])
        });
        let joined = join_live(&parts, MapVersion(900)).unwrap();
        assert_eq!(joined[..PREFIX_LEN], frame::prefix(joined.len() - PREFIX_LEN));
        assert_eq!(v1::Delivery::decode(&joined[PREFIX_LEN..]).unwrap(), delivery(0..11, 900));
    }

    #[test]
    fn other_milestones_are_left_to_the_decoder() {
        let latest = frame::encode(&v1::Delivery { has_latest: true, ..delivery(0..0, 1) });
        for part in [frame::encode(&delivery(0..3, 1)), latest] {
            assert_eq!(join_live(&[part], MapVersion(1)), None);
        }
    }
}
