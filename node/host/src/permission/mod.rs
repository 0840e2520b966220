//! Permissions for message keys and consumer group names. Each entry is an exact value, or a prefix followed by `*`.
//!
//! *Rules for topics* add the filters of MQTT: those that allow keys, and those that deny them. A denial always wins, and no rule
//! allows a key of the broker itself.

mod jobs;

use broky_delivery::is_system_key;
use broky_proto::SYSTEM_PREFIX;
use broky_proto::system::{self, is_record_key};
use broky_proto::topic;
use broky_proto::v1::Rights;
use bytes::Bytes;

use self::jobs::can_match_jobs;

/// The prefix of reply keys, on which a client receives the replies to its requests. Subscribing to one exact reply key
/// needs no permission.
///
/// Other users cannot guess the key to read the replies, because the rest of the key is random. Only the sender and the
/// readers of the request know it.
const INBOX: &[u8] = broky_proto::request::INBOX_PREFIX.as_bytes();
const SEALED_INBOX: &[u8] = broky_proto::request::SEALED_INBOX_PREFIX.as_bytes();

/// In [`Permission::to_texts`], these texts precede the filters of rules. No entry of a list in the access file begins like this.
const ALLOWED: &str = "*+";
const DENIED: &str = "*-";

/// The message keys or consumer group names that a user may use.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Permission(pub Vec<Entry>);

/// One entry of a permission.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Entry {
    /// One key.
    Exact(Vec<u8>),
    /// All keys with this beginning.
    Prefix(Vec<u8>),
    /// The keys that match this filter of MQTT.
    Allowed(String),
    /// None of the keys that match this filter.
    Denied(String),
}

impl Permission {
    /// Parses one permission list of the access file. An asterisk is allowed only at the end of an entry.
    pub fn parse(entries: &[String]) -> Result<Self, String> {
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

    /// Reverses [`Permission::to_texts`].
    pub fn of_texts(texts: &[String]) -> Result<Self, String> {
        let mut entries = Vec::new();
        let mut rules = Vec::new();
        for text in texts {
            match (text.strip_prefix(ALLOWED), text.strip_prefix(DENIED)) {
                (Some(filter), _) => rules.push(Entry::Allowed(filter.to_owned())),
                (None, Some(filter)) => rules.push(Entry::Denied(filter.to_owned())),
                (None, None) => entries.push(text.clone()),
            }
        }
        let mut parsed = Self::parse(&entries)?;
        parsed.0.extend(rules);
        Ok(parsed)
    }

    /// The permission for all keys and names, including the keys of the broker itself.
    pub fn all() -> Self {
        Self(vec![Entry::Prefix(Vec::new()), Entry::Prefix(SYSTEM_PREFIX.into())])
    }

    /// The entries, as in the access file.
    pub fn to_texts(&self) -> Vec<String> {
        let text = |entry: &Entry| match entry {
            Entry::Exact(exact) => String::from_utf8_lossy(exact).into_owned(),
            Entry::Prefix(prefix) => format!("{}*", String::from_utf8_lossy(prefix)),
            Entry::Allowed(filter) => format!("{ALLOWED}{filter}"),
            Entry::Denied(filter) => format!("{DENIED}{filter}"),
        };
        self.0.iter().map(text).collect()
    }

    /// Whether this permission allows all keys, so that the caller need not check single keys.
    #[inline]
    pub fn is_all(&self) -> bool {
        self.has_prefix(b"") && self.has_prefix(SYSTEM_PREFIX) && self.denials().next().is_none()
    }

    /// Whether an entry has a filter of MQTT.
    pub fn has_topic_rules(&self) -> bool {
        self.0.iter().any(|entry| matches!(entry, Entry::Allowed(_) | Entry::Denied(_)))
    }

    /// Whether a rule allows all topics of a filter, and none denies any.
    pub fn allows_filter(&self, filter: &str) -> bool {
        let includes = |entry: &Entry| matches!(entry, Entry::Allowed(rule) if topic::includes(rule, filter));
        !is_system_key(filter.as_bytes())
            && self.0.iter().any(includes)
            && !self.denials().any(|rule| topic::overlaps(rule, filter))
    }

    /// Whether this permission has rules for topics, and may allow some topic of a filter.
    pub fn may_allow_part(&self, filter: &str) -> bool {
        let may_overlap = |entry: &Entry| match entry {
            Entry::Exact(_) | Entry::Prefix(_) => true,
            Entry::Allowed(rule) => topic::overlaps(rule, filter),
            Entry::Denied(_) => false,
        };
        self.has_topic_rules()
            && !is_system_key(filter.as_bytes())
            && self.0.iter().any(may_overlap)
            && !self.denials().any(|rule| topic::includes(rule, filter))
    }

    #[inline]
    fn denials(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|entry| if let Entry::Denied(filter) = entry { Some(filter.as_str()) } else { None })
    }

