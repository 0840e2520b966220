//! Counts the distinct *situations* that runs have reached. More seeds prove little when they only repeat situations.
//!
//! A situation describes one accident or recovery in a few words, such as `recovery copies=2 tails=different ...`. Each
//! [`Kind`] has a fixed list of properties, and each property has a few values. So the set of situations is closed, and
//! one bit stands for each. [`describe`] reads the values from the world.

mod describe;

/// The name of a property, and its values.
type Property = (&'static str, &'static [&'static str]);

const NODES: Property = ("nodes", &["1", "2", "3", "4", "5+"]);
const COPIES: Property = ("copies", &["0", "1", "2", "3+"]);
const TAILS: Property = ("tails", &["equal", "different"]);
const LOAD: Property = ("load", &["pushes", "groups", "shop", "desk", "mqtt"]);
/// A vbucket is in recovery from the start of a new lineage until the lineage commits a message.
const DURING: Property = ("during", &["service", "recovery"]);

/// A long run must reach a situation with all words of each line.
///
/// `log=earlier-group` is not among them. A founding is one step here, and takes each known node along. `control-sim` has the
/// founder that was left behind.
const REQUIRED: [&str; 21] = [
    "re-founding nodes=3 survivors=1 log=newest",
    "re-founding nodes=3 survivors=1 log=behind",
    "re-founding nodes=5+ survivors=1",
    "re-founding nodes=5+ survivors=2",
    "re-founding founder=learner",
    "re-founding map=gossiped",
    "re-founding during=recovery",
    "new-cluster nodes=3",
    "loss cause=deaths copies=0",
    "loss saved=some",
    "loss during=recovery",
    "recovery tails=different",
    "recovery best=leader load=groups",
    "recovery best=leader load=shop",
    "recovery best=leader load=desk",
    "recovery best=leader load=mqtt",
    "death role=leader copies=0 during=recovery",
    "death end=silent majority=lost",
    "election copies=1",
    "start file=recent stale=some",
    "start file=used",
];

/// The kind of event that a situation describes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Survivors replace a raft group that has lost its majority.
    Refounding,
    /// Nodes found a cluster after all members have died.
    NewCluster,
    /// A vbucket begins a new lineage.
    Loss,
    /// A leader opens a new lineage with the best copy.
    Recovery,
    Death,
    Election,
    /// A process starts with a saved file.
    Start,
}

impl Kind {
    const ALL: [Self; 7] =
        [Self::Refounding, Self::NewCluster, Self::Loss, Self::Recovery, Self::Death, Self::Election, Self::Start];

    fn name(self) -> &'static str {
        match self {
            Self::Refounding => "re-founding",
            Self::NewCluster => "new-cluster",
            Self::Loss => "loss",
            Self::Recovery => "recovery",
            Self::Death => "death",
            Self::Election => "election",
            Self::Start => "start",
        }
    }

    fn properties(self) -> &'static [Property] {
        match self {
            Self::Refounding => &[
                NODES,
                ("survivors", &["1", "2", "3+"]),
                ("log", &["newest", "behind", "earlier-group"]),
                ("founder", &["voter", "learner"]),
                ("map", &["logged", "gossiped"]),
                ("storage", &["memory", "folder"]),
                DURING,
            ],
            Self::NewCluster => &[NODES, DURING],
            Self::Loss => {
                &[("cause", &["deaths", "re-founding"]), COPIES, TAILS, ("saved", &["none", "some"]), DURING, LOAD]
            }
            Self::Recovery => &[COPIES, TAILS, ("best", &["none", "leader", "follower"]), LOAD],
            Self::Death => &[
                ("end", &["killed", "silent", "stopped"]),
                ("role", &["leader", "holder", "none"]),
                COPIES,
                ("majority", &["kept", "lost"]),
                DURING,
            ],
            Self::Election => &[COPIES, DURING, LOAD],
            Self::Start => &[
                ("file", &["recent", "used", "foreign"]),
                ("complete", &["none", "some"]),
                ("stale", &["none", "some"]),
                DURING,
            ],
        }
    }

    /// The number of possible situations of this kind.
    fn size(self) -> usize {
        self.properties().iter().map(|(_, values)| values.len()).product()
    }

    fn first_bit(self) -> usize {
        Self::ALL.into_iter().take_while(|kind| *kind != self).map(Self::size).sum()
    }

    /// The words of the situation with this number within its kind.
    fn words(self, mut number: usize) -> String {
        self.properties().iter().fold(self.name().to_owned(), |words, (name, values)| {
            let value = values[number % values.len()];
            number /= values.len();
            format!("{words} {name}={value}")
        })
    }
}

/// A set of situations.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Situations([u128; 16]);

impl Situations {
    /// The number of distinct situations.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.0.iter().map(|bits| bits.count_ones()).sum()
    }

    /// Describes each situation in one line.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        let all = Kind::ALL.into_iter().flat_map(|kind| (0..kind.size()).map(move |number| (kind, number)));
        let reached = all.enumerate().filter(|(bit, _)| self.0[bit / 128] & (1 << (bit % 128)) != 0);
        reached.map(|(_, (kind, number))| kind.words(number)).collect()
    }

    /// The situations that a long run must reach, and that this set lacks.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        let lines = self.lines();
        let has_words = |line: &str, words: &str| words.split(' ').all(|word| line.split(' ').any(|it| it == word));
        REQUIRED.into_iter().filter(|words| !lines.iter().any(|line| has_words(line, words))).collect()
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(bits, more)| *bits |= more);
    }

    /// Adds the situation with these values, in the order of [`Kind::properties`].
    fn note(&mut self, kind: Kind, values: &[&str]) {
        assert_eq!(values.len(), kind.properties().len(), "{values:?} do not describe a {}", kind.name());
        let digits = kind.properties().iter().zip(values).rev();
        let number = digits.fold(0, |number, ((_, known), value)| {
            number * known.len() + known.iter().position(|it| it == value).unwrap()
        });
        let bit = kind.first_bit() + number;
        self.0[bit / 128] |= 1 << (bit % 128);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_situation_counts_once() {
        let mut situations = Situations::default();
        for copies in ["1", "2", "1"] {
            situations.note(Kind::Election, &[copies, "service", "shop"]);
        }
        let lines = ["election copies=1 during=service load=shop", "election copies=2 during=service load=shop"];
        assert_eq!(situations.lines(), lines);
        assert_eq!(situations.missing().len(), REQUIRED.len() - 1);
    }

    #[test]
    fn full_set_has_every_required_situation() {
        assert_eq!(Situations([u128::MAX; 16]).missing(), [""; 0]);
    }
}
