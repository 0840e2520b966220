//! The known addresses of nodes, and the order to try them in. This module does no I/O.
//!
//! Some addresses come from the application, others from the cluster map. An address from the map, such as a
//! container's host name, may be unreachable for this client. So a failed address moves to the end of the order, for a
//! backoff time that doubles with each failure. The client still tries it last, because all other addresses may fail
//! too.
//!
//! An address from the map can also lead to another cluster, as a loopback address does on another machine. So only the given
//! addresses decide which cluster is the client's. At any other address, a connection must first prove its cluster.
//!
//! An address is *near* when its node is in the client's zone. It comes first, unless it has failed since its last answer.
//!
//! Only an answer to a call resets the backoff. A successful connect is not enough, because the kernel completes TCP
//! handshakes even for a paused node.

use std::sync::Arc;
use std::time::Duration;

use broky_proto::id::ClusterId;
use tokio::time::Instant;

/// After a failure, an address moves to the end of the connection order for some time. The time starts at `SHUN_FIRST`,
/// and doubles with each failure up to `SHUN_MAX`.
const SHUN_FIRST: Duration = Duration::from_millis(500);
const SHUN_MAX: Duration = Duration::from_secs(30);

/// The known addresses of nodes.
#[derive(Debug)]
pub(super) struct Addresses {
    all: Vec<Known>,
    /// The address of the node that is set aside.
    aside: Option<Arc<str>>,
    /// The cluster of the latest map.
    pub(super) cluster: Option<ClusterId>,
}

#[derive(Debug)]
struct Known {
    address: Arc<str>,
    /// Whether the application passed the address to the client. Such an address is never removed.
    is_given: bool,
    /// Whether a node has answered a call at this address.
    is_proven: bool,
    /// Number of failures since the last answer from this address.
    failures: u32,
    shunned_until: Option<Instant>,
    is_near: bool,
    /// The time limit of the latest probe of a near address.
    probed_until: Option<Instant>,
}

impl Known {
    fn new(address: Arc<str>, is_given: bool) -> Self {
        Self {
            address,
            is_given,
            is_proven: false,
            failures: 0,
            shunned_until: None,
            is_near: false,
            probed_until: None,
        }
    }

    fn is_preferred(&self) -> bool {
        self.is_near && self.failures == 0
    }

    fn is_shunned(&self, now: Instant) -> bool {
        self.shunned_until.is_some_and(|until| now < until)
    }
}

impl Addresses {
    pub(super) fn new(given: Vec<Arc<str>>) -> Self {
        Self { all: given.into_iter().map(|address| Known::new(address, true)).collect(), aside: None, cluster: None }
    }

    /// Adds the addresses of a new cluster map. Removes addresses of earlier maps that the new map does not list.
    pub(super) fn learn(&mut self, listed: &[Arc<str>], near: &[&str]) {
        self.all.retain(|known| known.is_given || listed.contains(&known.address));
        for address in listed {
            if self.find(address).is_none() {
                self.all.push(Known::new(Arc::clone(address), false));
            }
        }
        self.all.iter_mut().for_each(|known| known.is_near = near.contains(&&*known.address));
    }

    /// The cluster that a new connection to this address must prove. `None` for a given address.
    pub(super) fn required_cluster(&self, address: &str) -> Option<ClusterId> {
        self.cluster.filter(|_| !self.find(address).is_some_and(|known| known.is_given))
    }

    /// Notes the node that the latest map has set aside. It does not count as near.
    pub(super) fn set_aside(&mut self, aside: Option<&str>) {
        self.aside = aside.map(Arc::from);
        self.all.iter_mut().for_each(|known| known.is_near &= aside != Some(&*known.address));
    }

    /// Whether another address is worth a try, because it is nearer, or because the node at `address` is set aside.
    pub(super) fn has_better(&self, address: &str) -> bool {
        let has_other = self.all.iter().any(|known| *known.address != *address && known.failures == 0);
        self.has_nearer(address) || self.aside.as_deref() == Some(address) && has_other
    }

