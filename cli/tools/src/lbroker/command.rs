//! Decodes the commands of clients.
//!
//! A client sends msgpack values one after the other, without a frame around them. [`Decoder`] finds the commands in
//! the bytes that have arrived so far. In the original lbroker, a command is a map from its name to its arguments. A
//! number can replace the name, and the arguments can be an array or a map.

use std::borrow::Cow;

pub use super::fault::Fault;
use super::msgpack::{Cursor, Partial, Stop, Token};

/// The longest topic, in bytes. A topic is the key of a message, and nodes reject longer keys.
pub(super) const TOPIC_BYTES_MAX: usize = 4_096;
/// Maximum length of a pattern, in bytes. The limit keeps the matching of topics fast.
pub(super) const PATTERN_BYTES_MAX: usize = 1_024;

/// A command of a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command<'a> {
    /// Send a message to the subscribers of its topic.
    Publish {
        /// The topic.
        topic: &'a str,
        /// The value: msgpack in its shortest encoding.
        value: Cow<'a, [u8]>,
    },
    /// Receive the messages of all matching topics.
    Subscribe {
        /// The pattern for topics.
        pattern: &'a str,
    },
    /// Undo one `Subscribe` with the same pattern.
    Unsubscribe {
        /// The pattern for topics.
        pattern: &'a str,
    },
}

/// Finds the commands in the input of one client.
#[derive(Debug)]
pub struct Decoder {
    command_bytes_max: usize,
    /// The progress of the scan through a command that has only partly arrived.
    partial: Option<Partial>,
}

impl Decoder {
    /// Creates a decoder that rejects commands of more than `command_bytes_max` bytes.
    #[must_use]
    pub fn new(command_bytes_max: usize) -> Self {
        Self { command_bytes_max, partial: None }
    }

    /// Reads the command at the start of `bytes`. Returns the command and its length, or `None` when the command is
    /// incomplete. After `None`, the next call must pass the same bytes, followed by any new ones.
    ///
    /// # Errors
    /// When the command is invalid or too long. The decoder cannot skip such a command, so stop reading this input.
    #[inline]
    pub fn next<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<(Command<'a>, usize)>, Fault> {
        if bytes.is_empty() || self.partial.is_some() && !self.is_complete(bytes)? {
            return Ok(None);
        }
        let mut cursor = Cursor::new(bytes);
        match Command::read(&mut cursor) {
            Ok(command) => {
                let len = bytes.len() - cursor.rest.len();
                self.check_len(len)?;
                Ok(Some((command, len)))
            }
            Err(Stop::Fault(fault)) => Err(fault),
            Err(Stop::Incomplete(_)) => {
                self.is_complete(bytes)?;
                Ok(None)
            }
        }
    }

    /// Begins or continues to scan an incomplete command. Returns whether the command is complete.
    fn is_complete(&mut self, bytes: &[u8]) -> Result<bool, Fault> {
        match self.partial.get_or_insert_default().advance(bytes)? {
            Some(missing) => self.check_len(bytes.len().saturating_add(missing)).map(|()| false),
            None => {
                self.partial = None;
                Ok(true)
            }
        }
    }

    fn check_len(&self, len: usize) -> Result<(), Fault> {
        let bytes_max = self.command_bytes_max;
        if len > bytes_max { Err(Fault::CommandTooLong { bytes_max }) } else { Ok(()) }
    }
}

/// The msgpack bytes of `{"Publish": [[`, which the topic and the value follow. Almost every client starts a `Publish`
/// this way, so the decoder has a fast path for this prefix.
const PUBLISH: &[u8] = b"\x81\xa7Publish\x91\x92";
const WRONG_PUBLISH: Fault = Fault::WrongArguments { command: "Publish", expected: "[[topic, value]]" };
const WRONG_SUBSCRIBE: Fault = Fault::WrongArguments { command: "Subscribe", expected: "[pattern]" };
const WRONG_UNSUBSCRIBE: Fault = Fault::WrongArguments { command: "Unsubscribe", expected: "[pattern]" };

