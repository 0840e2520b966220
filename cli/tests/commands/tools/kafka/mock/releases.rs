//! The APIs of the mock, and their versions in each release of Kafka.

use std::ops::RangeInclusive;

/// An API, with its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Api {
    Fetch = 1,
    ListOffsets = 2,
    Metadata = 3,
    SaslHandshake = 17,
    Versions = 18,
    OffsetForLeaderEpoch = 23,
    SaslAuthenticate = 36,
}

impl Api {
    pub(super) const ALL: [Self; 7] = [
        Self::Fetch,
        Self::ListOffsets,
        Self::Metadata,
        Self::SaslHandshake,
        Self::Versions,
        Self::OffsetForLeaderEpoch,
        Self::SaslAuthenticate,
    ];

    pub(super) fn is_flexible(self, version: i64) -> bool {
        match self {
            Self::Fetch => version >= 12,
            Self::ListOffsets => version >= 6,
            Self::Metadata => version >= 9,
            Self::SaslHandshake => false,
            Self::Versions => version >= 3,
            Self::OffsetForLeaderEpoch => version >= 4,
            Self::SaslAuthenticate => version >= 2,
        }
    }

    /// The versions that the mock can read and write. The releases advertise more.
    pub(super) fn implemented(self) -> RangeInclusive<i64> {
        match self {
            Self::Fetch => 4..=13,
            Self::ListOffsets => 2..=6,
            Self::Metadata => 4..=12,
            Self::SaslHandshake => 1..=1,
            Self::Versions => 0..=3,
            Self::OffsetForLeaderEpoch => 0..=4,
            Self::SaslAuthenticate => 0..=2,
        }
    }
}

/// A release of Kafka.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Default, Debug)]
pub(crate) enum Release {
    /// Metadata has no leader epochs.
    V0_11,
    /// No version is flexible.
    V2_3,
    /// Topics have no ids.
    V2_7,
    /// Metadata has topic ids, but Fetch has none.
    V3_0,
    #[default]
    V3_9,
    /// The oldest versions are removed (KIP-896).
    V4_0,
}

impl Release {
    pub(crate) const ALL: [Self; 6] = [Self::V0_11, Self::V2_3, Self::V2_7, Self::V3_0, Self::V3_9, Self::V4_0];

    /// The versions that a broker accepts. Empty when the release lacks the API.
    pub(super) fn versions(self, api: Api) -> RangeInclusive<i64> {
        let (min_of_4_0, max_by_release) = match api {
            Api::Fetch => (4, [5, 11, 12, 12, 17, 17]),
            Api::ListOffsets => (1, [2, 5, 5, 7, 9, 10]),
            Api::Metadata => (0, [4, 8, 9, 11, 12, 13]),
            Api::SaslHandshake => (0, [0, 1, 1, 1, 1, 1]),
            Api::Versions => (0, [1, 2, 3, 3, 4, 4]),
            Api::OffsetForLeaderEpoch => (2, [0, 3, 3, 4, 4, 4]),
            Api::SaslAuthenticate => (0, [-1, 1, 2, 2, 2, 2]),
        };
        (if self == Self::V4_0 { min_of_4_0 } else { 0 })..=max_by_release[self as usize]
    }
}
