//! `--weight`: the share of each instance, for canary releases.

use broky_flags::fanout::Weight;

/// All weights, in the order in which `--weight` lists them.
#[derive(Clone, Default, Debug)]
pub(crate) struct Weights(pub(crate) Vec<Weight>);

impl Weights {
    /// The weight of an instance: that of the first pattern that matches, or 1.
    pub(crate) fn of(&self, instance: &str) -> u32 {
        let matches = |weight: &&Weight| match weight.pattern.strip_suffix('*') {
            Some(prefix) => instance.starts_with(prefix),
            None => instance == weight.pattern,
        };
        self.0.iter().find(matches).map_or(1, |weight| weight.weight)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `--weight` sets each instance's share of the records.
    #[test]
    fn first_matching_pattern_sets_the_weight() {
        let weights = Weights("one=7,canary-*=5,*=95".split(',').map(|text| text.parse().unwrap()).collect());
        assert_eq!(["one", "one2", "canary-", "canary-3"].map(|id| weights.of(id)), [7, 95, 5, 5]);
        assert_eq!(Weights::default().of("one"), 1);
    }
}
