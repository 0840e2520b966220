//! Reads a cell of a table, as spreadsheets export it (RFC 4180) and as people type it.

use std::borrow::Cow;

use super::CTRL_Z;

/// Removes the blanks around a cell. In UTF-8, these include the no-break and zero-width spaces of copied text.
/// So does the Ctrl-Z that ended the previous one of two concatenated files.
pub fn trim(cell: &[u8]) -> &[u8] {
    let cell = cell.strip_prefix(&[CTRL_Z]).unwrap_or(cell).trim_ascii();
    if cell.first().is_none_or(u8::is_ascii) && cell.last().is_none_or(u8::is_ascii) {
        return cell;
    }
    let is_blank = |char: char| char.is_whitespace() || matches!(char, '\u{200b}' | '\u{feff}');
    std::str::from_utf8(cell).map_or(cell, |text| text.trim_matches(is_blank).as_bytes())
}

/// Splits off a quoted cell at the start of `text`. Returns its content, in which two quotes have become one, and the
/// bytes after the closing quote. `None` when `text` begins with no quote, or lacks the closing one.
pub fn split_quoted(text: &[u8]) -> Option<(Cow<'_, [u8]>, &[u8])> {
    let mut rest = text.strip_prefix(b"\"")?;
    let mut content = Vec::new();
    loop {
        let (part, after) = rest.split_at(rest.iter().position(|byte| *byte == b'"')?);
        let Some(next) = after.strip_prefix(b"\"\"") else {
            let content = if content.is_empty() { part.into() } else { [&content, part].concat().into() };
            return Some((content, after.get(1..)?));
        };
        content.extend_from_slice(part);
        content.push(b'"');
        rest = next;
    }
}

/// The content of `text`, if it is exactly one quoted cell.
pub fn unquote(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    split_quoted(text).filter(|(_, rest)| rest.is_empty()).map(|(content, _)| content)
}
