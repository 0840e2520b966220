//! Decodes a record batch of format 2.

use bytes::{Buf as _, Bytes};

use super::compression::decompress;
use super::{Damage, Record, take};

/// The bit of the attributes that says that the broker has set the time of all records.
pub(super) const LOG_APPEND_TIME: u8 = 1 << 3;
const TRANSACTIONAL: u8 = 1 << 4;
const MARKER: u8 = 1 << 5;

/// A batch with a valid checksum.
#[derive(Debug)]
pub(super) struct Header {
    first: i64,
    /// The last offset that the batch was written with. Compaction can have removed its record.
    pub(super) last: i64,
    pub(super) leader_epoch: i32,
    attributes: u8,
    first_timestamp_ms: i64,
    last_timestamp_ms: i64,
    pub(super) producer: i64,
    count: i32,
    records: Bytes,
}

impl Header {
    pub(super) fn read(mut batch: Bytes) -> Result<Self, Damage> {
        let (first, _len, leader_epoch) = (batch.try_get_i64()?, batch.try_get_i32()?, batch.try_get_i32()?);
        let (_format, checksum) = (batch.try_get_u8()?, batch.try_get_u32()?);
        if crc32c::crc32c(&batch) != checksum {
            return Err(Damage::Checksum);
        }
        let [_unused, attributes] = batch.try_get_u16()?.to_be_bytes();
        let last = first.saturating_add(batch.try_get_i32()?.into());
        let (first_timestamp_ms, last_timestamp_ms) = (batch.try_get_i64()?, batch.try_get_i64()?);
        let (producer, _epoch, _sequence) = (batch.try_get_i64()?, batch.try_get_i16()?, batch.try_get_i32()?);
        let (count, records) = (batch.try_get_i32()?, batch);
        Ok(Self {
            first,
            last,
            leader_epoch,
            attributes,
            first_timestamp_ms,
            last_timestamp_ms,
            producer,
            count,
            records,
        })
    }

    pub(super) fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL != 0
    }

    /// Whether this is a control batch, such as the end of a transaction.
    pub(super) fn is_marker(&self) -> bool {
        self.attributes & MARKER != 0
    }

    pub(super) fn records(&self) -> Result<Vec<Record>, Damage> {
        // Compaction keeps the header of an empty batch, with no compressed data behind it.
        if self.count <= 0 {
            return Ok(Vec::new());
        }
        let mut rest = decompress(self.attributes, self.records.clone())?;
        (0..self.count).map(|_| self.take_record(&mut rest)).collect()
    }

    fn take_record(&self, rest: &mut Bytes) -> Result<Record, Damage> {
        let rest = &mut field(rest)?.ok_or(Damage::Length)?;
        let _attributes = rest.try_get_u8()?;
        let created_ms = self.first_timestamp_ms.saturating_add(varint(rest)?);
        let timestamp_ms = if self.attributes & LOG_APPEND_TIME == 0 { created_ms } else { self.last_timestamp_ms };
        let offset = self.first.saturating_add(varint(rest)?);
        let (key, value) = (field(rest)?, field(rest)?);
        let headers = (0..varint(rest)?).map(|_| Ok((field(rest)?.unwrap_or_default(), field(rest)?)));
        Ok(Record { offset, timestamp_ms, key, value, headers: headers.collect::<Result<_, Damage>>()? })
    }
}

fn field(rest: &mut Bytes) -> Result<Option<Bytes>, Damage> {
    let len = varint(rest)?;
    take(rest, len)
}

/// Reads a zigzag number, which is protobuf's `sint64`.
fn varint(rest: &mut Bytes) -> Result<i64, Damage> {
    let zigzag = prost::encoding::decode_varint(rest).map_err(|_| Damage::Length)?;
    Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}
