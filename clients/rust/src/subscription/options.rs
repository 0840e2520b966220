//! Options of a subscription.

use std::sync::OnceLock;
use std::time::Duration;

use broky_proto::SYSTEM_PREFIX;
use broky_proto::id::ClusterId;
use broky_proto::limits::{KEY_PARTITIONS_MAX, PATTERN_BYTES_MAX, PATTERNS_MAX};
use broky_proto::resume::{Part, TokenError, decode_token, encode_token, may_share_key, parts};
use broky_proto::v1;
use bytes::Bytes;

pub use broky_proto::v1::OnSlow;

use super::error::SubscribeError;

/// A subscription's position in every vbucket, as opaque bytes. Store the bytes anywhere, and pass the token to
/// [`Start::Resume`].
#[derive(Clone, Debug)]
pub struct ResumeToken {
    /// Encoded on demand, because programs take many more tokens than they store.
    bytes: OnceLock<Vec<u8>>,
    pub(super) resume: v1::Resume,
}

impl PartialEq for ResumeToken {
    fn eq(&self, other: &Self) -> bool {
        self.resume == other.resume
    }
}

impl ResumeToken {
    /// Restores a token from its stored bytes.
    ///
    /// # Errors
    /// When the bytes are not a token, or were truncated or changed; see [`TokenError`].
    pub fn from_bytes(bytes: impl AsRef<[u8]>) -> Result<Self, TokenError> {
        let bytes = bytes.as_ref();
        Ok(Self { bytes: bytes.to_vec().into(), resume: decode_token(bytes)? })
    }

    pub(super) fn new(resume: v1::Resume) -> Self {
        Self { bytes: OnceLock::new(), resume }
    }

    /// The encoded token. [`ResumeToken::from_bytes`] restores the token from these bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.bytes.get_or_init(|| {
            let mut resume = self.resume.clone();
            resume.pack();
            encode_token(&resume)
        })
    }

    /// Whether the subscription that created this token matched every message that `options` matches. Compares patterns
    /// and key_partitions. For example, a token from `orders.*` covers `orders.eu.*`, but not `*`.
    ///
    /// If the result is false, resuming with `options` can skip messages that the earlier subscription never received.
    /// Always true for a token that stores no patterns.
    #[must_use]
    pub fn covers(&self, options: &SubscribeOptions) -> bool {
        let v1::Resume { patterns, key_partitions, .. } = &self.resume;
        let is_asked = |wanted: &Bytes| patterns.iter().any(|pattern| covers(pattern, wanted));
        let wanted = &options.key_partitions;
        let has_partitions = !wanted.is_empty() && wanted.iter().all(|wanted| key_partitions.contains(wanted));
        patterns.is_empty() || options.patterns.iter().all(is_asked) && (key_partitions.is_empty() || has_partitions)
    }

    /// Whether a message can match both `options` and the subscription of this token.
    fn overlaps(&self, options: &SubscribeOptions) -> bool {
        let v1::Resume { patterns, key_partitions, .. } = &self.resume;
        let wanted = &options.key_partitions;
        let shares_partition =
            key_partitions.is_empty() || wanted.is_empty() || wanted.iter().any(|it| key_partitions.contains(it));
        patterns.is_empty() || shares_partition && may_share_key(patterns, &options.patterns)
    }

    /// The patterns of the token's subscription. Empty when the token does not contain them.
    #[must_use]
    pub fn patterns(&self) -> &[Bytes] {
        &self.resume.patterns
    }

    /// The key_partitions of the subscription that created the token. Empty if that subscription read all
    /// key_partitions, or if the token does not store this list.
    #[must_use]
    pub fn key_partitions(&self) -> &[Bytes] {
        &self.resume.key_partitions
    }

    /// The cluster that the token belongs to.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        ClusterId::from_bytes(&self.resume.cluster_id)
    }
}

