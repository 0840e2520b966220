//! The resume token: the opaque form in which a client stores its positions.
//!
//! Layout: `BRT`, one version byte, an encoded `Resume` message, and the CRC-32 of all bytes before it (four bytes,
//! little-endian). The checksum detects a token that was cut or altered in a file or database. The cluster id detects a
//! token of another cluster. Neither protects against forgery.
//!
//! A *compact* token has version 2, and its `Resume` has `packed` instead of `cursors`.

use bytes::Bytes;
use prost::Message as _;
use thiserror::Error;

use crate::SYSTEM_PREFIX;
use crate::id::ClusterId;
use crate::v1::{PackedCursors, Resume};

const MAGIC: &[u8; 3] = b"BRT";
const VERSION: u8 = 1;
const VERSION_COMPACT: u8 = 2;
/// Packing does not shorten fewer cursors.
const PACKED_CURSORS_MIN: usize = 4;
const CRC_LEN: usize = 4;

/// Why bytes are not a valid resume token. A client cannot resume from them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum TokenError {
    /// The first bytes are not those of a token.
    #[error("not a resume token")]
    Magic,
    /// Another version of broky wrote the token.
    #[error("resume token of version {0}; this is version {VERSION_COMPACT}")]
    Version(u8),
    /// The token was cut or altered.
    #[error("damaged resume token: its checksum does not match")]
    Checksum,
    /// The checksum matches, but the content is not a position: it is not protobuf, or its cluster id does not have 16
    /// bytes.
    #[error("resume token without a valid position")]
    Content,
}

impl Resume {
    /// Replaces `cursors` by `packed`, unless they are few or unordered.
    pub fn pack(&mut self) {
        if self.cursors.len() >= PACKED_CURSORS_MIN
            && let Some(packed) = PackedCursors::new(&self.cursors)
        {
            self.packed = Some(Box::new(packed));
            self.cursors = Vec::new();
        }
    }
}

/// Encodes a position as a token. After [`Resume::pack`], the token is compact.
#[must_use]
pub fn encode_token(resume: &Resume) -> Vec<u8> {
    let mut token = Vec::with_capacity(MAGIC.len() + 1 + resume.encoded_len() + CRC_LEN);
    token.extend_from_slice(MAGIC);
    token.push(if resume.packed.is_some() { VERSION_COMPACT } else { VERSION });
    resume.encode_raw(&mut token);
    let crc = crc32fast::hash(&token);
    token.extend_from_slice(&crc.to_le_bytes());
    token
}

/// Decodes the position in a token.
///
/// # Errors
/// See [`TokenError`].
pub fn decode_token(token: &[u8]) -> Result<Resume, TokenError> {
    let rest = token.strip_prefix(MAGIC).ok_or(TokenError::Magic)?;
    let (&version, rest) = rest.split_first().ok_or(TokenError::Magic)?;
    if version != VERSION && version != VERSION_COMPACT {
        return Err(TokenError::Version(version));
    }
    let (content, crc) = rest.split_last_chunk::<CRC_LEN>().ok_or(TokenError::Checksum)?;
    let signed = token.len() - CRC_LEN;
    if crc32fast::hash(token.get(..signed).unwrap_or_default()) != u32::from_le_bytes(*crc) {
        return Err(TokenError::Checksum);
    }
    let mut resume = Resume::decode(content).map_err(|_| TokenError::Content)?;
    if let Some(packed) = resume.packed.take() {
        resume.cursors = packed.unpack().ok_or(TokenError::Content)?;
    }
    ClusterId::from_bytes(&resume.cluster_id).ok_or(TokenError::Content)?;
    Ok(resume)
}

/// An element of a pattern: `*`, `?`, or one byte to match.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Any bytes, also none.
    Any,
    /// Any one byte.
    One,
    /// This byte.
    Byte(u8),
}

/// The elements of a pattern.
#[must_use]
pub fn parts(pattern: &[u8]) -> Vec<Part> {
    let mut bytes = pattern.iter();
    let mut parts = Vec::new();
    while let Some(byte) = bytes.next() {
        parts.push(match byte {
            b'*' => Part::Any,
            b'?' => Part::One,
            b'\\' => Part::Byte(*bytes.next().unwrap_or(&b'\\')),
            byte => Part::Byte(*byte),
        });
    }
    parts
}

/// Whether a key can match a pattern of each list. If none can, a position of one subscription says nothing about the other.
///
/// The comparison skips the text between a pattern's first and last `*`, so in rare cases the result is wrongly true.
#[must_use]
pub fn may_share_key(earlier: &[Bytes], later: &[Bytes]) -> bool {
    let parse = |pattern: &Bytes| (pattern.starts_with(SYSTEM_PREFIX), parts(pattern));
    let earlier: Vec<_> = earlier.iter().map(parse).collect();
    later.iter().map(parse).any(|(is_system, new)| {
        let mut of_same_kind = earlier.iter().filter(|(was_system, _)| *was_system == is_system);
        of_same_kind.any(|(_, old)| {
            may_begin_alike(old.iter(), new.iter()) && may_begin_alike(old.iter().rev(), new.iter().rev())
        })
    })
}

fn may_begin_alike<'a>(mut one: impl Iterator<Item = &'a Part>, mut other: impl Iterator<Item = &'a Part>) -> bool {
    loop {
        match (one.next(), other.next()) {
            (Some(Part::Any), _) | (_, Some(Part::Any)) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || *a == Part::One || *b == Part::One => {}
            (Some(_), _) | (None, Some(_)) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Cursor;

    fn token() -> Vec<u8> {
        let cursors = vec![Cursor { vbucket: 7, lineage: 1, epoch: 2, offset: 300 }];
        encode_token(&Resume { cluster_id: vec![9; 16].into(), cursors, ..Resume::default() })
    }

    #[test]
    fn token_round_trips() {
        let resume = decode_token(&token()).unwrap();
        assert_eq!(encode_token(&resume), token());
    }

    #[test]
    fn compact_token_has_the_same_position_in_a_tenth_of_the_bytes() {
        let cursor = |vbucket| Cursor { vbucket, lineage: 9 << 30, epoch: 7, offset: (9 << 50) + u64::from(vbucket) };
        let cursors = (0..1_024).map(cursor).collect();
        let resume = Resume { cluster_id: vec![9; 16].into(), cursors, ..Resume::default() };
        let mut packed = resume.clone();
        packed.pack();
        let compact = encode_token(&packed);
        assert_eq!(compact[..4], *b"BRT\x02");
        assert!(compact.len() * 10 < encode_token(&resume).len());
        assert_eq!(decode_token(&compact), Ok(resume));
    }

    #[test]
    fn every_truncation_is_refused() {
        let token = token();
        for len in 0..token.len() {
            assert!(decode_token(&token[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn every_flipped_bit_is_refused() {
        let token = token();
        for bit in 0..token.len() * 8 {
            let mut bad = token.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_token(&bad).is_err(), "bit {bit}");
        }
    }
}
