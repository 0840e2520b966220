//! Decides which records the groups of a node may store, from the answers of the other nodes.
//!
//! These answers serve only clusters with nodes of broky 0.5 or older. A newer kind of record asks the cluster's feature level.
//!
//! Any node can become a group's coordinator, so a group may store only records that all nodes read.

use broky_proto::error::Refusal;
use broky_proto::v1::ErrorCode;

use super::Answer;
use crate::record::{JOBS_VERSION, QUEUES_VERSION, TABLE_VERSION};

/// The kinds of records that the cluster reads. No flag becomes false again, because such records may exist by then.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Versions {
    /// Whether all living nodes know backlogs. Broky 0.2 answers no round.
    pub knows_backlogs: bool,
    /// Whether all nodes read tables of positions. A dead node may return with an older version.
    pub knows_tables: bool,
    /// Whether the nodes know the terms of messages, requests for jobs, and saved states.
    pub jobs: Support,
    /// Whether the nodes know enqueued jobs, and rates.
    pub queues: Support,
}

/// Whether the nodes know a feature.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Support {
    /// A living node has not answered yet. Broky 0.2 never does.
    #[default]
    Unknown,
    /// The present process of a node has an older version.
    Partial,
    /// All nodes know the feature.
    All,
}

impl Support {
    /// Checks that a request may use a feature of broky 0.4.
    ///
    /// # Errors
    /// A node may be too old for it.
    pub fn check(self) -> Result<(), Refusal> {
        self.check_version("0.4.0")
    }

    /// Like [`Support::check`], for enqueued jobs and rates.
    pub(crate) fn check_queues(self) -> Result<(), Refusal> {
        self.check_version("0.5.0")
    }

    fn check_version(self, version: &str) -> Result<(), Refusal> {
        let (code, cause) = match self {
            Self::All => return Ok(()),
            Self::Partial => (ErrorCode::Unimplemented, "a node has an older version"),
            Self::Unknown => (ErrorCode::NotReady, "a node has an older version, or does not answer"),
        };
        Err(Refusal::new(code, format!("this needs version {version} at all nodes, but {cause}")))
    }

    /// Applies the answers for a feature with this version of records. `is_sure` says whether a node has found `All`.
    fn handle_answers(
        &mut self,
        living: &[Option<&Answer>],
        dead: &[Option<&Answer>],
        version: u32,
        is_sure: fn(&Answer) -> bool,
    ) {
        let mut answers = living.iter().chain(dead).flatten();
        // A dead process may only be paused.
        if answers.clone().any(|answer| answer.records_version < version) {
            *self = Self::Partial;
        } else if !living.is_empty() && living.iter().all(Option::is_some) || answers.any(|answer| is_sure(answer)) {
            *self = Self::All;
        }
    }
}

impl Versions {
    /// The records of a cluster whose feature level is that of broky 0.6 or higher. It refuses older nodes, so it needs no answers.
    pub const ALL: Self = Self { knows_backlogs: true, knows_tables: true, jobs: Support::All, queues: Support::All };

    /// Applies the first answer of each living and each dead node's process, as far as it has answered.
    pub fn handle_answers(&mut self, living: &[Option<&Answer>], dead: &[Option<&Answer>]) {
        self.jobs.handle_answers(living, dead, JOBS_VERSION, |answer| answer.knows_jobs);
        self.queues.handle_answers(living, dead, QUEUES_VERSION, |answer| answer.knows_queues);
        let current = living.iter().flatten().filter(|answer| answer.records_version >= TABLE_VERSION);
        self.knows_backlogs |= !living.is_empty() && living.iter().all(Option::is_some);
        self.knows_tables |= !living.is_empty() && current.count() == living.len() + dead.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rounds::NodeRoom;

    #[test]
    fn tables_wait_for_silent_old_and_dead_nodes() {
        let room = NodeRoom { memory_bytes: 0, share_bytes: 0, used_bytes: 0, backlogs: 0 };
        let [old, new] = [0, TABLE_VERSION].map(|records_version| Answer {
            admitted: [].into(),
            keeps_grants: false,
            shares: Vec::new(),
            limits_in_shares: [].into(),
            rivals: [].into(),
            room,
            records_version,
            knows_jobs: false,
            knows_queues: false,
        });
        let mut versions = Versions::default();
        for (living, knows_backlogs, knows_tables) in [
            (vec![], false, false),
            (vec![Some(&new), None], false, false),
            (vec![Some(&new), Some(&old)], true, false),
            (vec![Some(&new)], true, false),
            (vec![Some(&new), Some(&new)], true, true),
            (vec![Some(&new), None], true, true),
        ] {
            versions.handle_answers(&living, &vec![None; 2 - living.len()]);
            assert_eq!(versions, Versions { knows_backlogs, knows_tables, ..versions }, "{living:?}");
        }
    }

    #[test]
    fn jobs_wait_for_each_older_process_but_for_no_unknown_dead_one() {
        let room = NodeRoom { memory_bytes: 0, share_bytes: 0, used_bytes: 0, backlogs: 0 };
        let answers =
            [(0, false), (JOBS_VERSION, false), (JOBS_VERSION, true)].map(|(records_version, knows_jobs)| Answer {
                admitted: [].into(),
                keeps_grants: false,
                shares: Vec::new(),
                limits_in_shares: [].into(),
                rivals: [].into(),
                room,
                records_version,
                knows_jobs,
                knows_queues: false,
            });
        let [old, new, sure] = answers.each_ref().map(Some);
        for (living, dead, expected) in [
            ([new, None], None, Support::Unknown),
            ([sure, None], None, Support::All),
            ([sure, old], None, Support::Partial),
            ([new, new], old, Support::Partial),
            ([new, new], None, Support::All),
        ] {
            let mut versions = Versions::default();
            versions.handle_answers(&living, &[dead]);
            assert_eq!(versions.jobs, expected, "{living:?} {dead:?}");
        }
    }
}
