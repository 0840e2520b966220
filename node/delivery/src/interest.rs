//! Interests: the patterns and key_partitions of subscriptions. Subscriptions with equal patterns and key_partitions
//! share one interest.
//!
//! For example, ten thousand subscribers of the same key have one interest. A block is matched, gathered and framed for
//! it once, and each subscriber gets a reference to the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::sync::Arc;

use broky_proto::error::Refusal;
use broky_proto::id::{Token, VBucketCount, VBucketId};
use broky_proto::limits::{KEY_PARTITIONS_MAX, PATTERNS_MAX};
use broky_proto::v1::{ErrorCode, Open};
use broky_proto::wire::Fields;
use bytes::Bytes;
use rustc_hash::{FxBuildHasher, FxHashMap};
use slab::Slab;

use crate::blocks::{Block, BlockSeq};
use crate::index::PatternIndex;
use crate::pattern::Pattern;
use crate::subscription::SubscriptionId;

/// Identifies an interest: the patterns and key_partitions that some subscriptions share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub(crate) struct InterestId(pub(crate) u32);

/// The patterns and key_partitions of a subscription, sorted and without duplicates. Subscriptions with an equal
/// `InterestKey` share one interest.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct InterestKey {
    pub(crate) patterns: Vec<Pattern>,
    /// The key_partitions to which the subscription is limited. Empty means no limit.
    pub(crate) key_partitions: Vec<Bytes>,
}

impl InterestKey {
    pub(crate) fn new(mut patterns: Vec<Pattern>, mut key_partitions: Vec<Bytes>) -> Self {
        patterns.sort_unstable();
        patterns.dedup();
        patterns.shrink_to_fit();
        key_partitions.sort_unstable();
        key_partitions.dedup();
        Self { patterns, key_partitions }
    }

    /// Checks the request that opens a subscription, and returns its interest.
    ///
    /// # Errors
    /// The request names a group, has an invalid pattern or none, or exceeds a limit.
    pub fn of(open: &Open) -> Result<Self, Refusal> {
        if !open.group.is_empty() {
            let reason = format!("group {:?} needs the call Consume: Subscribe serves no groups", open.group);
            return Err(Refusal::new(ErrorCode::Unimplemented, reason));
        }
        if open.patterns.is_empty() {
            return Err(Refusal::new(ErrorCode::BadPattern, "a subscription needs at least one pattern"));
        }
        at_most("patterns", open.patterns.len(), PATTERNS_MAX)?;
        at_most("key_partitions", open.key_partitions.len(), KEY_PARTITIONS_MAX)?;
        Self::parse(&open.patterns, &open.key_partitions)
    }

    /// Parses the patterns and key_partitions of a subscription.
    ///
    /// # Errors
    /// `BadPattern` for the first invalid pattern.
    pub fn parse(patterns: &[Bytes], key_partitions: &[Bytes]) -> Result<Self, Refusal> {
        let patterns = patterns.iter().map(|pattern| {
            Pattern::parse(pattern).map_err(|error| {
                let text = String::from_utf8_lossy(pattern);
                Refusal::new(ErrorCode::BadPattern, format!("pattern {text:?}: {error}"))
            })
        });
        // A slice would keep the whole buffer of the request.
        let key_partitions = key_partitions.iter().map(|it| Bytes::copy_from_slice(it)).collect();
        Ok(Self::new(patterns.collect::<Result<_, _>>()?, key_partitions))
    }

    /// The patterns, in canonical form.
    pub fn patterns(&self) -> impl ExactSizeIterator<Item = Vec<u8>> {
        self.patterns.iter().map(Pattern::to_bytes)
    }

    /// The wanted key_partitions; empty when all are wanted.
    #[must_use]
    pub fn key_partitions(&self) -> &[Bytes] {
        &self.key_partitions
    }

    /// The patterns and key_partitions, as sent to other nodes.
    #[must_use]
    pub fn to_parts(&self) -> (Vec<Bytes>, Vec<Bytes>) {
        (self.patterns().map(Bytes::from).collect(), self.key_partitions.clone())
    }