impl<'a> Command<'a> {
    #[inline]
    fn read(cursor: &mut Cursor<'a>) -> Result<Self, Stop> {
        let Some(rest) = cursor.rest.strip_prefix(PUBLISH) else { return Self::read_any(cursor) };
        cursor.rest = rest;
        Ok(Self::Publish { topic: text(cursor, TOPIC_BYTES_MAX, &WRONG_PUBLISH)?, value: cursor.value()? })
    }

    fn read_any(cursor: &mut Cursor<'a>) -> Result<Self, Stop> {
        let Token::Map(1) = cursor.token()? else { return Err(Fault::NotCommand.into()) };
        match cursor.token()? {
            Token::Text(b"Publish") | Token::Binary(b"Publish") | Token::Unsigned(0) => {
                let [mut message] = fields(cursor, ["message"], &WRONG_PUBLISH)?;
                let [mut topic, mut value] = fields(&mut message, ["topic", "value"], &WRONG_PUBLISH)?;
                let topic = text(&mut topic, TOPIC_BYTES_MAX, &WRONG_PUBLISH)?;
                Ok(Self::Publish { topic, value: value.value()? })
            }
            Token::Text(b"Subscribe") | Token::Binary(b"Subscribe") | Token::Unsigned(1) => {
                let [mut pattern] = fields(cursor, ["pattern"], &WRONG_SUBSCRIBE)?;
                Ok(Self::Subscribe { pattern: text(&mut pattern, PATTERN_BYTES_MAX, &WRONG_SUBSCRIBE)? })
            }
            Token::Text(b"Unsubscribe") | Token::Binary(b"Unsubscribe") | Token::Unsigned(2) => {
                let [mut pattern] = fields(cursor, ["pattern"], &WRONG_UNSUBSCRIBE)?;
                Ok(Self::Unsubscribe { pattern: text(&mut pattern, PATTERN_BYTES_MAX, &WRONG_UNSUBSCRIBE)? })
            }
            _ => Err(Fault::UnknownCommand.into()),
        }
    }
}

/// Reads a command's arguments: an array of `COUNT` values, or a map with the keys in `names`. Returns a cursor at each
/// argument. Ignores other keys in a map, as the original lbroker does.
fn fields<'a, const COUNT: usize>(
    cursor: &mut Cursor<'a>,
    names: [&str; COUNT],
    wrong: &Fault,
) -> Result<[Cursor<'a>; COUNT], Stop> {
    let mut found = [None; COUNT];
    match cursor.token()? {
        Token::Array(len) if usize::try_from(len) == Ok(COUNT) => {
            for field in &mut found {
                *field = Some(cursor.skip()?);
            }
        }
        Token::Map(entries) => {
            for _ in 0..entries {
                let at = match cursor.token()? {
                    Token::Text(name) | Token::Binary(name) => names.iter().position(|known| known.as_bytes() == name),
                    Token::Unsigned(at) => usize::try_from(at).ok(),
                    _ => return Err(wrong.clone().into()),
                };
                let value = cursor.skip()?;
                if let Some(field) = at.and_then(|at| found.get_mut(at)) {
                    *field = Some(value);
                }
            }
        }
        _ => return Err(wrong.clone().into()),
    }
    match found.iter().all(Option::is_some) {
        true => Ok(found.map(|field| field.unwrap_or(*cursor))),
        false => Err(wrong.clone().into()),
    }
}