/// Whether `pattern` matches every key that `other` matches. In rare cases the result is wrongly false. For example, it
/// is false for `*?` and `?*`, although both match the same keys.
fn covers(pattern: &[u8], other: &[u8]) -> bool {
    // Only a pattern that begins with the literal text `!system` matches system keys.
    if other.starts_with(SYSTEM_PREFIX) && !pattern.starts_with(SYSTEM_PREFIX) {
        return false;
    }
    let other = parts(other);
    // `covered[n]`: whether the parts of `pattern` so far match every key that the first n parts of `other` match.
    let mut covered: Vec<bool> = (0..=other.len()).map(|n| n == 0).collect();
    for part in parts(pattern) {
        let mut next = vec![part == Part::Any && covered.first() == Some(&true)];
        for ((before, here), wanted) in covered.iter().zip(covered.iter().skip(1)).zip(&other) {
            let is_covered = match part {
                Part::Any => *here || next.last() == Some(&true),
                Part::One => *before && *wanted != Part::Any,
                Part::Byte(_) => *before && *wanted == part,
            };
            next.push(is_covered);
        }
        covered = next;
    }
    covered.last() == Some(&true)
}

/// Where a subscription begins.
#[derive(Clone, PartialEq, Default, Debug)]
pub enum Start {
    /// The subscription begins with messages that are committed from now on.
    #[default]
    Live,
    /// The subscription begins with the oldest message that the nodes still have in memory.
    Earliest,
    /// The subscription continues at the positions in the token. If the token has no position for a vbucket, the
    /// subscription gets only new messages of that vbucket.
    ///
    /// An added pattern begins at the token's position. A token is refused if its subscription has no key or no key_partition in
    /// common with this one.
    Resume(ResumeToken),
}

impl Start {
    pub(super) fn to_proto(&self) -> v1::start::Start {
        match self {
            Self::Live => v1::start::Start::Live(v1::Live {}),
            Self::Earliest => v1::start::Start::Earliest(v1::Earliest {}),
            Self::Resume(token) => v1::start::Start::Resume(token.resume.clone()),
        }
    }
}

/// Options of a subscription.
#[derive(Clone, PartialEq, Debug)]
pub struct SubscribeOptions {
    /// Patterns for the message key: `*` matches any bytes, also none; `?` matches one byte; `\` escapes. At least one
    /// pattern and at most 4,096, each up to 1,024 bytes. A message that matches several patterns is delivered once.
    pub patterns: Vec<Bytes>,
    /// Where to start. Default: [`Start::Live`], only new messages.
    pub start: Start,
    /// Deliver only messages with these key_partitions. Default empty: all. At most 4,096.
    pub key_partitions: Vec<Bytes>,
    /// Reaction when the node evicts messages that the subscription has not read. Default: skip these messages, and
    /// report a gap.
    pub on_slow: OnSlow,
    /// Maximum number of messages that the node may send ahead of the application, like a prefetch limit. As the
    /// application reads messages, the client allows the node to send more. Default 0: no such limit, so only HTTP/2
    /// flow control limits the bytes in flight.
    pub credit: u64,
    /// When neither a delivery nor a heartbeat arrives for this long, the client opens another stream. Default 3 s.
    /// Nodes send a heartbeat each second. After attempts that timed out, a new stream gets up to four times as long.
    pub silence_timeout: Duration,
}

impl SubscribeOptions {
    /// Creates the options of a subscription to these patterns. By default, the subscription starts with new messages.
    pub fn new(patterns: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        Self {
            patterns: patterns.into_iter().map(Into::into).collect(),
            start: Start::Live,
            key_partitions: Vec::new(),
            on_slow: OnSlow::DropOldest,
            credit: 0,
            silence_timeout: Duration::from_secs(3),
        }
    }

    /// Creates the options of a subscription to exactly these keys, for messages that are pushed without a key_partition.
    /// Only the leaders of these keys learn of such a subscription, so a cluster holds many more of them.
    pub fn for_keys(keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let escape = |byte: &u8| br"*?\".contains(byte).then_some(b'\\').into_iter().chain([*byte]);
        Self::new(keys.iter().map(|key| key.iter().flat_map(escape).collect::<Bytes>())).key_partitions(keys)
    }

    /// Sets where the subscription starts.
    #[must_use]
    pub fn start(mut self, start: Start) -> Self {
        self.start = start;
        self
    }