    /// The parsed patterns.
    #[must_use]
    pub fn parsed_patterns(&self) -> &[Pattern] {
        &self.patterns
    }

    /// About the memory that one shard needs for this interest.
    pub(crate) fn heap_bytes(&self) -> usize {
        const INTEREST_BYTES: usize = 320;
        const FILTER_BYTES: usize = 192;
        let pattern_len = |it: &Pattern| it.literal_prefix().len() + it.middle().len() + it.literal_suffix().len();
        let lengths = self.patterns.iter().map(pattern_len).chain(self.key_partitions.iter().map(Bytes::len));
        INTEREST_BYTES + lengths.map(|len| FILTER_BYTES + 3 * len).sum::<usize>()
    }

    /// The vbuckets that can hold wanted messages; `None` when every vbucket can.
    #[must_use]
    pub fn vbuckets(&self, count: VBucketCount) -> Option<Vec<VBucketId>> {
        let vbucket = |partition: &Bytes| count.vbucket_of(Token::of(partition, partition));
        (!self.key_partitions.is_empty()).then(|| self.key_partitions.iter().map(vbucket).collect())
    }
}

pub(crate) fn at_most(what: &str, count: usize, max: usize) -> Result<(), Refusal> {
    if count <= max {
        return Ok(());
    }
    Err(Refusal::new(ErrorCode::LimitExceeded, format!("{count} {what}; the limit is {max}")))
}

/// Identifies an interest when this shard asks other nodes to relay the matching messages. An id is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WantId(pub u64);

impl WantId {
    fn new(InterestId(id): InterestId, generation: u32) -> Self {
        Self(u64::from(generation) << 32 | u64::from(id))
    }
}

/// A change to the interests of this shard's subscriptions. When other nodes receive the change, they start or
/// stop relaying the matching messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Want {
    /// The first subscription with this interest was opened.
    Begun(WantId, InterestKey),
    /// The last subscription with this interest was closed.
    Ended(WantId),
}

/// An interest with at least this many patterns gets its own pattern index. A reader that is far behind checks each old
/// message against its interest. Without the index, that check would try every pattern.
const OWN_INDEX_PATTERNS_MIN: usize = 16;
/// At most this many interests are listed under one token. Further ones are found by their patterns. So a message visits few
/// interests, whether many of them have the same pattern or the same key_partition.
const TOKEN_INTERESTS_MAX: usize = 4;

#[derive(Debug)]
pub(crate) struct Interest {
    pub(crate) key: Arc<InterestKey>,
    /// The upper half of this interest's [`WantId`]. It keeps the `WantId` unique when an `InterestId` is reused.
    ///
    /// It changes when the last local subscription ends, which withdraws the request to relay matching messages. If a
    /// leader confirms that request late, the confirmation carries the old `WantId` and is ignored.
    generation: u32,
    /// Counts the interests of the shard in the order of their creation.
    pub(crate) serial: u64,
    tokens: Vec<Token>,
    /// Whether `Interests::by_token` lists the interest.
    is_by_token: bool,
    /// The vbuckets that can hold wanted messages; `None` when every vbucket can.
    pub(crate) vbuckets: Option<Vec<VBucketId>>,
    /// An index that quickly tells whether any pattern matches a key. Only interests with many patterns have it.
    own_index: Option<Box<PatternIndex<()>>>,
    /// Number of subscriptions and relays with this interest.
    users: u32,
    /// Number of local subscriptions that have this interest. Unlike `users`, it excludes relays to other nodes.
    readers: u32,
    /// Number of users that are relays.
    pub(crate) relays: u32,
    /// Whether a consumer group has had this interest. No leader may refuse it then.
    pub(crate) has_source: bool,
    /// Why the local subscriptions must end: a leader has refused the interest.
    pub(crate) refusal: Option<Box<Refusal>>,
    /// Whether all leaders that relay vbuckets to this shard have confirmed the interest. Until then, they omit its
    /// messages.
    pub(crate) is_confirmed: bool,
    /// The first block that arrived after this interest was created.
    pub(crate) since: BlockSeq,
    /// The readers that have read the whole feed. The next block with a matching message wakes them.
    live: Vec<SubscriptionId>,
    /// Number of messages that matched since the interest was created.
    pub(crate) matched_messages: u64,
}

