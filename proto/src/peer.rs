//! The greeting between nodes: every connection between two nodes starts with a hello and its reply.
//!
//! The dialing node sends a [`Hello`] of [`HELLO_BYTES`] bytes, and the listener answers with a [`Reply`] of
//! [`REPLY_BYTES`] bytes. Only then does the main protocol start, usually HTTP/2. So the listener learns the
//! [`Purpose`] of the connection before it parses anything complex. It can also reject wrong peers early: other
//! programs, nodes of another cluster, and the old process of a restarted node.
//!
//! Both messages have a fixed size. So neither side consumes bytes of the protocol that follows, and an unknown peer
//! cannot make the listener allocate memory. All numbers are big-endian. The last four bytes are the CRC-32 of the
//! bytes before them. The checksum detects errors, not attacks.

use thiserror::Error;

use crate::id::{ClusterId, Incarnation, Member, NodeId};

/// The version of the peer protocol. A node accepts only its own version.
pub const PEER_VERSION: u16 = 1;

/// Length of an encoded [`Hello`].
pub const HELLO_BYTES: usize = 54;

/// Length of an encoded [`Reply`].
pub const REPLY_BYTES: usize = 20;

const HELLO_MAGIC: [u8; 4] = *b"BrkH";
const REPLY_MAGIC: [u8; 4] = *b"BrkR";

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Raft, the founding of a cluster, heartbeats and cluster maps. The control thread serves the connection.
    Control,
    /// Replication, forwarded pushes and relayed deliveries. A shard's thread serves the connection.
    Data,
    /// The listener acts as a proxy, because the dialing node cannot reach the process [`Hello::to`] directly. After
    /// the greeting, the listener forwards all bytes between the two.
    Detour,
    /// The connection carries the raft leader's one-byte heartbeats. They replace the gRPC heartbeats while the cluster
    /// is stable. The connection does not use HTTP/2.
    Pulse,
    /// The small replication frames of all shards, in both directions and in the plain framing. A node dials it only after
    /// the peer has announced it on a replication stream.
    Shared,
}

/// The first message of the dialing node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The purpose of the connection.
    pub purpose: Purpose,
    /// The number of the dialing shard, for the data plane. 1 for a detour that will carry data. Otherwise 0.
    pub shard: u16,
    /// The sender's cluster. `None` when the sender is in no cluster.
    pub cluster: Option<ClusterId>,
    /// The process that dials. `None` until the cluster has registered it.
    pub from: Option<Member>,
    /// The process that the sender wants to reach. `None` when any process will do.
    pub to: Option<Member>,
}

/// The listener's answer. After any answer but [`Reply::Ok`], the listener closes the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The listener accepts the connection. The dialing node may start HTTP/2.
    Ok,
    /// The listener is in another cluster. Do not dial again: one of the addresses is wrong.
    OtherCluster,
    /// A newer process of the same node has replaced the dialing process. The value is the incarnation of the newer
    /// process.
    Replaced(Incarnation),
    /// The dialing process was removed from the cluster.
    Forgotten,
    /// The listener is not the process in [`Hello::to`], so that process no longer runs at this address.
    NotMe,
    /// The two nodes use different versions of the peer protocol. The value is the listener's version.
    Version(u16),
    /// The hello was invalid.
    Malformed,
    /// Too many connections to the listener have not sent their [`Hello`] yet. Dial again later.
    Busy,
    /// The listener requires TLS, but the dialing node connected without it. The settings of one of the two nodes are
    /// wrong.
    Encrypted,
}

/// Why bytes are not a valid [`Hello`] or [`Reply`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum PeerError {
    /// The number of bytes is wrong. Drop the connection.
    #[error("{0} bytes")]
    Length(usize),
    /// The first bytes are wrong, so the peer is not a broky node. Drop the connection.
    #[error("not a broky node")]
    Magic,
    /// The checksum does not match. Drop the connection.
    #[error("checksum mismatch")]
    Checksum,
    /// The peer uses another version of the protocol. Answer with [`Reply::Version`].
    #[error("version {0} of the peer protocol")]
    Version(u16),
    /// The purpose of the hello, or the kind of the reply, has an unknown code. Drop the connection.
    #[error("unknown code {0}")]
    Code(u8),
}

impl Hello {
    /// Encodes the hello.
    #[must_use]
    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut out = Writer::new(HELLO_MAGIC);
        out.put(&[self.purpose.code(), 0]);
        out.put(&self.shard.to_be_bytes());
        out.put(&self.cluster.unwrap_or_default().0);
        for member in [self.from, self.to] {
            let member = member.unwrap_or(NOBODY);
            out.put(&member.node.0.to_be_bytes());
            out.put(&member.incarnation.0.to_be_bytes());
        }
        out.finish()
    }

    /// Decodes a hello.
    ///
    /// # Errors
    /// See [`PeerError`]. The version is checked before the checksum, because another version may have another layout.
    pub fn decode(bytes: &[u8]) -> Result<Self, PeerError> {
        let mut from = Reader::new(bytes, HELLO_BYTES, HELLO_MAGIC)?;
        let [purpose, _] = from.take();
        Ok(Self {
            purpose: Purpose::of(purpose)?,
            shard: u16::from_be_bytes(from.take()),
            cluster: Some(ClusterId(from.take())).filter(|cluster| *cluster != ClusterId::default()),
            from: from.member(),
            to: from.member(),
        })
    }
}