    #[inline]
    fn has_prefix(&self, wanted: &[u8]) -> bool {
        self.0.iter().any(|entry| matches!(entry, Entry::Prefix(prefix) if prefix == wanted))
    }

    /// Whether this permission includes a message key or group name.
    #[inline]
    pub fn allows(&self, key: &[u8]) -> bool {
        let is_allowed = self.0.iter().any(|entry| match entry {
            Entry::Exact(exact) => exact == key,
            Entry::Prefix(prefix) => covers(prefix, key),
            Entry::Allowed(filter) => topic::matches(filter, key) && !is_system_key(key),
            Entry::Denied(_) => false,
        });
        is_allowed && !self.denials().any(|filter| topic::matches(filter, key))
    }

    /// Whether both permissions can include the same key or name. Ignores denials.
    pub fn overlaps(&self, other: &Self) -> bool {
        use Entry::{Allowed, Denied, Exact, Prefix};
        let overlap = |pair: (&Entry, &Entry)| match pair {
            (Denied(_), _) | (_, Denied(_)) => false,
            (Exact(one), Exact(two)) => one == two,
            (Prefix(one), Prefix(two)) => covers(one, two) || covers(two, one),
            (Allowed(one), Allowed(two)) => topic::overlaps(one, two),
            (Exact(key), Prefix(prefix)) | (Prefix(prefix), Exact(key)) => covers(prefix, key),
            (Exact(key), Allowed(filter)) | (Allowed(filter), Exact(key)) => topic::matches(filter, key),
            (Prefix(prefix), Allowed(filter)) | (Allowed(filter), Prefix(prefix)) => {
                may_match_from(filter, &String::from_utf8_lossy(prefix))
            }
        };
        self.0.iter().any(|one| other.0.iter().any(|two| overlap((one, two))))
    }

    /// Whether this permission allows a push to a key. A forged record would let a group read or deliver any key, so
    /// the keys of records need the permission for all keys.
    #[inline]
    pub fn allows_push(&self, key: &[u8]) -> bool {
        if is_record_key(key) { self.is_all() } else { self.allows(key) }
    }

    /// Whether this permission allows every key that the subscription pattern can match. The saved jobs of groups hold
    /// messages with any key, so they need the permission for all keys.
    pub fn allows_pattern(&self, pattern: &[u8]) -> bool {
        if can_match_jobs(pattern) {
            return self.is_all();
        }
        let (literal, has_wildcard) = literal_prefix(pattern);
        if !has_wildcard {
            return literal.starts_with(INBOX) && !literal.starts_with(SEALED_INBOX) || self.allows(&literal);
        }
        // Any user may subscribe to one exact reply key without a seal. But a wildcard such as `!system/inbox/*` needs a permission,
        // because it also matches the replies to other users.
        let has_prefix = self.0.iter().any(|entry| matches!(entry, Entry::Prefix(prefix) if covers(prefix, &literal)));
        if !self.has_topic_rules() {
            return has_prefix;
        }
        let Some(beginning) = str::from_utf8(&literal).ok().filter(|it| !it.is_empty() && !topic::has_wildcard(it))
        else {
            return has_prefix && self.denials().next().is_none();
        };
        // The filter matches all keys with this beginning, and more.
        let filter = beginning.rsplit_once('/').map_or_else(|| "#".to_owned(), |(levels, _)| format!("{levels}/#"));
        let includes = |entry: &Entry| matches!(entry, Entry::Allowed(rule) if topic::includes(rule, &filter));
        let is_hidden = is_system_key(&literal) || filter == "#" && topic::is_hidden(&literal);
        let has_rule = !is_hidden && self.0.iter().any(includes);
        (has_prefix || has_rule) && !self.denials().any(|rule| may_match_from(rule, beginning))
    }
}

