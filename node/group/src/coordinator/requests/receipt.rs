//! A *receipt* is a lease as text. It has a checksum over the cluster and the group, so that a receipt of another group is an
//! error, and settles no job that has the same place. It is no secret: the permission for the group guards the jobs.

use broky_proto::id::{ClusterId, Offset, Token, VBucketId};

use crate::members::{Lease, mix};
use crate::options::GroupName;

/// Writes and reads the receipts of one group.
#[derive(Clone, Copy)]
pub(crate) struct Receipts(u64);

impl Receipts {
    pub(crate) fn of(cluster: ClusterId, group: &GroupName) -> Self {
        Self(Token::of(&[&cluster.0, group.as_str().as_bytes()].concat(), &[]).0.into())
    }

    pub(crate) fn write(self, lease: Lease) -> String {
        format!("{:x}-{:x}-{:x}-{:x}", lease.vbucket.0, lease.offset.0, lease.number, self.checksum(lease))
    }

    /// `None` for a text that this group has not written.
    pub(crate) fn read(self, receipt: &str) -> Option<Lease> {
        let mut parts = receipt.splitn(4, '-');
        let mut next = || u64::from_str_radix(parts.next()?, 16).ok();
        let lease = Lease {
            vbucket: VBucketId(next()?.try_into().ok()?),
            offset: Offset(next()?),
            number: next()?.try_into().ok()?,
        };
        (next()? == self.checksum(lease)).then_some(lease)
    }

    fn checksum(self, Lease { vbucket, offset, number }: Lease) -> u64 {
        [vbucket.0.into(), offset.0, number.into()].into_iter().fold(mix(self.0), |sum, part| mix(sum ^ part)) >> 32
    }
}
