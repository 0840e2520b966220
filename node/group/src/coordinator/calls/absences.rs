//! Handles a call that ends although its member has not announced its leave.
//!
//! The member has died, or its call was cut: by a proxy, by a replaced token, by the stop of a node, or by the member itself after
//! a silence. The coordinator cannot tell which. So a member that holds messages is first *absent* for a while: it gets no more, and
//! keeps those that it holds if it joins again in time. A taker also keeps them when it is heard on another call, or when
//! the end has a known cause: its leases have deadlines of their own.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;

use super::member;
use super::seats::Seats;
use crate::clock::Pause;
use crate::coordinator::driver::{Action, CallId, Context, Step};
use crate::group::Group;
use crate::members::{MemberId, REJOIN_MAX};

/// The last requests of a dead taker can arrive this long after the end of its call.
const TRANSIT_MAX: Duration = Duration::from_secs(1);

/// The ended calls whose members are absent. Such a call keeps its seat, and the driver drops its responses.
#[derive(Default)]
pub(crate) struct Absences(BTreeMap<CallId, Absence>);

struct Absence {
    since: Timestamp,
    until: Timestamp,
    /// Whether a pause of the coordinator, or the stop of a node, explains the end of the call.
    is_excused: bool,
}

impl Absence {
    /// Whether the member is a taker that may live, or has nothing to lose.
    fn spares_taker(&self, group: &Group, id: MemberId) -> bool {
        let members = group.membership();
        let Some(taker) = members.find_taker(id).map(|key| &members[key]) else { return false };
        self.is_excused || taker.outstanding == 0 || taker.heard_at > self.since.plus(TRANSIT_MAX)
    }
}

impl Absences {
    pub(crate) fn handle_call_end(
        &mut self,
        cx: &mut Context<'_>,
        (group, seats): (&mut Group, &mut Seats),
        call: CallId,
        refusal: Option<Refusal>,
        is_excused: bool,
    ) {
        let Some(id) = seats.member_of(call).filter(|_| !self.contains(call)) else { return };
        if group.deadline_for(id).is_none() && group.membership().find_taker(id).is_none() {
            return member::lose(cx, group, seats, call, refusal);
        }
        group.withdraw_credit(id);
        cx.out.push(Action::End(call, refusal));
        self.0.insert(call, Absence { since: cx.now(), until: cx.now().plus(REJOIN_MAX), is_excused });
    }

    pub(crate) fn contains(&self, call: CallId) -> bool {
        self.0.contains_key(&call)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Gives the absent members the time back in which the coordinator did not run.
    pub(crate) fn postpone(&mut self, now: Timestamp, pause: Pause) {
        self.0.values_mut().for_each(|absence| absence.until = pause.postpone(now, absence.until, REJOIN_MAX));
    }

    /// Removes the members that have not returned in time. Call this before the group handles its deadlines.
    pub(crate) fn expire(&mut self, cx: &mut Context<'_>, group: &mut Group, seats: &mut Seats) {
        let is_over = |call: &CallId, absence: &mut Absence| {
            let deadline = seats.member_of(*call).and_then(|id| group.deadline_for(id));
            deadline.is_none_or(|deadline| deadline.min(absence.until) <= cx.now())
        };
        for (call, absence) in self.0.extract_if(.., is_over).collect::<Vec<_>>() {
            match seats.member_of(call) {
                Some(id) if absence.spares_taker(group, id) => {
                    seats.remove(cx, id, None);
                    group.end_join(id);
                }
                Some(id) if absence.is_excused => {
                    seats.remove(cx, id, None);
                    group.disconnect(id);
                    cx.observe(Step::Left(id, Some(&[])), group);
                }
                Some(_) | None => member::lose(cx, group, seats, call, None),
            }
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Timestamp> {
        self.0.values().map(|absence| absence.until).min()
    }
}