impl Interest {
    /// An interest with one user, which no table lists yet.
    pub(crate) fn new(key: Arc<InterestKey>, vbuckets: VBucketCount) -> Self {
        let mut tokens: Vec<Token> = key.key_partitions.iter().map(|kp| Token::of(kp, kp)).collect();
        tokens.sort_unstable();
        tokens.dedup();
        let own_index = (key.patterns.len() >= OWN_INDEX_PATTERNS_MIN).then(|| {
            let mut index = PatternIndex::default();
            key.patterns.iter().for_each(|pattern| index.insert(pattern, ()));
            Box::new(index)
        });
        Self {
            serial: 0,
            generation: 0,
            tokens,
            is_by_token: false,
            vbuckets: key.vbuckets(vbuckets),
            key,
            own_index,
            users: 1,
            readers: 0,
            relays: 0,
            has_source: false,
            refusal: None,
            is_confirmed: false,
            live: Vec::new(),
            since: BlockSeq(0),
            matched_messages: 0,
        }
    }

    /// Whether the interest existed when this block arrived. Only then was the block matched with the interest.
    pub(crate) fn is_since(&self, seq: BlockSeq) -> bool {
        seq >= self.since
    }

    /// Adds a reader that has read the whole feed. Returns its index in the list of such readers.
    pub(crate) fn join_live(&mut self, id: SubscriptionId) -> u32 {
        let live = &mut self.live;
        live.push(id);
        #[expect(clippy::cast_possible_truncation, reason = "bounded by SUBSCRIPTIONS_MAX")]
        let at = (live.len() - 1) as u32;
        at
    }

    /// Removes the reader at index `at` of the list of readers that have read the whole feed. Returns the reader that
    /// moves to this index, if any.
    pub(crate) fn leave_live(&mut self, at: u32) -> Option<SubscriptionId> {
        let live = &mut self.live;
        live.swap_remove(at as usize);
        live.get(at as usize).copied()
    }

    /// Removes and returns the readers that have read the whole feed.
    pub(crate) fn take_live(&mut self) -> impl Iterator<Item = SubscriptionId> {
        self.live.drain(..)
    }

    /// Whether this interest wants every message except those with system keys.
    pub(crate) fn is_match_all(&self) -> bool {
        let patterns = &self.key.patterns;
        !self.is_narrowed() && patterns.iter().any(Pattern::is_match_all) && !patterns.iter().any(Pattern::is_system)
    }

    pub(crate) fn is_narrowed(&self) -> bool {
        !self.key.key_partitions.is_empty()
    }

    /// Whether a message with this token can have a wanted key_partition.
    pub(crate) fn may_want_token(&self, token: Token) -> bool {
        self.tokens.is_empty() || self.tokens.binary_search(&token).is_ok()
    }

    pub(crate) fn wants_partition(&self, key_partition: &[u8]) -> bool {
        !self.is_narrowed()
            || self.key.key_partitions.binary_search_by(|wanted| wanted.as_ref().cmp(key_partition)).is_ok()
    }

    /// Whether the interest includes the key_partition of a stored message.
    pub(crate) fn wants_partition_of(&self, message: &[u8], fields: &Fields) -> bool {
        !self.is_narrowed() || self.wants_partition(effective_partition(message, fields))
    }

    /// Whether the interest wants a stored message. `scratch` is temporary space for the index lookup; its contents do
    /// not matter.
    pub(crate) fn wants(&self, message: &[u8], fields: &Fields, scratch: &mut Vec<()>) -> bool {
        self.wants_partition_of(message, fields) && self.wants_key(fields.key.of(message), scratch)
    }

