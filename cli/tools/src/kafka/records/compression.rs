//! Decompresses the records of a batch.

use std::io::{self, Read};

use bytes::Bytes;
use ruzstd::decoding::StreamingDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};

/// The largest batch after decompression. A small batch could otherwise take all memory.
const PLAIN_BYTES_MAX: usize = 256 << 20;
/// Java's producers cut snappy into blocks, after a header with this start. librdkafka writes one raw block.
const SNAPPY_BLOCKS: &[u8] = b"\x82SNAPPY\0";
const SNAPPY_HEADER_BYTES: usize = 16;

/// The bits of a batch's attributes that name its compression.
pub(super) const CODEC: u8 = 0b111;

pub(super) fn decompress(attributes: u8, bytes: Bytes) -> io::Result<Bytes> {
    let plain = match attributes & CODEC {
        0 => return Ok(bytes),
        1 => read(flate2::bufread::MultiGzDecoder::new(&*bytes)),
        2 => snappy(&bytes),
        3 => read(lz4_flex::frame::FrameDecoder::new(&*bytes)),
        4 => zstd(&bytes),
        codec => Err(io::Error::other(format!("codec {codec} is unknown"))),
    };
    plain.map(Bytes::from)
}

fn read(decoder: impl Read) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    decoder.take(PLAIN_BYTES_MAX as u64 + 1).read_to_end(&mut plain)?;
    check_len(plain.len()).map(|()| plain)
}

fn snappy(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    let mut append = |block: &[u8]| {
        check_len(plain.len() + snap::raw::decompress_len(block)?)?;
        plain.append(&mut snap::raw::Decoder::new().decompress_vec(block)?);
        io::Result::Ok(())
    };
    match bytes.get(SNAPPY_HEADER_BYTES..).filter(|_| bytes.starts_with(SNAPPY_BLOCKS)) {
        None => append(bytes)?,
        Some(mut rest) => {
            while let Some((len, blocks)) = rest.split_first_chunk() {
                let block;
                (block, rest) =
                    blocks.split_at_checked(u32::from_be_bytes(*len) as usize).ok_or(io::ErrorKind::UnexpectedEof)?;
                append(block)?;
            }
        }
    }
    Ok(plain)
}

/// A batch can have several frames, and the decoder reads only one.
fn zstd(mut rest: &[u8]) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    while !rest.is_empty() {
        let mut frame = match StreamingDecoder::new(&mut rest) {
            Ok(frame) => frame,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                rest = rest.get(length as usize..).ok_or(io::ErrorKind::UnexpectedEof)?;
                continue;
            }
            Err(error) => return Err(io::Error::other(error)),
        };
        let room = PLAIN_BYTES_MAX - plain.len();
        frame.by_ref().take(room as u64 + 1).read_to_end(&mut plain)?;
        check_len(plain.len())?;
        let checksum = frame.decoder.get_checksum_from_data();
        if checksum.is_some() && checksum != frame.decoder.get_calculated_checksum() {
            return Err(io::Error::other("the checksum of a zstd frame is wrong"));
        }
    }
    Ok(plain)
}

fn check_len(len: usize) -> io::Result<()> {
    if len > PLAIN_BYTES_MAX {
        return Err(io::Error::other(format!("it has more than {} MiB", PLAIN_BYTES_MAX >> 20)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snappy_is_read_raw_and_in_blocks() {
        let block = snap::raw::Encoder::new().compress_vec(b"chair").unwrap();
        let framed = [&u32::try_from(block.len()).unwrap().to_be_bytes(), &block[..]].concat();
        let blocks = [SNAPPY_BLOCKS, &[0, 0, 0, 1, 0, 0, 0, 1], &framed, &framed].concat();
        assert_eq!(decompress(2, block.into()).unwrap(), "chair");
        assert!(decompress(2, blocks[..blocks.len() - 1].to_vec().into()).is_err());
        assert_eq!(decompress(2, blocks.into()).unwrap(), "chairchair");
    }

    /// The output of `zstd -19` for 40 times "one chair, ". It ends with a checksum.
    const ZSTD_FRAME: &[u8] =
        b"\x28\xb5\x2f\xfd\x04\x68\x95\x00\x00\x58\x6f\x6e\x65\x20\x63\x68\x61\x69\x72\x2c\x20\x01\x00\xaa\x56\
          \x8b\x17\x7e\x0e\x5c\x1c";

    #[test]
    fn zstd_is_read_across_frames() {
        let skipped = b"\x50\x2a\x4d\x18\x02\0\0\0ab";
        let frames = [ZSTD_FRAME, skipped, ZSTD_FRAME].concat();
        assert_eq!(decompress(4, frames.into()).unwrap(), "one chair, ".repeat(80));
    }

    #[test]
    fn truncated_or_changed_zstd_is_rejected() {
        for len in 1..ZSTD_FRAME.len() {
            assert!(decompress(4, Bytes::from_static(&ZSTD_FRAME[..len])).is_err(), "{len} bytes");
        }
        let mut changed = ZSTD_FRAME.to_vec();
        changed[14] ^= 1;
        assert_eq!(decompress(4, changed.into()).unwrap_err().to_string(), "the checksum of a zstd frame is wrong");
    }

    #[test]
    fn huge_batch_is_rejected() {
        // The block announces 1 GiB.
        let error = decompress(2, Bytes::from_static(&[0x80, 0x80, 0x80, 0x80, 4, 0])).unwrap_err();
        assert_eq!(error.to_string(), "it has more than 256 MiB");
    }
}
