//! Divides a line of `push --keyed` into its key and its payload.
//!
//! A key with stray quotes or blanks would reach no subscriber, so both are removed. A payload belongs to the user's
//! programs, and may be JSON or binary. It loses its quotes only when a spreadsheet has evidently added them.

use std::borrow::Cow;

use broky_shell::text::cells::{split_quoted, trim, unquote};
use serde::de::IgnoredAny;

/// The delimiters that spreadsheets write. Only with these, quotes have a meaning.
const TABLE_DELIMITERS: [&[u8]; 3] = [b"\t", b",", b";"];
/// The first bytes of .xlsx and .ods files, and those of .xls files.
const WORKBOOKS: [&[u8]; 2] = [b"PK\x03\x04", b"\xd0\xcf\x11\xe0"];

/// The rules for the lines of one push.
#[derive(Clone, Copy)]
pub(super) struct Keyed<'a> {
    pub(super) delimiter: &'a [u8],
    /// Whether to split at the first delimiter, and change nothing.
    pub(super) is_exact: bool,
}

/// A key or a payload. It is a copy when quotes had to be removed.
pub(super) type Cell<'a> = Cow<'a, [u8]>;

/// The meaning of a line.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Row<'a> {
    Message {
        key: Cell<'a>,
        payload: Cell<'a>,
    },
    /// The line has no content.
    Blank,
    /// The line lacks the delimiter.
    Undivided,
    /// The line has a payload, and nothing before the delimiter.
    EmptyKey,
    /// The line ends within a quoted cell.
    OpenQuote,
    /// The input is the binary file of a spreadsheet program.
    Workbook,
}

