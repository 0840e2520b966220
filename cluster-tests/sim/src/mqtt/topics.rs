//! The topics and filters of the model clients. All lie below one root, which the driver chooses.

pub(super) const GAPS: &str = "$broky/gaps";
/// The name of the shared subscription. The name of its consumer group begins with it.
pub(crate) const SHARE: &str = "mqtt";
/// Some connections may not read this topic.
pub(super) const GUARDED: Topic = Topic::Plain(2);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Topic {
    Plain(u64),
    /// Only the session with this number writes the value, with QoS 2. So the order of its messages is known.
    Value(u64),
    Will,
    Job(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Filter {
    Gaps,
    AllPlain,
    OnePlain(u64),
    Values,
    Wills,
    SharedJobs,
}

impl Topic {
    pub(super) fn text(self, root: &str) -> String {
        match self {
            Self::Plain(number) => format!("{root}/plain/{number}"),
            Self::Value(number) => format!("{root}/value/{number}"),
            Self::Will => format!("{root}/will"),
            Self::Job(number) => format!("{root}/job/{number}"),
        }
    }
}

impl Filter {
    pub(super) fn text(self, root: &str) -> String {
        match self {
            Self::Gaps => GAPS.to_owned(),
            Self::AllPlain => format!("{root}/plain/+"),
            Self::OnePlain(number) => Topic::Plain(number).text(root),
            Self::Values => format!("{root}/value/#"),
            Self::Wills => format!("{root}/will/#"),
            Self::SharedJobs => format!("$share/{SHARE}/{root}/job/+"),
        }
    }

    pub(super) fn qos(self) -> u8 {
        if matches!(self, Self::OnePlain(0) | Self::SharedJobs) { 1 } else { 2 }
    }

    pub(super) fn matches(self, topic: Topic) -> bool {
        match topic {
            Topic::Plain(number) => self == Self::AllPlain || self == Self::OnePlain(number),
            Topic::Value(_) => self == Self::Values,
            Topic::Will => self == Self::Wills,
            Topic::Job(_) => self == Self::SharedJobs,
        }
    }
}
