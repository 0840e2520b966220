//! `--weight`: the share of each instance, for canary releases.

use std::str::FromStr;

/// The largest weight of a group's member.
const WEIGHT_MAX: u32 = 10_000;

/// The weight of the instances whose ids match `pattern`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Weight {
    /// An exact instance id, or a prefix followed by `*`.
    pattern: String,
    weight: u32,
}

impl FromStr for Weight {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (pattern, weight) = text.rsplit_once('=').ok_or("use ID=WEIGHT, such as canary-*=5")?;
        let weight = weight.parse().ok().filter(|weight| (1..=WEIGHT_MAX).contains(weight));
        let weight = weight.ok_or_else(|| format!("a weight is a number from 1 to {WEIGHT_MAX}"))?;
        Ok(Self { pattern: pattern.to_owned(), weight })
    }
}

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

    /// Requirement CF-19 of fanout: `--weight` sets each instance's share of the records.
    #[test]
    fn first_matching_pattern_sets_the_weight() {
        let weights = Weights("one=7,canary-*=5,*=95".split(',').map(|text| text.parse().unwrap()).collect());
        assert_eq!(["one", "one2", "canary-", "canary-3"].map(|id| weights.of(id)), [7, 95, 5, 5]);
        assert_eq!(Weights::default().of("one"), 1);
        for wrong in ["", "5", "a=", "a=0", "a=10001", "a=-1"] {
            assert!(wrong.parse::<Weight>().is_err(), "{wrong}");
        }
    }
}