/// Checks that a user with these rights may subscribe to all patterns of a group, and may push its dead letters. An
/// empty `dead_letter_key` needs no right.
///
/// # Errors
/// The text names the first missing right.
pub fn check_rights(rights: &Rights, patterns: &[Bytes], dead_letter_key: &str) -> Result<(), String> {
    let (subscribe, push) = (Permission::of_texts(&rights.subscribe)?, Permission::of_texts(&rights.push)?);
    if !subscribe.is_all()
        && let Some(pattern) = patterns.iter().find(|pattern| !subscribe.allows_pattern(pattern))
    {
        return Err(may_not_subscribe("this user", pattern));
    }
    if !dead_letter_key.is_empty() && !push.allows_push(dead_letter_key.as_bytes()) {
        return Err(format!("this user may not push dead letters to {dead_letter_key:?}"));
    }
    Ok(())
}

/// The reason for the rejection of a pattern.
pub fn may_not_subscribe(user: &str, pattern: &[u8]) -> String {
    let cure = match can_match_jobs(pattern) {
        true => {
            format!(": it can match the saved jobs of groups, so it needs subscribe = [\"*\", \"{}*\"]", system::ROOT)
        }
        false => String::new(),
    };
    format!("{user} may not subscribe to {:?}{cure}", pattern.escape_ascii().to_string())
}

/// Whether a filter can match a key with this beginning.
fn may_match_from(filter: &str, beginning: &str) -> bool {
    let mut wanted = filter.split('/');
    let mut levels = beginning.split('/').peekable();
    while let Some(level) = levels.next() {
        let is_cut = levels.peek().is_none();
        match wanted.next() {
            Some("#") => return true,
            Some(name) if name == "+" || name == level || is_cut && name.starts_with(level) => {}
            Some(_) | None => return false,
        }
    }
    true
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
fn literal_prefix(pattern: &[u8]) -> (Vec<u8>, bool) {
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
    fn denial_wins_for_keys_patterns_and_filters() {
        let texts = ["*+dev/+/state", "*+home/#", "*+#", "*-home/secret/#", "own/*"].map(str::to_owned);
        for texts in [&texts[..], &[&texts[..2], &texts[3..]].concat()] {
            let rules = Permission::of_texts(texts).unwrap();
            assert!(rules.allows(b"dev/7/state") && rules.allows(b"home") && rules.allows(b"own/a"));
            assert!(!rules.allows(b"home/secret") && !rules.allows(b"!system/events/a") && !rules.allows(b"$SYS/a"));
            assert!(rules.allows_pattern(b"home/hall/*") && rules.allows_pattern(b"own/*"));
            for wide in ["*", "home*", "home/*", "home/s*", "home/?ecret/a", "$SYS/*", "!system/*"] {
                assert!(!rules.allows_pattern(wide.as_bytes()), "{wide}");
            }
            assert!(rules.allows_filter("dev/+/state") && !rules.allows_filter("home/+/lamp"));
            assert!(rules.may_allow_part("#") && !rules.may_allow_part("home/secret/+"));
        }
        for allowed in ["orders.*", "*+#"] {
            let dotted = Permission::of_texts(&[allowed, "*-secret/#"].map(str::to_owned)).unwrap();
            assert!(
                dotted.allows_pattern(b"orders.*") && !dotted.allows_pattern(b"se*") && !dotted.allows_pattern(b"$*")
            );
        }
        let denied = Permission::of_texts(&["*", "!system*", "*-a"].map(str::to_owned)).unwrap();
        assert!(!denied.is_all() && !denied.allows_pattern(b"!system*") && !denied.allows_push(b"a"));
        assert!(Permission::parse(&["*+a".to_owned()]).is_err());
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
