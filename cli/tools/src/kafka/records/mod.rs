//! Decodes the data that a fetch returns.
//!
//! - [`batches`]: finds the batches, and leaves out aborted transactions.
//! - [`current`]: the records of a batch in format 2, as of Kafka 0.11.
//! - [`legacy`]: the records in formats 0 and 1, which topics can hold until Kafka 3.9.
//! - [`compression`]: gzip, snappy, LZ4 and zstd.
//!
//! The decoder of the crate `kafka-protocol` does not serve. It rejects a whole batch for one header name that is not
//! UTF-8, ignores `LogAppendTime`, and knows only format 2.
//!
//! Source: the section "Message Format" of Kafka's documentation.

mod batches;
mod compression;
mod current;
mod legacy;

use bytes::{Bytes, TryGetError};

pub(super) use self::batches::{Batch, batches, first_batch_len};

/// A record of a Kafka partition.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Record {
    pub(super) offset: i64,
    /// Milliseconds since the Unix epoch. -1 when the record has no timestamp.
    pub(super) timestamp_ms: i64,
    pub(super) key: Option<Bytes>,
    pub(super) value: Option<Bytes>,
    /// Names and values. Kafka's brokers accept any bytes as a name.
    pub(super) headers: Vec<(Bytes, Option<Bytes>)>,
}

/// Why fetched data cannot be decoded. Another fetch helps only if the data were damaged on their way.
#[derive(Debug, thiserror::Error)]
pub(super) enum Damage {
    #[error("a batch has a wrong checksum")]
    Checksum,
    #[error("a batch has a wrong length or offset")]
    Length,
    #[error("a batch has the unknown format {0}")]
    Format(u8),
    #[error("a batch cannot be decompressed: {0}")]
    Compression(#[from] std::io::Error),
}

impl From<TryGetError> for Damage {
    fn from(_: TryGetError) -> Self {
        Self::Length
    }
}

/// Takes a field of this length. A negative length means null.
fn take(rest: &mut Bytes, len: i64) -> Result<Option<Bytes>, Damage> {
    match usize::try_from(len) {
        Ok(len) if len > rest.len() => Err(Damage::Length),
        Ok(len) => Ok(Some(rest.split_to(len))),
        Err(_) => Ok(None),
    }
}