/// Reads a topic or a pattern.
#[inline]
fn text<'a>(cursor: &mut Cursor<'a>, bytes_max: usize, wrong: &Fault) -> Result<&'a str, Stop> {
    let (Token::Text(text) | Token::Binary(text)) = cursor.token()? else { return Err(wrong.clone().into()) };
    let Ok(text) = std::str::from_utf8(text) else { return Err(Fault::NotUtf8.into()) };
    if text.len() > bytes_max {
        return Err(Fault::TextTooLong { bytes: text.len(), bytes_max }.into());
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use rmpv::Value;

    use super::*;

    const COMMAND_BYTES_MAX: usize = 1 << 20;

    fn encoded(value: &Value) -> Vec<u8> {
        let mut bytes = Vec::new();
        rmpv::encode::write_value(&mut bytes, value).unwrap();
        bytes
    }

    fn map(name: impl Into<Value>, value: impl Into<Value>) -> Value {
        Value::Map(vec![(name.into(), value.into())])
    }

    fn read(bytes: &[u8]) -> Result<Option<(Command<'_>, usize)>, Fault> {
        Decoder::new(COMMAND_BYTES_MAX).next(bytes)
    }

    fn publish_true() -> Command<'static> {
        Command::Publish { topic: "t", value: Cow::Borrowed(b"\xc3") }
    }

    /// The decoder accepts the exact bytes that clients of the original lbroker send.
    #[test]
    fn commands_have_the_bytes_of_the_original() {
        let cases: [(&[u8], Command<'_>); 3] = [
            (b"\x81\xa9Subscribe\x91\xa1*", Command::Subscribe { pattern: "*" }),
            (b"\x81\xabUnsubscribe\x91\xa1*", Command::Unsubscribe { pattern: "*" }),
            (b"\x81\xa7Publish\x91\x92\xa1t\xc3", publish_true()),
        ];
        for (bytes, command) in cases {
            assert_eq!(read(bytes), Ok(Some((command, bytes.len()))));
        }
    }

    /// The decoder accepts every form that the original accepts. These are arguments as a
    /// map, a number as the command's name, a binary topic, and non-minimal encodings.
    #[test]
    fn other_forms_of_a_command_are_accepted() {
        let message = || Value::Array(vec!["t".into(), true.into()]);
        let named = || Value::Map(vec![("topic".into(), "t".into()), ("value".into(), true.into())]);
        let turned =
            Value::Map(vec![("value".into(), true.into()), ("x".into(), 1.into()), ("topic".into(), "t".into())]);
        let binary = Value::Array(vec![Value::from(&b"t"[..]), true.into()]);
        let publishes = [
            map("Publish", map("message", named())),
            map("Publish", map("message", message())),
            map("Publish", Value::Array(vec![named()])),
            map("Publish", Value::Array(vec![turned])),
            map("Publish", Value::Array(vec![binary])),
            map(0, Value::Array(vec![message()])),
        ];
        for command in publishes {
            let bytes = encoded(&command);
            assert_eq!(read(&bytes), Ok(Some((publish_true(), bytes.len()))), "{command}");
        }
        let subscribe = [map("Subscribe", map("pattern", "a*")), map(1, Value::Array(vec!["a*".into()]))];
        let unsubscribe = [map("Unsubscribe", map("pattern", "a*")), map(2, Value::Array(vec!["a*".into()]))];
        for (one, other) in subscribe.iter().zip(&unsubscribe) {
            let (one, other) = (encoded(one), encoded(other));
            assert_eq!(read(&one), Ok(Some((Command::Subscribe { pattern: "a*" }, one.len()))));
            assert_eq!(read(&other), Ok(Some((Command::Unsubscribe { pattern: "a*" }, other.len()))));
        }
        let long_lengths = b"\xdf\0\0\0\x01\xdb\0\0\0\x07Publish\xdd\0\0\0\x01\xdc\0\x02\xd9\x01t\xc3";
        assert_eq!(read(long_lengths), Ok(Some((publish_true(), long_lengths.len()))));
    }

    /// Malformed input closes the connection. This test checks the fault that the decoder
    /// reports.
    #[test]
    fn malformed_input_has_a_named_fault() {
        let array = |values: Vec<Value>| Value::Array(values);
        let cases = [
            (map("Publish", array(vec!["t".into(), 1.into()])), WRONG_PUBLISH),
            (map("Publish", array(vec![array(vec!["t".into(), 1.into(), 2.into()])])), WRONG_PUBLISH),
            (map("Publish", array(vec![array(vec!["t".into()])])), WRONG_PUBLISH),
            (map("Publish", array(vec![map("topic", "t")])), WRONG_PUBLISH),
            (map("Publish", array(vec![array(vec![7.into(), 1.into()])])), WRONG_PUBLISH),
            (map("Subscribe", "a"), WRONG_SUBSCRIBE),
            (map("Subscribe", array(vec!["a".into(), "b".into()])), WRONG_SUBSCRIBE),
            (map("Unsubscribe", array(vec![])), WRONG_UNSUBSCRIBE),
            (map("Nonsense", array(vec!["a".into()])), Fault::UnknownCommand),
            (map(3, array(vec!["a".into()])), Fault::UnknownCommand),
            (array(vec!["Subscribe".into(), "a".into()]), Fault::NotCommand),
            (Value::Map(vec![]), Fault::NotCommand),
            ("Subscribe".into(), Fault::NotCommand),
            (
                map("Subscribe", array(vec!["a".repeat(PATTERN_BYTES_MAX + 1).into()])),
                Fault::TextTooLong { bytes: PATTERN_BYTES_MAX + 1, bytes_max: PATTERN_BYTES_MAX },
            ),
        ];
        for (input, fault) in cases {
            assert_eq!(read(&encoded(&input)), Err(fault), "{input}");
        }
        assert_eq!(read(b"\x81\xa9Subscribe\x91\xa1\xff"), Err(Fault::NotUtf8));
        assert_eq!(read(b"\xc1"), Err(Fault::ReservedByte));
        assert_eq!(read(b"GET / HTTP/1.1\r\n"), Err(Fault::NotCommand));
    }

    /// A command may be split at any byte, and one read may hold several commands.
    #[test]
    fn commands_may_be_cut_at_every_byte() {
        let publish = map("Publish", Value::Array(vec![Value::Array(vec!["t".into(), map("k", Value::Nil)])]));
        let two = [encoded(&map("Subscribe", Value::Array(vec!["*".into()]))), encoded(&publish)].concat();
        let (first, len) = read(&two).unwrap().unwrap();
        assert_eq!(first, Command::Subscribe { pattern: "*" });
        for cut in 0..len {
            let mut decoder = Decoder::new(COMMAND_BYTES_MAX);
            assert_eq!(decoder.next(&two[..cut]), Ok(None));
            assert_eq!(decoder.next(&two), Ok(Some((first.clone(), len))));
            let second = Command::Publish { topic: "t", value: Cow::Borrowed(b"\x81\xa1k\xc0") };
            assert_eq!(decoder.next(&two[len..]), Ok(Some((second, two.len() - len))));
        }
    }

    /// Decoding a large command must not take quadratic time. If the decoder rescanned
    /// the command after each segment, this test would take minutes.
    #[test]
    fn long_command_in_small_segments_is_read_once() {
        let value = Value::Array(vec![Value::Nil; COMMAND_BYTES_MAX - 100]);
        let bytes = encoded(&map("Publish", Value::Array(vec![Value::Array(vec!["t".into(), value])])));
        let mut decoder = Decoder::new(COMMAND_BYTES_MAX);
        for len in (0..bytes.len()).step_by(10) {
            assert_eq!(decoder.next(&bytes[..len]), Ok(None));
        }
        assert!(decoder.next(&bytes).unwrap().is_some());
    }

    /// A command above the size limit is rejected. The declared length is enough for
    /// that, so the data need not arrive.
    #[test]
    fn command_beyond_the_limit_fails_at_its_length() {
        let too_long = Err(Fault::CommandTooLong { bytes_max: COMMAND_BYTES_MAX });
        assert_eq!(read(b"\x81\xa7Publish\x91\x92\xa1t\xc6\x04\0\0\0"), too_long);
        assert_eq!(read(b"\xdb\xff\xff\xff\xff"), too_long);
        assert_eq!(read(b"\x81\xdb\xff\xff\xff\xff"), too_long);
    }
}
