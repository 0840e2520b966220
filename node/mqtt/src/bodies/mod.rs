//! Stores a large message once for all hosts. Their queues and records have only a [`Reference`] to this *body*.
//!
//! Each host plays two roles. Its [`Store`] keeps some of the cluster's bodies in records. Its [`Holder`] has the references of
//! its own sessions, and talks to each store on a *channel*:
//!
//! 1. Before a hub queues a large message, its holder asks a store to keep the body, and waits for the commit.
//! 2. A session that sends the message takes the body from its worker's [`Cache`], or else the holder fetches it.
//! 3. When the removal of the host's last reference is committed, the holder releases the body. The last release removes it.
//!
//! **Invariant:** a body is committed before any reference to it, and is removed only after all of them.
//!
//! The hard case is a failover. No record lists the holders of a body. A new store assumes that all hosts hold all its bodies,
//! and a new channel begins with the holder's whole list. A store *audits* each holder without a channel, which makes it open one.
//! So a lost message delays a removal, but never causes or prevents one.

mod cache;
mod holder;
mod store;

use broky_proto::id::{Epoch, Offset, VBucketId};
use broky_proto::wire::Fields;
use broky_records::Lead;
use serde::{Deserialize, Serialize};

pub(crate) use self::cache::Cache;
pub(crate) use self::holder::{Holder, Lookup};
pub(crate) use self::store::{Store, refuse};
use crate::message::Blob;
use crate::records::HostId;

/// A reference costs a host about as much as a copy of this size.
pub(crate) const COPIED_BYTES_MAX: usize = 256;
/// Up to this size, a message for only one session of a host stays a copy too. That saves a commit.
pub(crate) const SINGLE_BYTES_MAX: usize = 1 << 10;

/// Identifies a message in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct BodyId {
    pub(crate) vbucket: VBucketId,
    pub(crate) offset: Offset,
    pub(crate) checksum: u32,
}

/// A body, and the host whose store has it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Reference {
    pub(crate) store: HostId,
    pub(crate) id: BodyId,
}

/// The facts of a message that a queue needs without its body.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stub {
    pub(crate) reference: Reference,
    pub(crate) topic: Blob,
    /// The cost of the whole message.
    pub(crate) bytes: usize,
    pub(crate) retain: bool,
    pub(crate) expires_ns: Option<i64>,
}

/// The way from a holder to a store. Within an epoch of the holder, a later one has a higher serial.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Channel {
    pub(crate) holder: HostId,
    pub(crate) store: HostId,
    pub(crate) serial: u64,
}

/// Each request is idempotent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToStore {
    /// Begins a channel. The leads are those of the holder's map, so a deposed holder reaches no later store.
    Open {
        holder_epoch: Epoch,
        store_lead: Lead,
    },
    /// The holder has exactly these bodies, among those after `after` and up to the last listed one, or up to the end.
    Holds {
        after: Option<BodyId>,
        ids: Vec<BodyId>,
        is_last: bool,
    },
    /// The holder omits the body if another host of its worker has probably sent it.
    Keep(BodyId, Option<Blob>),
    Release(BodyId),
    Fetch(BodyId),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToHolder {
    /// The body is committed.
    Kept(BodyId),
    /// Repeat the request with the body.
    Wanted(BodyId),
    /// The store cannot commit at present. Use another one.
    Refused(BodyId),
    /// `None` when the body is lost.
    Fetched(BodyId, Option<Blob>),
    /// The store does not run here, and the channel has ended.
    Elsewhere,
    /// Open a new channel. The serial of this one has no meaning.
    Audit,
}

impl BodyId {
    pub(crate) const MIN: Self = Self { vbucket: VBucketId(0), offset: Offset::ZERO, checksum: 0 };

    pub(crate) fn of(fields: &Fields) -> Option<Self> {
        let vbucket = VBucketId(fields.vbucket.try_into().ok()?);
        Some(Self { vbucket, offset: Offset(fields.offset), checksum: fields.crc32 })
    }
}
