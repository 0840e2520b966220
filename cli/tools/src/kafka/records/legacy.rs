//! Decodes a message of format 0 or 1.
//!
//! Each message is one record, unless it is compressed. Then its value is a list of messages, and its offset is that of
//! the last one. In format 1, the inner messages count their offsets from 0.

use bytes::{Buf as _, Bytes};

use super::batches::first_batch_len;
use super::compression::{CODEC, decompress};
use super::current::LOG_APPEND_TIME;
use super::{Damage, Record, take};

/// A message with a valid checksum.
#[derive(Debug)]
pub(super) struct Message {
    format: u8,
    attributes: u8,
    pub(super) record: Record,
}

impl Message {
    pub(super) fn read(mut bytes: Bytes) -> Result<Self, Damage> {
        let (offset, _len, checksum) = (bytes.try_get_i64()?, bytes.try_get_i32()?, bytes.try_get_u32()?);
        if crc32fast::hash(&bytes) != checksum {
            return Err(Damage::Checksum);
        }
        let (format, attributes) = (bytes.try_get_u8()?, bytes.try_get_u8()?);
        let timestamp_ms = if format == 0 { -1 } else { bytes.try_get_i64()? };
        let mut field = || {
            let len = bytes.try_get_i32()?;
            take(&mut bytes, len.into())
        };
        let record = Record { offset, timestamp_ms, key: field()?, value: field()?, headers: Vec::new() };
        Ok(Self { format, attributes, record })
    }

    pub(super) fn records(&self) -> Result<Vec<Record>, Damage> {
        if self.attributes & CODEC == 0 {
            return Ok(vec![self.record.clone()]);
        }
        let mut rest = decompress(self.attributes, self.record.value.clone().unwrap_or_default())?;
        let mut records = Vec::new();
        while !rest.is_empty() {
            let len = first_batch_len(&rest).ok_or(Damage::Length)?;
            records.push(Self::read(rest.split_to(len))?.record);
        }
        if self.format == 1 {
            let base = records.last().map_or(0, |last| self.record.offset.saturating_sub(last.offset));
            for record in &mut records {
                record.offset = record.offset.saturating_add(base);
                if self.attributes & LOG_APPEND_TIME != 0 {
                    record.timestamp_ms = self.record.timestamp_ms;
                }
            }
        }
        Ok(records)
    }
}