    pub(crate) fn wants_key(&self, key: &[u8], scratch: &mut Vec<()>) -> bool {
        match &self.own_index {
            Some(index) => {
                scratch.clear();
                index.matches(key, scratch);
                !scratch.is_empty()
            }
            None => self.key.patterns.iter().any(|pattern| pattern.matches(key)),
        }
    }

    /// Whether `vbucket` can hold wanted messages.
    pub(crate) fn may_want_vbucket(&self, vbucket: VBucketId) -> bool {
        self.vbuckets.as_ref().is_none_or(|vbuckets| vbuckets.contains(&vbucket))
    }
}

/// The bytes that determine a message's vbucket: its key_partition, or its key if the key_partition is empty.
#[must_use]
pub fn effective_partition<'a>(message: &'a [u8], fields: &Fields) -> &'a [u8] {
    match fields.key_partition.of(message) {
        [] => fields.key.of(message),
        key_partition => key_partition,
    }
}

/// A key that is ordered by its hash first. Comparing two keys costs several cache misses, and a hash map would stall when it grows.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Hashed(u64, Arc<InterestKey>);

impl Hashed {
    fn of(key: Arc<InterestKey>) -> Self {
        Self(FxBuildHasher.hash_one(&key), key)
    }
}

/// All interests (patterns and key_partitions of subscriptions), and an index that finds them by the key of a message.
#[derive(Debug)]
pub(crate) struct Interests {
    vbuckets: VBucketCount,
    table: Slab<Interest>,
    by_key: BTreeMap<Hashed, InterestId>,
    /// The interests that have a subscription, under each of their vbuckets. `None` stands for all vbuckets.
    subscribed: BTreeSet<(Option<VBucketId>, InterestId)>,
    /// Finds interests by the key of a message. It lacks the interests in `match_all` and `by_token`.
    index: PatternIndex<InterestId>,
    /// Finds interests with key_partitions by the token of a message.
    by_token: FxHashMap<Token, Vec<InterestId>>,
    /// Interests that want every message except those with system keys. They need no lookup by key.
    pub(crate) match_all: Vec<InterestId>,
    generation: u32,
    /// The `serial` of the newest interest.
    pub(crate) serial: u64,
    /// The interests that began or ended since the last `Delivery::take_wants`. The shard reports them to other nodes.
    pub(crate) wants: Vec<Want>,
}

impl Interests {
    pub(crate) fn new(vbuckets: VBucketCount) -> Self {
        Self {
            vbuckets,
            table: Slab::new(),
            by_key: BTreeMap::new(),
            subscribed: BTreeSet::new(),
            index: PatternIndex::default(),
            by_token: FxHashMap::default(),
            match_all: Vec::new(),
            generation: 0,
            serial: 0,
            wants: Vec::new(),
        }
    }

    /// The interest with this id. Panics when no subscription or relay has the interest any more.
    #[track_caller]
    pub(crate) fn at(&self, id: InterestId) -> &Interest {
        let Some(interest) = self.table.get(id.0 as usize) else { panic!("there is no interest {}", id.0) };
        interest
    }

    #[track_caller]
    pub(crate) fn at_mut(&mut self, id: InterestId) -> &mut Interest {
        let Some(interest) = self.table.get_mut(id.0 as usize) else { panic!("there is no interest {}", id.0) };
        interest
    }

    /// Whether matching a block needs the keys of its messages. It does not if every interest wants the whole block.
    pub(crate) fn needs_entries(&self, block: &Block) -> bool {
        !self.index.is_empty() || !self.by_token.is_empty() || (block.has_system && !self.match_all.is_empty())
    }

    /// Whether a relay has this interest.
    pub(crate) fn is_relayed(&self, key: &InterestKey) -> bool {
        self.by_key.get(&Hashed::of(Arc::new(key.clone()))).is_some_and(|id| self.at(*id).relays > 0)
    }