impl Keyed<'_> {
    pub(super) fn parse(self, line: &[u8], is_first: bool) -> Row<'_> {
        if self.is_exact {
            let message = |(key, payload)| Row::Message { key: Cow::Borrowed(key), payload: Cow::Borrowed(payload) };
            return self.split(line).map_or(Row::Undivided, message);
        }
        if is_first && WORKBOOKS.iter().any(|start| line.starts_with(start)) {
            return Row::Workbook;
        }
        let is_table = TABLE_DELIMITERS.contains(&self.delimiter);
        // Excel reads the delimiter from a first line such as `sep=;`.
        if is_table && is_first && line.strip_prefix(b"sep=") == Some(self.delimiter) {
            return Row::Blank;
        }
        let Some((key, payload)) = self.split(line) else {
            return match trim(line) {
                [] => Row::Blank,
                _ if is_table && self.ends_within_quotes(line) => Row::OpenQuote,
                _ => Row::Undivided,
            };
        };
        let key = trim(key);
        let quoted = if is_table && key.starts_with(b"\"") { self.split_after_quoted_key(line) } else { None };
        let is_key_quoted = quoted.is_some();
        let (key, payload) = quoted.unwrap_or((key.into(), payload));
        if key.is_empty() && payload.iter().all(|byte| self.is_filler(*byte, is_table)) {
            return Row::Blank;
        }
        if is_table && self.ends_within_quotes(line) && serde_json::from_slice::<IgnoredAny>(payload).is_err() {
            return Row::OpenQuote;
        }
        if key.is_empty() {
            return Row::EmptyKey;
        }
        if !is_table || !payload.starts_with(b"\"") {
            return Row::Message { key, payload: payload.into() };
        }
        // A spreadsheet quotes either all cells, or those that contain a quote or the delimiter.
        let needs_quotes = |content: &[u8]| content.contains(&b'"') || self.split(content).is_some();
        let content = unquote(payload).filter(|content| is_key_quoted || needs_quotes(content));
        Row::Message { key, payload: content.unwrap_or(payload.into()) }
    }

    /// The reason for rejecting a line without the delimiter.
    pub(super) fn explain_undivided(self, line: &[u8]) -> String {
        let cure = match line.iter().find(|byte| TABLE_DELIMITERS.contains(&&[**byte][..])) {
            Some(b'\t') => "for a tab, use --keyed without a value".to_owned(),
            Some(other) => format!("for another delimiter, use for example --keyed='{}'", char::from(*other)),
            None => "write the key, the delimiter and the payload in one line".to_owned(),
        };
        let name = match self.delimiter {
            b"\t" => "a tab".to_owned(),
            other => format!("`{}`", String::from_utf8_lossy(other)),
        };
        format!("the line has no key: the delimiter is missing ({name}); {cure}")
    }

    /// Splits a line at the first delimiter.
    fn split(self, line: &[u8]) -> Option<(&[u8], &[u8])> {
        let at = match self.delimiter {
            [byte] => memchr::memchr(*byte, line)?,
            longer => line.windows(longer.len()).position(|window| window == longer)?,
        };
        Some((line.get(..at)?, line.get(at + self.delimiter.len()..)?))
    }

    /// Splits a line whose first cell is quoted. That cell may contain the delimiter.
    fn split_after_quoted_key(self, line: &[u8]) -> Option<(Cell<'_>, &[u8])> {
        let (key, rest) = split_quoted(line.trim_ascii_start())?;
        let (padding, payload) = self.split(rest)?;
        trim(padding).is_empty().then(|| (trim(&key).to_vec().into(), payload))
    }

    /// Whether a line follows RFC 4180 up to a quote that it does not close.
    fn ends_within_quotes(self, mut rest: &[u8]) -> bool {
        loop {
            let next = match split_quoted(rest) {
                Some((_, after)) => after.strip_prefix(self.delimiter),
                None if rest.starts_with(b"\"") => return true,
                None => self.split(rest).filter(|(cell, _)| !cell.contains(&b'"')).map(|(_, next)| next),
            };
            let Some(next) = next else { return false };
            rest = next;
        }
    }

    /// Whether a byte can be part of an empty row, such as `,,` or `"";""`.
    fn is_filler(self, byte: u8, is_table: bool) -> bool {
        byte.is_ascii_whitespace() || is_table && (byte == b'"' || self.delimiter == [byte])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse<'a>(delimiter: &str, line: &'a str) -> Row<'a> {
        Keyed { delimiter: delimiter.as_bytes(), is_exact: false }.parse(line.as_bytes(), true)
    }

    fn message<'a>(key: &'a str, payload: &'a str) -> Row<'a> {
        Row::Message { key: key.as_bytes().into(), payload: payload.as_bytes().into() }
    }

    #[test]
    fn quotes_of_spreadsheets_and_blanks_around_keys_are_removed() {
        for (line, key, payload) in [
            (r#""k","v""#, "k", "v"),
            (r#" "a,""b"" " ,"""#, r#"a,"b""#, ""),
            (r#"k,"{""a"":1}""#, "k", r#"{"a":1}"#),
            ("\x1a\u{feff}k,v", "k", "v"),
            (r#"k,"a,b""#, "k", "a,b"),
            (" k\u{a0}\u{200b}, v ", "k", " v "),
        ] {
            assert_eq!(parse(",", line), message(key, payload), "{line}");
        }
    }

    #[test]
    fn json_and_further_columns_keep_their_quotes() {
        for payload in [r#""text""#, r#""""#, r#""a \"b\" c""#, r#"{"a":""}"#, r#""a","b""#] {
            assert_eq!(parse(",", &format!("k,{payload}")), message("k", payload));
        }
        assert_eq!(parse("=", r#""k"="a=b""#), message(r#""k""#, r#""a=b""#));
    }

    #[test]
    fn line_break_is_noticed_in_each_cell_but_not_in_json() {
        for line in [r#""k"#, r#""k,"#, r#"k,"a"#, r#"k,"a""b"#, r#"k,1,"a,b",""#] {
            assert_eq!(parse(",", line), Row::OpenQuote, "{line}");
        }
        for payload in [r#""5\"""#, r#"{"a":"x,"}"#, r#"5" disk,"a"#] {
            assert!(matches!(parse(",", &format!("k,{payload}")), Row::Message { .. }), "{payload}");
        }
    }

    #[test]
    fn empty_rows_are_blank() {
        for line in ["", " \t", ";", ";;;", r#""";"""#, "sep=;"] {
            assert_eq!(parse(";", line), Row::Blank, "{line}");
        }
        assert_eq!(parse(";", "k;"), message("k", ""));
    }
}