    /// Whether `address` is outside the client's zone, while an address inside is worth a try.
    fn has_nearer(&self, address: &str) -> bool {
        self.all.iter().any(Known::is_preferred) && !self.is_near(address)
    }

    /// Like [`Addresses::has_nearer`], but the address inside must have answered.
    pub(super) fn has_proven_nearer(&self, address: &str) -> bool {
        self.all.iter().any(|known| known.is_preferred() && known.is_proven) && !self.is_near(address)
    }

    /// The near addresses to probe for a stream at `address`. Returns each address once in `limit`.
    pub(super) fn take_probes(&mut self, address: &str, now: Instant, limit: Duration) -> Vec<Arc<str>> {
        if self.is_near(address) || self.has_proven_nearer(address) {
            return Vec::new();
        }
        let is_due = |known: &&mut Known| known.is_near && known.probed_until.is_none_or(|until| until <= now);
        let begin = |known: &mut Known| {
            known.probed_until = Some(now + limit);
            Arc::clone(&known.address)
        };
        self.all.iter_mut().filter(is_due).map(begin).collect()
    }

    fn is_near(&self, address: &str) -> bool {
        self.find(address).is_some_and(|known| known.is_near)
    }

    /// Records that a connection attempt to this address failed, or that a stream to it broke or went silent.
    pub(super) fn handle_failure(&mut self, address: &str, now: Instant) {
        let Some(known) = self.all.iter_mut().find(|known| *known.address == *address) else { return };
        // All streams to a failed node break together. Count them as one failure.
        if known.is_shunned(now) {
            return;
        }
        let time = SHUN_FIRST.saturating_mul(1 << known.failures.min(10)).min(SHUN_MAX);
        known.failures = known.failures.saturating_add(1);
        known.shunned_until = Some(now + time);
    }

    /// Records that a node answered a call at this address.
    pub(super) fn handle_answer(&mut self, address: &str) {
        if let Some(known) = self.all.iter_mut().find(|known| *known.address == *address) {
            *known = Known {
                is_proven: true,
                is_near: known.is_near,
                ..Known::new(Arc::clone(&known.address), known.is_given)
            };
        }
    }

    /// Whether an address is known and has not failed recently.
    pub(super) fn is_trusted(&self, address: &str, now: Instant) -> bool {
        self.find(address).is_some_and(|known| !known.is_shunned(now))
    }

    /// Every address, in this order:
    ///
    /// - `wanted`, unless it failed recently
    /// - near addresses without a failure
    /// - addresses that the application gave, or that have answered before
    /// - other addresses
    /// - the node that is set aside
    /// - addresses that failed recently
    /// - `avoid`
    ///
    /// Within each group the order is random.
    pub(super) fn order(
        &self,
        wanted: Option<&str>,
        avoid: Option<&str>,
        now: Instant,
        mut random: impl FnMut() -> u64,
    ) -> Vec<Arc<str>> {
        let rank = |known: &Known| {
            let is_shunned = known.is_shunned(now);
            if avoid == Some(&*known.address) {
                return 6;
            }
            match (is_shunned, known.is_given || known.is_proven) {
                (true, _) => 5,
                (false, _) if wanted == Some(&*known.address) => 0,
                (false, _) if self.aside.as_ref() == Some(&known.address) => 4,
                (false, _) if known.is_preferred() => 1,
                (false, true) => 2,
                (false, false) => 3,
            }
        };
        let mut keyed: Vec<(u8, u64, &Arc<str>)> =
            self.all.iter().map(|known| (rank(known), random(), &known.address)).collect();
        keyed.sort_unstable();
        keyed.into_iter().map(|(.., address)| Arc::clone(address)).collect()
    }