    /// Finds the interests that may want a message, and appends them to `found`. Each has a matching pattern, but the caller must
    /// check its key_partitions. Omits the interests that want all messages (`*`), unless `has_match_all` is true.
    pub(crate) fn find(&self, key: &[u8], key_partition: &[u8], has_match_all: bool, found: &mut Vec<InterestId>) {
        self.find_by_key(key, has_match_all, found);
        if !self.by_token.is_empty() {
            found.extend(self.find_by_token(key, Token::of(key_partition, key)));
        }
    }

    /// The results of [`Interests::find`] that [`Interests::find_by_key`] lacks.
    #[inline]
    pub(crate) fn find_by_token(&self, key: &[u8], token: Token) -> impl Iterator<Item = InterestId> {
        let listed = self.by_token.get(&token).map_or(&[][..], Vec::as_slice);
        listed.iter().copied().filter(move |id| self.at(*id).wants_key(key, &mut Vec::new()))
    }

    /// The results of [`Interests::find`] that depend only on the key.
    pub(crate) fn find_by_key(&self, key: &[u8], has_match_all: bool, found: &mut Vec<InterestId>) {
        self.index.matches(key, found);
        if has_match_all && !crate::pattern::is_system_key(key) {
            found.extend_from_slice(&self.match_all);
        }
    }

