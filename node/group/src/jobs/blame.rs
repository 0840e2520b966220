//! Decides whether a job has caused the death or the silence of its member. The same rules apply to takers.
//!
//! When a member dies or hangs with several jobs, any of them can be the cause. Each gets a *suspicion*, and uses no attempt.
//! One suspicion has no effect, because most deaths have other causes. From the second on, the job is a *suspect*, and each
//! further one narrows its [`Company`]. At last it runs alone, and its next failure is certain. Its earlier crashes as a
//! suspect then count too.
//!
//! **Invariant:** a job uses attempts only after a certain failure, and a deadly job causes at most `max_attempts` + 2 crashes.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::{Job, Jobs, Stage};
use crate::members::{Company, Member, Members};
use crate::pool::Key;

/// In a group with `max_attempts`, a job with this many suspicions is a suspect.
const SUSPECT: u8 = 2;
/// A suspect runs alone after at most this many further suspicions.
const NARROWINGS_MAX: u8 = 2;
/// The suspicions of a suspect that has failed for certain.
const PROVEN: u8 = u8::MAX;

/// Whether a job has caused the failure of its delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Blame {
    /// The member has not begun the job.
    None,
    /// The job is one of several that may have caused the failure.
    Suspect,
    /// The member has begun the job, and has not finished it.
    Certain,
}

impl Blame {
    /// The blame of each job when a member fails with this many jobs that it may have begun.
    pub(crate) fn among(jobs: usize) -> Self {
        if jobs == 1 || Bug::BlameAll.is_planted() { Self::Certain } else { Self::Suspect }
    }
}

impl Job {
    /// The jobs that a member may hold together with this one, in a group with this `max_attempts`.
    #[inline]
    pub(crate) fn company(&self, max_attempts: u32) -> Company {
        if self.suspicions < SUSPECT || max_attempts == 0 {
            return Company::Any;
        }
        let narrowings = self.suspicions - SUSPECT;
        let is_last = self.failures.saturating_add(u32::from(narrowings) + 1) >= max_attempts;
        if is_last || narrowings >= NARROWINGS_MAX || Bug::SuspectsStopQueue.is_planted() {
            Company::None
        } else if narrowings == 0 {
            Company::FewSuspects
        } else {
            Company::NoSuspects
        }
    }

    pub(super) fn count_blame(&mut self, blame: Blame) {
        match blame {
            Blame::None => {}
            Blame::Suspect => self.suspicions += u8::from(self.suspicions < SUSPECT + NARROWINGS_MAX),
            Blame::Certain if (SUSPECT..PROVEN).contains(&self.suspicions) => {
                let earlier = (self.suspicions - SUSPECT).min(NARROWINGS_MAX);
                self.failures = self.failures.saturating_add(u32::from(earlier) + 1);
                self.suspicions = PROVEN;
            }
            Blame::Certain => self.failures = self.failures.saturating_add(1),
        }
    }
}

impl Jobs {
    /// The blame of each of a member's jobs if the member dies now.
    pub(crate) fn blame_at_death(&self, member: Key<Member>, members: &Members) -> Blame {
        let Member { outstanding, hangs_on, has_unknown_work, .. } = members[member];
        if Bug::BlameTakenNeighbours.is_planted() && members[member].is_taker() {
            return Blame::Certain;
        }
        let first = self.first_held_by(member).map(|key| (self.all[key].vbucket, self.all[key].offset));
        Blame::among(outstanding + usize::from(has_unknown_work || hangs_on.is_some() && hangs_on != first))
    }

    /// The blame of a job that is late. Its member counts as running if it was heard within `silence`.
    pub(crate) fn blame_at_deadline(
        &self,
        now: Timestamp,
        key: Key<Job>,
        members: &Members,
        silence: Duration,
    ) -> Blame {
        let job = &self.all[key];
        let Some(run) = job.state.run() else { unreachable!("job {} is late, and {:?}", job.offset, job.state) };
        let is_begun = run.stage != Stage::Sent;
        let Some(holder) = job.runner() else {
            return if is_begun { Blame::Certain } else { Blame::Suspect };
        };
        let member = &members[holder];
        // A member that runs has given up this job alone. One that is blocked or paused is late with all.
        if is_begun && now.since(member.heard_at) < silence {
            return Blame::Certain;
        }
        let blame = self.blame_at_death(holder, members);
        if blame == Blame::Certain && !is_begun && run.company == Company::Any && member.may_lack_lease(job.lease) {
            return Blame::Suspect;
        }
        blame
    }
}
