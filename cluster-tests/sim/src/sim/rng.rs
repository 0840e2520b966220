//! Random numbers from a seed. Each part of the simulator (*concern*), such as the network, has its own stream of
//! numbers. So when a code change makes one part draw more numbers, the other parts still get the same ones.

use std::time::Duration;

/// A stream of random numbers. The same seed and name give the same numbers.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// The stream for one concern, for example `"network"`.
    pub fn stream(seed: u64, concern: &str) -> Self {
        let hash = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        let mut rng = Self(concern.bytes().fold(seed ^ 0xcbf2_9ce4_8422_2325, hash));
        // Discard the first number. Removing this step would change the run of every seed.
        rng.next();
        rng
    }

    /// SplitMix64, by Sebastiano Vigna.
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number from 0 to `end - 1`.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.next() % end.max(1)
    }

    /// A number from `from` to `to`, both included.
    pub(crate) fn between(&mut self, from: u64, to: u64) -> u64 {
        from + self.below(to.saturating_sub(from) + 1)
    }

    /// True `per_mille` times in a thousand.
    pub(crate) fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// A random element of `from`. `None` if `from` is empty.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        let at = self.below(from.len() as u64);
        from.get(usize::try_from(at).unwrap_or_default()).copied()
    }

    /// A random duration that averages about `mean`. Short durations are frequent, and none exceeds 3.5 times `mean`.
    ///
    /// The function uses only integers. Floating-point results can differ between machines, and a seed must give the
    /// same run everywhere.
    pub(crate) fn around(&mut self, mean: Duration) -> Duration {
        let nanos = u64::try_from(mean.as_nanos()).unwrap_or(u64::MAX);
        let tosses = u64::from((self.next() | 1 << 5).trailing_zeros());
        Duration::from_nanos(nanos.saturating_mul(tosses) / 2 + self.below(nanos + 1))
    }

    /// A random duration from `from` to `to`, both included.
    pub(crate) fn within(&mut self, from: Duration, to: Duration) -> Duration {
        let nanos = |it: Duration| u64::try_from(it.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.between(nanos(from), nanos(to)))
    }
}