impl Reply {
    /// Encodes the reply.
    #[must_use]
    pub fn encode(&self) -> [u8; REPLY_BYTES] {
        let (code, detail) = match *self {
            Self::Ok => (0, 0),
            Self::OtherCluster => (1, 0),
            Self::Replaced(Incarnation(by)) => (2, by),
            Self::Forgotten => (3, 0),
            Self::NotMe => (4, 0),
            Self::Version(version) => (5, u64::from(version)),
            Self::Malformed => (6, 0),
            Self::Busy => (7, 0),
            Self::Encrypted => (8, 0),
        };
        let mut out = Writer::new(REPLY_MAGIC);
        out.put(&[code, 0]);
        out.put(&detail.to_be_bytes());
        out.finish()
    }

    /// Decodes a reply.
    ///
    /// # Errors
    /// See [`PeerError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, PeerError> {
        let mut from = Reader::new(bytes, REPLY_BYTES, REPLY_MAGIC)?;
        let [code, _] = from.take();
        let detail = u64::from_be_bytes(from.take());
        match code {
            0 => Ok(Self::Ok),
            1 => Ok(Self::OtherCluster),
            2 => Ok(Self::Replaced(Incarnation(detail))),
            3 => Ok(Self::Forgotten),
            4 => Ok(Self::NotMe),
            5 => Ok(Self::Version(u16::try_from(detail).unwrap_or(u16::MAX))),
            6 => Ok(Self::Malformed),
            7 => Ok(Self::Busy),
            8 => Ok(Self::Encrypted),
            code => Err(PeerError::Code(code)),
        }
    }
}

impl From<PeerError> for Reply {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Version(_) => Self::Version(PEER_VERSION),
            PeerError::Length(_) | PeerError::Magic | PeerError::Checksum | PeerError::Code(_) => Self::Malformed,
        }
    }
}

impl Purpose {
    fn code(self) -> u8 {
        match self {
            Self::Control => 1,
            Self::Data => 2,
            Self::Detour => 3,
            Self::Pulse => 4,
            Self::Shared => 5,
        }
    }

    fn of(code: u8) -> Result<Self, PeerError> {
        match code {
            1 => Ok(Self::Control),
            2 => Ok(Self::Data),
            3 => Ok(Self::Detour),
            4 => Ok(Self::Pulse),
            5 => Ok(Self::Shared),
            code => Err(PeerError::Code(code)),
        }
    }
}

/// The placeholder that stands for `None` in an encoded [`Hello::from`] or [`Hello::to`]. No real process has these
/// values, because node ids and incarnations are always above 0.
const NOBODY: Member = Member { node: NodeId(0), incarnation: Incarnation(0) };

const CHECKSUM_BYTES: usize = 4;

struct Writer<const N: usize> {
    bytes: [u8; N],
    at: usize,
}

impl<const N: usize> Writer<N> {
    fn new(magic: [u8; 4]) -> Self {
        let mut out = Self { bytes: [0; N], at: 0 };
        out.put(&magic);
        out.put(&PEER_VERSION.to_be_bytes());
        out
    }

    fn put(&mut self, part: &[u8]) {
        for (place, byte) in self.bytes.iter_mut().skip(self.at).zip(part) {
            *place = *byte;
        }
        self.at += part.len();
    }

    fn finish(mut self) -> [u8; N] {
        assert!(self.at + CHECKSUM_BYTES == N, "the fields take {} of {N} bytes", self.at);
        let sum = crc32fast::hash(self.bytes.get(..self.at).unwrap_or_default());
        self.put(&sum.to_be_bytes());
        self.bytes
    }
}

struct Reader<'a> {
    left: &'a [u8],
}

impl<'a> Reader<'a> {
    fn new(bytes: &'a [u8], len: usize, magic: [u8; 4]) -> Result<Self, PeerError> {
        if bytes.len() != len {
            return Err(PeerError::Length(bytes.len()));
        }
        let (body, sum) = bytes.split_at(len - CHECKSUM_BYTES);
        let mut from = Self { left: body };
        if from.take() != magic {
            return Err(PeerError::Magic);
        }
        let version = u16::from_be_bytes(from.take());
        let is_intact = crc32fast::hash(body).to_be_bytes() == *sum;
        match (version == PEER_VERSION, is_intact) {
            (false, _) => Err(PeerError::Version(version)),
            (true, false) => Err(PeerError::Checksum),
            (true, true) => Ok(from),
        }
    }

    /// The next `N` bytes. There are always enough, because the total length was checked and the fields add up to it.
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let (taken, left) = self.left.split_first_chunk().unwrap_or((&[0; N], &[]));
        self.left = left;
        *taken
    }

    fn member(&mut self) -> Option<Member> {
        let node = NodeId(u32::from_be_bytes(self.take()));
        let incarnation = Incarnation(u64::from_be_bytes(self.take()));
        let member = Member { node, incarnation };
        (member != NOBODY).then_some(member)
    }
}