    /// Limits the subscription to messages with these key_partitions.
    #[must_use]
    pub fn key_partitions(mut self, key_partitions: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
        self.key_partitions = key_partitions.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the reaction when the subscription is too slow.
    #[must_use]
    pub fn on_slow(mut self, on_slow: OnSlow) -> Self {
        self.on_slow = on_slow;
        self
    }

    /// Sets how many messages the node may send ahead of the application. 0 means no limit.
    #[must_use]
    pub fn credit(mut self, credit: u64) -> Self {
        self.credit = credit;
        self
    }

    /// Checks the options against the limits of the protocol, and against their resume token.
    pub(super) fn check(&self) -> Result<(), SubscribeError> {
        let refuse = |words: String| Err(SubscribeError::Options(words));
        if self.patterns.is_empty() {
            return refuse("no pattern".to_owned());
        }
        if self.patterns.len() > PATTERNS_MAX {
            return refuse(format!("{} patterns; the limit is {PATTERNS_MAX}", self.patterns.len()));
        }
        if let Some(long) = self.patterns.iter().find(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
            return refuse(format!("a pattern of {} bytes; the limit is {PATTERN_BYTES_MAX}", long.len()));
        }
        if self.key_partitions.len() > KEY_PARTITIONS_MAX {
            return refuse(format!("{} key_partitions; the limit is {KEY_PARTITIONS_MAX}", self.key_partitions.len()));
        }
        if let Start::Resume(token) = &self.start
            && !token.overlaps(self)
        {
            let v1::Resume { patterns, key_partitions, .. } = &token.resume;
            return refuse(format!(
                "the resume token belongs to another subscription, with the patterns {patterns:?} and the key_partitions {key_partitions:?}"
            ));
        }
        Ok(())
    }

    /// Whether the subscription matches every message, except those with keys that begin with `!system`.
    pub(super) fn is_complete(&self) -> bool {
        self.key_partitions.is_empty() && self.patterns.iter().any(|pattern| &pattern[..] == b"*")
    }

    pub(super) fn to_open(&self, start: v1::Start) -> v1::Open {
        v1::Open {
            patterns: self.patterns.clone(),
            start: Some(start),
            on_slow: self.on_slow.into(),
            credit: self.credit,
            key_partitions: self.key_partitions.clone(),
            ..v1::Open::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_covers_narrower_ones() {
        for (pattern, other) in
            [("*", "a.*"), ("a.*", "a.b"), ("a.*", "a.*"), ("a?c", "abc"), ("*.b", "a*.b"), (r"a\*", r"a\*")]
        {
            assert!(covers(pattern.as_bytes(), other.as_bytes()), "{pattern} {other}");
        }
        let not_covered = [
            ("a.*", "*"),
            ("a.*", "b.x"),
            ("a?c", "a*c"),
            ("a", "ab"),
            ("ab", "a"),
            (r"a\*", "a*"),
            ("*", "!system/*"),
        ];
        for (pattern, other) in not_covered {
            assert!(!covers(pattern.as_bytes(), other.as_bytes()), "{pattern} {other}");
        }
    }

    #[test]
    fn exact_key_is_no_wildcard() {
        let options = SubscribeOptions::for_keys([r"a*?\b"]);
        assert_eq!(options, SubscribeOptions::new([r"a\*\?\\b"]).key_partitions([r"a*?\b"]));
    }

    #[test]
    fn options_beyond_a_limit_are_refused() {
        assert!(SubscribeOptions::new(Vec::<Bytes>::new()).check().is_err());
        assert!(SubscribeOptions::new([vec![b'a'; PATTERN_BYTES_MAX + 1]]).check().is_err());
        assert!(SubscribeOptions::new(vec!["a"; PATTERNS_MAX + 1]).check().is_err());
        assert!(SubscribeOptions::new(vec!["a"; PATTERNS_MAX]).check().is_ok());
    }

    #[test]
    fn token_is_restored_from_its_bytes() {
        let token = ResumeToken::new(v1::Resume {
            cluster_id: vec![7; 16].into(),
            cursors: Vec::new(),
            ..v1::Resume::default()
        });
        assert_eq!(ResumeToken::from_bytes(token.as_bytes()), Ok(token.clone()));
        assert!(ResumeToken::from_bytes(&token.as_bytes()[1..]).is_err());
    }
}