    /// The number of leading key bytes that the patterns examine. Two keys of the block that agree in these bytes match
    /// the same interests. For a block with system keys, returns `usize::MAX`: the whole key matters.
    pub(crate) fn deciding_bytes(&self, block: &Block) -> usize {
        if block.has_system { usize::MAX } else { self.index.deciding_bytes() }
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// The interests of the subscriptions that read a vbucket.
    pub(crate) fn subscribed_to(&self, vbucket: VBucketId) -> Vec<InterestId> {
        let under = |entry| self.subscribed.range((entry, InterestId(0))..=(entry, InterestId(u32::MAX)));
        under(None).chain(under(Some(vbucket))).map(|(_, id)| *id).collect()
    }

    /// Like [`Interests::acquire`], for a subscription.
    pub(crate) fn subscribe(&mut self, key: InterestKey, tail: BlockSeq) -> InterestId {
        let id = self.acquire(key, tail);
        for entry in self.entries_of_only_subscription(id) {
            self.subscribed.insert((entry, id));
        }
        id
    }

    /// Like [`Interests::release`], for a subscription.
    pub(crate) fn unsubscribe(&mut self, id: InterestId) {
        for entry in self.entries_of_only_subscription(id) {
            self.subscribed.remove(&(entry, id));
        }
        self.release(id);
    }

    /// The entries of an interest in `subscribed`. Empty while it has several subscriptions.
    fn entries_of_only_subscription(&self, id: InterestId) -> Vec<Option<VBucketId>> {
        let interest = self.at(id);
        match &interest.vbuckets {
            _ if interest.users - interest.relays > 1 => Vec::new(),
            Some(vbuckets) => vbuckets.iter().copied().map(Some).collect(),
            None => vec![None],
        }
    }

    fn next_generation(&mut self) -> u32 {
        self.generation = self.generation.wrapping_add(1);
        self.generation
    }

    /// Records that a local subscription with this interest has opened. If it is the first one, the node asks other
    /// nodes to relay the matching messages.
    pub(crate) fn add_reader(&mut self, id: InterestId) {
        let interest = self.at_mut(id);
        interest.readers += 1;
        if interest.readers == 1 {
            let want = Want::Begun(WantId::new(id, interest.generation), InterestKey::clone(&interest.key));
            self.wants.push(want);
        }
    }

    /// Records that a local subscription with this interest has closed. If it was the last one, the node asks other
    /// nodes to stop relaying the matching messages.
    pub(crate) fn remove_reader(&mut self, id: InterestId) {
        // When the last subscription ends, the interest gets a new [`WantId`]. So a late confirmation of the old relay
        // request cannot be mistaken for that of a new request.
        let next = self.next_generation();
        let interest = self.at_mut(id);
        interest.readers -= 1;
        if interest.readers == 0 {
            interest.is_confirmed = false;
            interest.refusal = None;
            let generation = std::mem::replace(&mut interest.generation, next);
            self.wants.push(Want::Ended(WantId::new(id, generation)));
        }
    }

    /// The interest that the shard has sent to leaders. `None` if the shard has withdrawn it in the meantime.
    pub(crate) fn of_want(&self, want: WantId) -> Option<InterestId> {
        #[expect(clippy::cast_possible_truncation, reason = "the lower half is the place in the table")]
        let id = InterestId(want.0 as u32);
        let interest = self.table.get(id.0 as usize)?;
        (WantId::new(id, interest.generation) == want).then_some(id)
    }

    /// Adds one user (a subscription or a relay) to the interest with these patterns and key_partitions. Creates the
    /// interest if necessary. `tail` is the sequence number of the feed's next block.
    pub(crate) fn acquire(&mut self, key: InterestKey, tail: BlockSeq) -> InterestId {
        let key = Arc::new(key);
        let hashed = Hashed::of(key.clone());
        if let Some(id) = self.by_key.get(&hashed).copied() {
            self.at_mut(id).users += 1;
            return id;
        }
        let new = Interest::new(key.clone(), self.vbuckets);
        let has_room = |token| self.by_token.get(token).is_none_or(|listed| listed.len() < TOKEN_INTERESTS_MAX);
        let is_by_token = !new.tokens.is_empty() && new.tokens.iter().all(has_room);
        self.serial += 1;
        let serial = self.serial;
        let interest = Interest { serial, generation: self.next_generation(), is_by_token, since: tail, ..new };
        let is_match_all = interest.is_match_all();
        #[expect(clippy::cast_possible_truncation, reason = "subscriptions are bounded far below u32::MAX")]
        let id = InterestId(self.table.insert(interest) as u32);
        if is_match_all {
            self.match_all.push(id);
        } else if is_by_token {
            for token in self.at(id).tokens.clone() {
                self.by_token.entry(token).or_default().push(id);
            }
        } else {
            key.patterns.iter().for_each(|pattern| self.index.insert(pattern, id));
        }
        self.by_key.insert(hashed, id);
        id
    }

    /// Removes one user (a subscription or a relay) from an interest. When no user is left, removes the interest.
    pub(crate) fn release(&mut self, id: InterestId) {
        let interest = self.at_mut(id);
        interest.users -= 1;
        if interest.users > 0 {
            return;
        }
        let interest = self.table.remove(id.0 as usize);
        self.by_key.remove(&Hashed::of(interest.key.clone()));
        if interest.is_match_all() {
            self.match_all.retain(|other| *other != id);
        } else if interest.is_by_token {
            for token in &interest.tokens {
                let Some(listed) = self.by_token.get_mut(token) else { unreachable!("{id:?} is not listed") };
                listed.retain(|other| *other != id);
                if listed.is_empty() {
                    self.by_token.remove(token);
                }
            }
        } else {
            for pattern in &interest.key.patterns {
                self.index.remove(pattern, id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_visits_one_interest_among_many_with_its_pattern_or_its_key_partition() {
        for users in [100, 1_000, 10_000] {
            let mut interests = Interests::new(VBucketCount::new(4).unwrap());
            let mut add = |pattern: String, partition: String| {
                interests.acquire(InterestKey::parse(&[pattern.into()], &[partition.into()]).unwrap(), BlockSeq(0))
            };
            let ids: Vec<_> = (0..users)
                .map(|user| [add("*".into(), format!("p{user}")), add(format!("k{user}"), "all".into())])
                .collect();
            for user in [0, users - 1] {
                let mut found = Vec::new();
                interests.find(b"chat", format!("p{user}").as_bytes(), true, &mut found);
                interests.find(format!("k{user}").as_bytes(), b"all", true, &mut found);
                assert_eq!(found, ids[user]);
            }
            ids.into_iter().flatten().for_each(|id| interests.release(id));
            assert!(interests.by_token.is_empty() && interests.index.is_empty());
        }
    }
}
