//! The facts with which a live subscription to all vbuckets begins: the end of each vbucket, and whether it is readable.
//!
//! They are kept for *stretches* of vbuckets, with the cursors already encoded. A change of a vbucket discards its stretch.
//! So an opening works only on the stretches that have changed since the previous one.

use broky_proto::frame;
use broky_proto::id::{VBucketCount, VBucketId};
use bytes::Bytes;
use prost::Message as _;

use crate::view::View;

const STRETCH_VBUCKETS: u16 = 32;
/// The tag of `Delivery.cursors`.
const TAG_CURSOR: u8 = 3 << 3 | 2;

#[derive(Debug)]
pub(crate) struct LiveStart(Box<[Stretch]>);

#[derive(Default, Debug)]
pub(crate) struct Stretch {
    is_current: bool,
    /// The cursors, as fields of a `Delivery`.
    pub(crate) cursors: Vec<u8>,
    /// Whether readers can see each vbucket, without a missing message.
    pub(crate) is_complete: bool,
    pub(crate) has_relayed: bool,
}

impl LiveStart {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self((0..vbuckets.get().div_ceil(STRETCH_VBUCKETS)).map(|_| Stretch::default()).collect())
    }

    #[inline]
    pub(crate) fn note_change(&mut self, vbucket: VBucketId) {
        if let Some(stretch) = self.0.get_mut(usize::from(vbucket.0 / STRETCH_VBUCKETS)) {
            stretch.is_current = false;
        }
    }

    /// All stretches, ascending. `view_of` returns `None` for a vbucket that the feed does not carry.
    pub(crate) fn refresh<'a>(&mut self, view_of: impl Fn(VBucketId) -> Option<&'a View>) -> &[Stretch] {
        for (first, stretch) in (0..=u16::MAX).step_by(STRETCH_VBUCKETS.into()).zip(&mut self.0) {
            if stretch.is_current {
                continue;
            }
            let vbuckets = (first..=first + (STRETCH_VBUCKETS - 1)).map(VBucketId);
            stretch.renew(vbuckets.filter_map(|vbucket| Some((vbucket, view_of(vbucket)?))));
        }
        &self.0
    }
}

impl Stretch {
    fn renew<'a>(&mut self, views: impl Iterator<Item = (VBucketId, &'a View)>) {
        self.is_current = true;
        self.is_complete = true;
        self.has_relayed = false;
        self.cursors.clear();
        for (vbucket, view) in views {
            self.is_complete &= view.is_ready() && view.is_whole();
            self.has_relayed |= view.is_relayed();
            self.cursors.push(TAG_CURSOR);
            let encoded = view.cursor(vbucket, view.seen().end()).encode_length_delimited(&mut self.cursors);
            assert!(encoded.is_ok(), "a vector has no room for a cursor");
        }
    }
}

/// A framed delivery with these encoded `fields`, and then the cursors.
pub(crate) fn frame_with_cursors(fields: &[u8], stretches: &[Stretch]) -> Bytes {
    let len = fields.len() + stretches.iter().map(|stretch| stretch.cursors.len()).sum::<usize>();
    let mut framed = Vec::with_capacity(frame::PREFIX_LEN + len);
    framed.extend_from_slice(&frame::prefix(len));
    framed.extend_from_slice(fields);
    stretches.iter().for_each(|stretch| framed.extend_from_slice(&stretch.cursors));
    framed.into()
}
