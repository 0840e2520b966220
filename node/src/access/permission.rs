//! Permissions for message keys and consumer group names. Each entry is an exact value, or a prefix followed by `*`.

use broky_delivery::is_system_key;
use broky_proto::SYSTEM_PREFIX;
use broky_proto::system::{self, is_record_key};

use super::jobs::can_match_jobs;

/// The prefix of reply keys, on which a client receives the replies to its requests. Subscribing to one exact reply key
/// needs no permission.
///
/// Other users cannot guess the key to read the replies, because the rest of the key is random. Only the sender and the
/// readers of the request know it.
const INBOX: &[u8] = broky_proto::request::INBOX_PREFIX.as_bytes();

/// The message keys or consumer group names that a user may use.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Permission(pub(super) Vec<Entry>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Entry {
    Exact(Vec<u8>),
    Prefix(Vec<u8>),
}

impl Permission {
    /// Parses one permission list of the access file. An asterisk is allowed only at the end of an entry.
    pub(crate) fn parse(entries: &[String]) -> Result<Self, String> {
        let entry = |text: &String| match text.strip_suffix('*') {
            Some(prefix) if !prefix.contains('*') => Ok(Entry::Prefix(prefix.into())),
            None if !text.is_empty() && !text.contains('*') => Ok(Entry::Exact(text.as_str().into())),
            _ => Err(format!("{text:?} is neither a key nor a prefix that ends with *")),
        };
        let parsed = entries.iter().map(entry).collect::<Result<_, _>>().map(Self)?;
        // Treat a list with both `*` and `!system/*` as the permission for all keys. `*` covers the ordinary keys, and
        // `!system/*` covers the broker's own keys.
        let is_all = parsed.has_prefix(b"") && parsed.has_prefix(system::ROOT.as_bytes());
        Ok(if is_all { Self::all() } else { parsed })
    }

    /// The permission for all keys and names, including the keys of the broker itself.
    pub(crate) fn all() -> Self {
        Self(vec![Entry::Prefix(Vec::new()), Entry::Prefix(SYSTEM_PREFIX.into())])
    }

    /// The entries, as in the access file.
    pub(crate) fn to_texts(&self) -> Vec<String> {
        let text = |entry: &Entry| match entry {
            Entry::Exact(exact) => String::from_utf8_lossy(exact).into_owned(),
            Entry::Prefix(prefix) => format!("{}*", String::from_utf8_lossy(prefix)),
        };
        self.0.iter().map(text).collect()
    }

    /// Whether this permission allows all keys, so that the caller need not check single keys.
    #[inline]
    pub(crate) fn is_all(&self) -> bool {
        self.has_prefix(b"") && self.has_prefix(SYSTEM_PREFIX)
    }

    #[inline]
    fn has_prefix(&self, wanted: &[u8]) -> bool {
        self.0.iter().any(|entry| matches!(entry, Entry::Prefix(prefix) if prefix == wanted))
    }

    /// Whether this permission includes a message key or group name.
    #[inline]
    pub(crate) fn allows(&self, key: &[u8]) -> bool {
        self.0.iter().any(|entry| match entry {
            Entry::Exact(exact) => exact == key,
            Entry::Prefix(prefix) => covers(prefix, key),
        })
    }

    /// Whether this permission allows a push to a key. A forged record would let a group read or deliver any key, so
    /// the keys of records need the permission for all keys.
    #[inline]
    pub(crate) fn allows_push(&self, key: &[u8]) -> bool {
        if is_record_key(key) { self.is_all() } else { self.allows(key) }
    }

    /// Whether this permission allows every key that the subscription pattern can match. The saved jobs of groups hold
    /// messages with any key, so they need the permission for all keys.
    pub(crate) fn allows_pattern(&self, pattern: &[u8]) -> bool {
        if can_match_jobs(pattern) {
            return self.is_all();
        }
        let (literal, has_wildcard) = literal_prefix(pattern);
        if !has_wildcard {
            return literal.starts_with(INBOX) || self.allows(&literal);
        }
        // Any user may subscribe to one exact reply key. But a wildcard such as `!system/inbox/*` needs a permission,
        // because it also matches the replies to other users.
        self.0.iter().any(|entry| matches!(entry, Entry::Prefix(prefix) if covers(prefix, &literal)))
    }
}

/// Whether a permission for `prefix` includes `key`. A system key is included only if `prefix` itself begins with
/// [`SYSTEM_PREFIX`].
///
/// For example, the permission `*` excludes `!system/events/node`. A subscription to `*` does not match that key
/// either, so allowing this subscription exposes no system key.
#[inline]
fn covers(prefix: &[u8], key: &[u8]) -> bool {
    key.starts_with(prefix) && (!is_system_key(key) || is_system_key(prefix))
}