    fn find(&self, address: &str) -> Option<&Known> {
        self.all.iter().find(|known| *known.address == *address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses(given: &[&str], learnt: &[&str]) -> Addresses {
        let list = |names: &[&str]| names.iter().map(|name| Arc::from(*name)).collect::<Vec<Arc<str>>>();
        let mut addresses = Addresses::new(list(given));
        addresses.learn(&list(learnt), &[]);
        addresses
    }

    fn order(addresses: &Addresses, wanted: Option<&str>, avoid: Option<&str>, now: Instant) -> Vec<String> {
        let mut count = 0;
        let random = || {
            count += 1;
            count
        };
        addresses.order(wanted, avoid, now, random).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn avoided_address_comes_last_and_the_wanted_one_first() {
        let now = Instant::now();
        let addresses = addresses(&["a:1", "b:1"], &["c:1", "a:1"]);
        assert_eq!(order(&addresses, Some("c:1"), Some("a:1"), now), ["c:1", "b:1", "a:1"]);
        assert_eq!(order(&addresses, None, None, now), ["a:1", "b:1", "c:1"]);
    }

    #[test]
    fn node_that_is_aside_is_used_only_when_it_is_wanted_or_the_others_have_failed() {
        let now = Instant::now();
        let mut addresses = addresses(&["a:1"], &["b:1"]);
        addresses.set_aside(Some("a:1"));
        assert!(addresses.has_better("a:1"));
        assert_eq!(order(&addresses, None, None, now), ["b:1", "a:1"]);
        assert_eq!(order(&addresses, Some("a:1"), None, now), ["a:1", "b:1"]);
        addresses.handle_failure("b:1", now);
        assert!(!addresses.has_better("a:1"));
        assert_eq!(order(&addresses, None, None, now), ["a:1", "b:1"]);
    }

    #[test]
    fn failed_address_comes_late_for_a_time_that_doubles() {
        let mut now = Instant::now();
        let mut addresses = addresses(&["a:1", "b:1"], &["c:1"]);
        for time in [500, 1_000, 2_000] {
            addresses.handle_failure("a:1", now);
            addresses.handle_failure("a:1", now);
            assert!(!addresses.is_trusted("a:1", now));
            assert_eq!(order(&addresses, Some("a:1"), None, now), ["b:1", "c:1", "a:1"]);
            now += Duration::from_millis(time - 1);
            assert!(!addresses.is_trusted("a:1", now));
            now += Duration::from_millis(1);
            assert!(addresses.is_trusted("a:1", now));
        }
        for _ in 0..40 {
            addresses.handle_failure("a:1", now);
            now += SHUN_MAX;
            assert!(addresses.is_trusted("a:1", now));
        }
    }

    #[test]
    fn answer_clears_failures() {
        let now = Instant::now();
        let mut addresses = addresses(&["a:1"], &["c:1", "b:1"]);
        addresses.handle_failure("b:1", now);
        addresses.handle_answer("b:1");
        assert_eq!(order(&addresses, None, None, now), ["a:1", "b:1", "c:1"], "it has answered, c has not");
    }

    #[test]
    fn learnt_addresses_are_forgotten_and_given_ones_are_not() {
        let now = Instant::now();
        let mut addresses = addresses(&["a:1"], &["b:1"]);
        addresses.learn(&[Arc::from("c:1")], &[]);
        assert_eq!(order(&addresses, None, None, now), ["a:1", "c:1"]);
        assert!(!addresses.is_trusted("b:1", now));
    }

    #[test]
    fn near_address_comes_first_until_it_fails_and_again_after_an_answer() {
        let mut addresses = Addresses::new(vec!["a:1".into()]);
        addresses.learn(&["a:1".into(), "b:1".into()], &["b:1"]);
        assert_eq!(order(&addresses, None, None, Instant::now()), ["b:1", "a:1"]);
        addresses.handle_failure("b:1", Instant::now());
        let later = Instant::now() + SHUN_MAX;
        assert_eq!(order(&addresses, None, None, later), ["a:1", "b:1"]);
        assert_eq!([1, 2].map(|_| addresses.take_probes("a:1", later, SHUN_MAX).len()), [1, 0]);
        addresses.handle_answer("b:1");
        assert_eq!(["a:1", "b:1"].map(|address| addresses.has_proven_nearer(address)), [true, false]);
    }
}
