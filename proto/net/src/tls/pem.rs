//! Splits a PEM file into its blocks. Every reader of certificates and keys begins here.
//!
//! The parsers of the libraries take a damaged block for a comment, so a file with two CAs could lose one in silence.

use thiserror::Error;

const BEGIN: &str = "-----BEGIN";
const END: &str = "-----END";

/// A block of a PEM file lacks its first or last line, or other text shares such a line. The number counts from 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("PEM block {0} is incomplete: each needs a line -----BEGIN …----- and a line -----END …-----")]
pub struct DamagedPem(usize);

/// The blocks of a PEM file, each in the strict form of RFC 7468. Text between blocks, and lines that begin with `#`, are comments.
///
/// # Errors
/// When a block is damaged.
pub fn pem_blocks(file: &[u8]) -> Result<Vec<String>, DamagedPem> {
    // PEM is ASCII. Without all other bytes, byte order marks vanish and UTF-16 is readable, also in joined files.
    let ascii = file.iter().filter(|byte| matches!(byte, b' '..=b'~' | b'\r' | b'\n'));
    let text: String = ascii.copied().map(char::from).collect();
    // `cat` joins two blocks when the first file has no final line end.
    let text = text.replace("----------BEGIN", "-----\n-----BEGIN");
    let mut lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut blocks = Vec::new();
    while let Some(first) = lines.find(|line| line.contains(BEGIN) || line.contains(END)) {
        let damaged = DamagedPem(blocks.len() + 1);
        let label = first.strip_prefix(BEGIN).filter(|label| label.starts_with(' ')).ok_or(damaged)?;
        let last = format!("{END}{label}");
        let mut block = format!("{first}\n");
        loop {
            match lines.next().filter(|line| !line.contains(BEGIN)).ok_or(damaged)? {
                line if line.starts_with(&last) => break,
                line => block.extend([line, "\n"]),
            }
        }
        blocks.push(block + &last + "\n");
    }
    Ok(blocks)
}
