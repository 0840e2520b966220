//! Counts named cases, to show that the rules have judged each of them.

use std::fmt;
use std::marker::PhantomData;

/// A set of `N` cases.
pub trait Cases<const N: usize> {
    const NAMES: [&str; N];

    /// The place of this case in [`Cases::NAMES`].
    fn index(self) -> usize;
}

/// One count for each case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tally<C, const N: usize>([u64; N], PhantomData<C>);

impl<C: Cases<N>, const N: usize> Tally<C, N> {
    /// The names of the cases that have never occurred.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        C::NAMES.into_iter().zip(self.0).filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(sum, more)| *sum += more);
    }

    pub(super) fn count(&mut self, case: C) {
        self.count_if(case, true);
    }

    pub(super) fn count_if(&mut self, case: C, has_occurred: bool) {
        self.0[case.index()] += u64::from(has_occurred);
    }
}

impl<C, const N: usize> Default for Tally<C, N> {
    fn default() -> Self {
        Self([0; N], PhantomData)
    }
}

impl<C: Cases<N>, const N: usize> fmt::Display for Tally<C, N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = C::NAMES.into_iter().zip(self.0).map(|(name, count)| format!("{count} {name}")).collect();
        f.write_str(&counts.join(", "))
    }
}
