//! Chooses the members for *suspects*: jobs that may have killed or blocked a member.
//!
//! Most suspects are healthy, and a member can have hundreds of handlers. So suspects run beside ordinary jobs, and each further
//! crash narrows their [`Company`]. A member begins with one suspect, and gets more for each that it finishes, as in TCP's slow start.
//!
//! Only a job that runs alone can be blamed for certain. A busy member never becomes idle by itself, so the group *reserves*
//! one: it gets no job until it holds none. A reservation ends after a time, because the member may run a job of hours. The
//! next one lasts twice as long. At most half of the members run a job alone.

use std::time::Duration;

use broky_proto::time::Timestamp;

use super::{Member, Members, Presence};
use crate::pool::Key;

/// Each finished suspect lets its member hold this many more.
const SUSPECTS_GROWTH: usize = 3;
/// The length of the first reservation for a suspect.
const RESERVATION_MIN: Duration = Duration::from_secs(5);

/// The jobs that a member may hold together with a job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Company {
    /// The job is no suspect.
    Any,
    /// Ordinary jobs, and a few suspects.
    FewSuspects,
    /// Only ordinary jobs.
    NoSuspects,
    /// The job runs alone.
    None,
}

/// The suspects of one member.
#[derive(Default)]
pub(super) struct Suspects {
    held: usize,
    /// The held ones that allow no other suspect, and those among them that allow no other job.
    apart: usize,
    alone: usize,
    /// The number that the member has finished since the latest crash in the group.
    finished: usize,
}

#[derive(Default)]
pub(super) struct Reservation {
    member: Option<Key<Member>>,
    /// The end of this reservation, or of the pause before the next one.
    until: Timestamp,
    length: Duration,
}

impl Suspects {
    pub(super) fn add(&mut self, company: Company) {
        self.held += usize::from(company != Company::Any);
        self.apart += usize::from(matches!(company, Company::NoSuspects | Company::None));
        self.alone += usize::from(company == Company::None);
    }

    pub(super) fn remove(&mut self, company: Company) {
        self.held -= usize::from(company != Company::Any);
        self.apart -= usize::from(matches!(company, Company::NoSuspects | Company::None));
        self.alone -= usize::from(company == Company::None);
    }
}

impl Member {
    /// Whether the member runs a job alone.
    pub(crate) fn is_isolated(&self) -> bool {
        self.suspects.alone > 0
    }

    /// Whether the member's present jobs allow a further one with this company.
    pub(crate) fn has_room_for(&self, company: Company) -> bool {
        let Suspects { held, apart, finished, .. } = self.suspects;
        match company {
            Company::Any => true,
            Company::FewSuspects => apart == 0 && held <= finished * SUSPECTS_GROWTH,
            Company::NoSuspects => held == 0,
            Company::None => self.outstanding == 0,
        }
    }
}

impl Members {
    /// The next member in the round robin that can have a suspect.
    pub(crate) fn next_with_room(&self, company: Company) -> Option<Key<Member>> {
        if company == Company::None && !self.may_isolate() {
            return None;
        }
        self.first_in_turn(|member| self.may_receive(member) && member.has_room_for(company))
    }

    pub(crate) fn count_finished_suspect(&mut self, key: Key<Member>) {
        self.all[key].suspects.finished += 1;
    }

    /// Lets each member begin with one suspect again, because there are new ones.
    pub(crate) fn restart_suspects(&mut self) {
        self.all.iter_mut().for_each(|(_, member)| member.suspects.finished = 0);
    }

    /// Reserves the least busy member for a job that must run alone. Call this after the deliveries, so that ordinary jobs get
    /// their turn between two such jobs.
    pub(crate) fn reserve(&mut self, now: Timestamp) {
        if self.reservation.member.is_some() || now < self.reservation.until || !self.may_isolate() {
            return;
        }
        let candidates = self.all.iter().filter(|(_, it)| it.presence == Presence::Active && !it.is_isolated());
        // A member without jobs and credit may never ask for a job again.
        let Some((key, _)) = candidates.min_by_key(|(_, it)| (it.capacity() == 0, it.load(), it.served)) else {
            return;
        };
        let length = self.reservation.length.max(RESERVATION_MIN);
        self.reservation = Reservation { member: Some(key), until: now.plus(length), length };
        self.all[key].is_reserved = true;
    }

    /// Ends the reservation if it has lasted too long, or is no longer needed. Call this before the deliveries.
    pub(crate) fn review_reservation(&mut self, now: Timestamp, is_needed: bool) {
        let Reservation { member, until, length } = self.reservation;
        if !is_needed {
            self.end_reservation();
            self.reservation.length = Duration::ZERO;
        } else if member.is_some() && until <= now {
            self.end_reservation();
            self.reservation = Reservation { member: None, until: now.plus(length), length: length * 2 };
        }
    }

    /// Returns the reserved member if it is idle now.
    pub(crate) fn idle_reserved(&self) -> Option<Key<Member>> {
        let is_idle = |it: &Member| it.presence == Presence::Active && it.outstanding == 0 && it.credit > 0;
        self.reservation.member.filter(|key| is_idle(&self.all[*key]))
    }

    pub(crate) fn end_reservation(&mut self) {
        self.reservation.until = Timestamp::default();
        if let Some(key) = self.reservation.member.take() {
            self.all[key].is_reserved = false;
        }
    }

    fn may_isolate(&self) -> bool {
        self.all.iter().filter(|(_, member)| member.is_isolated()).count() < (self.active / 2).max(1)
    }
}