/// Returns the unescaped text before a pattern's first wildcard, and whether the pattern has a wildcard. For example,
/// `log.*` gives `("log.", true)`.
pub(super) fn literal_prefix(pattern: &[u8]) -> (Vec<u8>, bool) {
    let (mut literal, mut rest) = (Vec::with_capacity(pattern.len()), pattern);
    loop {
        rest = match rest {
            [] => return (literal, false),
            [b'*' | b'?', ..] => return (literal, true),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                literal.push(*byte);
                rest
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permission(entries: &[&str]) -> Permission {
        Permission::parse(&entries.iter().map(|entry| (*entry).to_owned()).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn keys_are_allowed_exactly_or_by_prefix() {
        let orders = permission(&["orders.*", "refunds"]);
        let allowed = ["orders.eu", "orders.", "refunds"].map(|key| orders.allows(key.as_bytes()));
        assert_eq!(allowed, [true; 3]);
        let others = ["orders", "refunds.eu", "", "order"].map(|key| orders.allows(key.as_bytes()));
        assert_eq!(others, [false; 4]);
    }

    #[test]
    fn pattern_is_allowed_when_all_its_keys_are() {
        let orders = permission(&["orders.*", "refunds"]);
        for allowed in ["orders.*", "orders.eu.?", "orders.eu", "refunds", r"orders.\*"] {
            assert!(orders.allows_pattern(allowed.as_bytes()), "{allowed}");
        }
        for wider in ["*", "order*", "orders?eu", "refunds*", "?efunds"] {
            assert!(!orders.allows_pattern(wider.as_bytes()), "{wider}");
        }
    }

    #[test]
    fn system_keys_need_an_explicit_permission() {
        let (all, events) = (permission(&["*"]), permission(&["!system/events/*"]));
        assert!(!all.allows(b"!system/events/node") && !all.allows_pattern(b"!system/*"));
        assert!(events.allows(b"!system/events/node") && events.allows_pattern(b"!system/events/*"));
        assert!(!events.allows_pattern(b"!system/*"));
        assert!(Permission::all().allows_pattern(b"!system/*") && Permission::all().allows(b"any"));
    }

    #[test]
    fn only_subscribing_to_an_exact_reply_key_needs_no_permission() {
        let none = Permission::default();
        assert!(none.allows_pattern(b"!system/inbox/123") && !none.allows(b"!system/inbox/123"));
        assert!(permission(&["!system/inbox/*"]).allows(b"!system/inbox/123"));
        assert!(!none.allows_pattern(b"!system/inbox/*") && !permission(&["*"]).allows_pattern(b"!system/inbox/1*"));
    }

    #[test]
    fn saved_jobs_and_pushes_of_records_need_the_permission_for_all_keys() {
        for entries in [&["!system/group/*"][..], &["!system*"], &["*", "!system/group/*"]] {
            let some = permission(entries);
            assert!(!some.allows_pattern(b"!system/group/*") && !some.allows_pattern(b"!system/group/g/jobs/1"));
            assert!(some.allows_pattern(b"!system/group/*/roster") && !some.allows_push(b"!system/group/g/roster"));
        }
        let all = Permission::all();
        assert!(all.allows_pattern(b"!system/group/*") && all.allows_push(b"!system/group/g/jobs/1"));
    }

    #[test]
    fn asterisk_is_allowed_only_at_the_end() {
        for wrong in ["a*b", "**", ""] {
            assert!(Permission::parse(&[wrong.to_owned()]).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn ordinary_prefix_allows_no_pattern_that_matches_system_keys() {
        for prefix in ["*", "!*", "!syste*"] {
            for pattern in ["!system*", "!system?inbox/*", r"\!system*/roster", "!system.x"] {
                assert!(!permission(&[prefix]).allows_pattern(pattern.as_bytes()), "{prefix} allows {pattern}");
            }
        }
    }

    #[test]
    fn asterisk_with_either_system_prefix_allows_all_keys() {
        for entries in [["*", "!system*"], ["*", "!system/*"], ["!system/*", "*"]] {
            let all = permission(&entries);
            assert!(all.is_all() && all.allows_pattern(b"!system*") && all.allows(b"!system/inbox/1"), "{entries:?}");
        }
        assert!(Permission::all().is_all());
        assert!(!permission(&["*", "!system/events/*"]).is_all() && !permission(&["!system*"]).is_all());
    }
}
