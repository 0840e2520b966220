//! Builds the message keys of a benchmark: a single key, or a prefix with a fixed number of digits.

use super::plan::Plan;

/// [`Plan::key`] for the brokers that cannot be broky.
pub(crate) const SUBJECT: &str = "b";
/// Number of digits after the prefix of a key.
pub(crate) const KEY_DIGITS: usize = 4;

/// Builds keys without an allocation for each message.
pub(crate) struct Subject {
    bytes: Vec<u8>,
    /// Index of the digits in `bytes`. `None` when there is only one key.
    key_at: Option<usize>,
}

impl Subject {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self::with_separator(plan, '.')
    }

    /// `separator` is the ASCII character between the prefix and the digits.
    pub(crate) fn with_separator(Plan { key, keys, .. }: &Plan, separator: char) -> Self {
        match keys {
            1 => Self { bytes: key.clone().into(), key_at: None },
            _ => Self { bytes: format!("{key}{separator}{:0KEY_DIGITS$}", 0).into(), key_at: Some(key.len() + 1) },
        }
    }

    /// The pattern that matches all keys. When there is only one key, the pattern has no wildcard, because
    /// nats-server matches a literal pattern fastest.
    pub(crate) fn pattern(Plan { key, keys, .. }: &Plan) -> String {
        if *keys == 1 { key.clone() } else { format!("{key}.*") }
    }

    /// Returns the text of the key with this number.
    #[inline]
    pub(crate) fn of(&mut self, key: u16) -> &[u8] {
        if let Some(place) = self.key_at.and_then(|at| self.bytes.get_mut(at..at + KEY_DIGITS)) {
            place.copy_from_slice(&digits(key));
        }
        &self.bytes
    }
}

/// The decimal digits of a key's number, which is below 10,000.
#[inline]
pub(crate) fn digits(key: u16) -> [u8; KEY_DIGITS] {
    let digit = |divisor: u16| b'0' + u8::try_from(key / divisor % 10).unwrap_or_default();
    [digit(1000), digit(100), digit(10), digit(1)]
}
