//! Parses the `MSG` frames (messages) of a nats-server, without copying them.

use anyhow::{Result, bail};

/// Maximum length of a protocol line, such as `PING` or `INFO`. The server's `INFO` is the longest. The limit does not
/// apply to payloads.
const LINE_BYTES_MAX: usize = 16 << 10;

/// Tells the caller whether the parsed bytes contained a `PING`, which the caller must answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    Messages,
    /// The server checks whether the client is alive.
    Ping,
}

/// Parses the data that the server sends to subscribers. All subjects must have the same length.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parser {
    subject_len: usize,
    has_reply: bool,
}

/// A message from the server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Message<'a> {
    /// The number of the subscription.
    pub(super) sid: usize,
    /// The reply subject: a publish to it acknowledges the message. Empty unless the parser was built with
    /// `with_reply`.
    pub(super) reply: &'a [u8],
    pub(super) payload: &'a [u8],
}

/// The header of a `MSG` frame.
struct Header {
    sid: usize,
    /// Byte position of the reply subject in the frame.
    reply_at: usize,
    reply_len: usize,
    size: usize,
    /// Length of the header in bytes, with its line end.
    len: usize,
}

impl Parser {
    pub(super) fn new(subject_len: usize) -> Self {
        Self { subject_len, has_reply: false }
    }

    /// Returns a parser for messages with a reply subject, as JetStream's consumers send them.
    pub(super) fn with_reply(self) -> Self {
        Self { has_reply: true, ..self }
    }

    /// Passes every complete message to `each`. Returns the rest: the beginning of an incomplete message.
    ///
    /// # Errors
    /// When the server reports an error, or breaks the protocol.
    pub(super) fn parse<'a>(
        &self,
        mut bytes: &'a [u8],
        mut each: impl FnMut(Message<'_>),
    ) -> Result<(Event, &'a [u8])> {
        let mut event = Event::Messages;
        while !bytes.is_empty() {
            if bytes.starts_with(b"MSG ") {
                let Some(header) = self.header(bytes) else { break };
                let Some((frame, rest)) = bytes.split_at_checked(header.len + header.size + 2) else { break };
                let part = |at: usize, len: usize| frame.get(at..at + len).unwrap_or_default();
                let (reply, payload) = (part(header.reply_at, header.reply_len), part(header.len, header.size));
                each(Message { sid: header.sid, reply, payload });
                bytes = rest;
                continue;
            }
            let Some(end) = bytes.iter().take(LINE_BYTES_MAX).position(|&byte| byte == b'\n') else {
                if bytes.len() >= LINE_BYTES_MAX {
                    bail!("the server does not speak the NATS protocol");
                }
                break;
            };
            let (line, rest) = bytes.split_at(end + 1);
            match line {
                b"PING\r\n" => event = Event::Ping,
                b"PONG\r\n" | b"+OK\r\n" => {}
                _ if line.starts_with(b"INFO ") => {}
                _ => bail!("the server says {}", String::from_utf8_lossy(line).trim_end()),
            }
            bytes = rest;
        }
        Ok((event, bytes))
    }

    /// Parses `MSG <subject> <sid> [reply] <size>\r\n`. `None` when the header is incomplete or has another form.
    #[inline]
    fn header(&self, bytes: &[u8]) -> Option<Header> {
        let sid_at = "MSG ".len() + self.subject_len + 1;
        let (sid, reply_at) = number(bytes, sid_at, b' ')?;
        let reply_len = if self.has_reply { word_len(bytes, reply_at)? } else { 0 };
        let size_at = if self.has_reply { reply_at + reply_len + 1 } else { reply_at };
        // Skip a second blank before the size. In JetStream's answers to publishes, the reply subject is empty, so the
        // blanks before and after it are adjacent.
        let size_at = if bytes.get(size_at) == Some(&b' ') { size_at + 1 } else { size_at };
        let (size, end) = number(bytes, size_at, b'\r')?;
        // `end` is the index after the carriage return. A line feed follows, which also belongs to the header.
        Some(Header { sid, reply_at, reply_len, size, len: end + 1 })
    }
}

/// Length of the word that begins at `at`, without the blank after it.
#[inline]
fn word_len(bytes: &[u8], at: usize) -> Option<usize> {
    bytes.get(at..)?.iter().take(LINE_BYTES_MAX).position(|&byte| byte == b' ')
}

/// Parses a decimal number that begins at index `at` and is terminated by the byte `end`. Returns the number and the
/// index after the terminator.
#[inline]
fn number(bytes: &[u8], at: usize, end: u8) -> Option<(usize, usize)> {
    let mut value = 0_usize;
    for (length, &byte) in bytes.get(at..)?.iter().enumerate().take(10) {
        if byte == end {
            return Some((value, at + length + 1));
        }
        value = value * 10 + usize::from(byte.wrapping_sub(b'0'));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_read_once_it_is_complete() {
        let parser = Parser::new(1);
        let header = parser.header(b"MSG b 17 128\r\n").unwrap();
        assert_eq!((header.sid, header.size, header.len), (17, 128, 14));
        for end in 0.."MSG b 17 128".len() {
            assert!(parser.header(&b"MSG b 17 128\r\n"[..end]).is_none());
        }
    }

    #[test]
    fn a_header_with_a_reply_subject_is_read_once_it_is_complete() {
        let parser = Parser::new(1).with_reply();
        let line = b"MSG b 1 $JS.ACK.B.X47e50rt.1.25.25.1795265976017723488.2 128\r\n";
        let header = parser.header(line).unwrap();
        assert_eq!((header.sid, header.size, header.len), (1, 128, line.len()));
        parser
            .parse(&[&line[..], &[b'.'; 128], b"\r\n"].concat(), |message| {
                assert_eq!(message.reply, b"$JS.ACK.B.X47e50rt.1.25.25.1795265976017723488.2");
            })
            .unwrap();
        for end in 0..line.len() - 2 {
            assert!(parser.header(&line[..end]).is_none());
        }
    }

    #[test]
    fn empty_reply_subject_is_skipped() {
        let header = Parser::new(1).header(b"MSG b 1  33\r\n").unwrap();
        assert_eq!((header.sid, header.size, header.len), (1, 33, 13));
    }

    #[test]
    fn parser_passes_complete_messages_and_returns_the_rest() {
        let mut seen = Vec::new();
        let bytes = b"MSG b 3 2\r\nxy\r\nPING\r\nMSG b 4 0\r\n\r\nMSG b 5 2\r\nx";
        let (event, rest) = Parser::new(1).parse(bytes, |m| seen.push((m.sid, m.payload.to_vec()))).unwrap();
        assert_eq!(seen, [(3, b"xy".to_vec()), (4, Vec::new())]);
        assert_eq!((event, rest), (Event::Ping, b"MSG b 5 2\r\nx".as_slice()));
    }

    #[test]
    fn server_error_fails_the_parse() {
        let error = Parser::new(1).parse(b"-ERR 'Slow Consumer'\r\n", |_| {}).unwrap_err();
        assert_eq!(error.to_string(), "the server says -ERR 'Slow Consumer'");
    }
}
