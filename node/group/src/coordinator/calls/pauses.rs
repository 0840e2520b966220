//! Notices that a coordinator has not run for a while, so that its members do not pay for that.
//!
//! During a pause of its process or thread, acks wait unread in sockets and queues, and assigned messages wait unsent. After
//! the pause, the deadlines would expire before the coordinator reads those acks. A late timer reveals the pause. The group
//! then postpones its deadlines. An extra timer shortly before each deadline reveals a pause that ends just after it.
//!
//! The hard case is a node that keeps stalling. Its deadlines must expire too, but only while it runs. So its time to catch up
//! is halved until it fits between two stalls.
//!
//! A node that is cut off refuses acks. So that time counts as a pause too, and each deadline begins anew after it.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::absences::Absences;
use crate::clock::Pause;
use crate::coordinator::driver::{Context, Step};
use crate::group::Group;

/// A timer that is later than this shows a pause.
const LATE_MIN: Duration = Duration::from_millis(50);
/// After a pause, the coordinator gets as much time as the pause took to read its input, but at most this time.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// A client gives up a silent connection after 3 s. On a busy node, the end of such a call can arrive this long after the pause.
const GIVE_UP_MAX: Duration = Duration::from_secs(5);
/// A shorter time to catch up is below the resolution of timers. A node that never keeps it is busy and not paused, and reads its
/// input between its turns.
const CATCH_UP_MIN: Duration = Duration::from_millis(1);
/// A node whose timers are late this often, without a quiet [`CATCH_UP_MAX`] in between, keeps stalling.
const LATE_TURNS_MAX: u8 = 8;
/// Renews each deadline.
const CUT: Pause = Pause { length: Duration::from_secs(86_400), catch_up: CATCH_UP_MAX };

#[derive(Default)]
pub(crate) struct Pauses {
    /// The time of the latest turn, and the time at which the next one is due. `None` between a pause and the next turn.
    turns: Option<(Timestamp, Timestamp)>,
    late_turns: u8,
    /// The time of the latest late turn.
    late_at: Timestamp,
    /// Until this time, a call that ends may be one that the member or its node has given up during a pause.
    catches_up_until: Timestamp,
    was_cut_off: bool,
}

impl Pauses {
    /// Postpones the deadlines of a group if its turn is overdue. Call this before anything can fail a message.
    pub(crate) fn notice(&mut self, cx: &mut Context<'_>, group: &mut Group, absences: &mut Absences) {
        let now = cx.now();
        let mut pause = self.measure(now);
        let is_cut_off = cx.host.is_cut_from(cx.site.vbucket);
        if std::mem::replace(&mut self.was_cut_off, is_cut_off) || is_cut_off {
            self.catches_up_until = now.plus(GIVE_UP_MAX);
            pause = Some(CUT);
        }
        let Some(pause) = pause else { return };
        group.postpone_deadlines(now, pause);
        absences.postpone(now, pause);
        cx.observe(Step::Paused(pause), group);
    }

    /// The pause that has just ended, if the turn is overdue.
    fn measure(&mut self, now: Timestamp) -> Option<Pause> {
        let (last, due) = self.turns.filter(|(_, due)| *due <= now)?;
        self.turns = None;
        let late = now.since(due);
        if late < LATE_MIN || Bug::CountOwnPause.is_planted() {
            return None;
        }
        let ran = due.since(std::mem::replace(&mut self.late_at, now));
        self.late_turns = if ran >= CATCH_UP_MAX { 1 } else { self.late_turns.saturating_add(1) };
        let pause = if self.late_turns > LATE_TURNS_MAX && late < CATCH_UP_MAX {
            // The node has run for at most `ran` since its previous stall.
            let catch_up = Some(ran / 2).filter(|half| *half >= CATCH_UP_MIN);
            Pause { length: late, catch_up: catch_up.unwrap_or_default() }
        } else {
            // The pause began between `last` and `due`.
            let longest = now.since(last);
            Pause { length: longest.min(2 * late), catch_up: longest.min(CATCH_UP_MAX) }
        };
        if pause.length >= CATCH_UP_MAX {
            self.catches_up_until = now.plus(GIVE_UP_MAX);
        }
        Some(pause)
    }

    pub(crate) fn is_catching_up(&self, now: Timestamp) -> bool {
        now < self.catches_up_until
    }

    /// Ends a turn that asks for the next one at `next`. Returns the time of the next turn, which may be earlier.
    pub(crate) fn end_turn(&mut self, now: Timestamp, next: Timestamp, group: &Group) -> Timestamp {
        let probe = group.first_deadline().map(|deadline| deadline.since(now).saturating_sub(2 * LATE_MIN));
        let next = probe.filter(|wait| !wait.is_zero()).map_or(next, |wait| next.min(now.plus(wait)));
        self.turns = Some((now, next.max(now)));
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(30);

    /// Lets a deadline run out at a coordinator whose timers fire at `fires(due)`. Returns when the deadline expires.
    fn expiry(fires: impl Fn(Timestamp) -> Timestamp) -> Timestamp {
        let mut pauses = Pauses::default();
        let mut now = Timestamp::default();
        let mut end = now.plus(DEADLINE);
        while now < end {
            assert!(now.since(Timestamp::default()) < 20 * DEADLINE, "the deadline never expires");
            let due = end.min(now.plus(Duration::from_millis(130)));
            pauses.turns = Some((now, due));
            now = fires(due);
            end = pauses.measure(now).map_or(end, |pause| pause.postpone(now, end, DEADLINE));
        }
        now
    }

    #[test]
    fn deadline_of_a_stalling_node_expires_only_after_it_has_read_its_input() {
        for (run_ms, stall_ms) in [(100, 500), (300, 300), (20, 280), (5, 995)] {
            let period_ns = (run_ms + stall_ms) * 1_000_000;
            let is_running = |time: Timestamp| time.0 % period_ns < run_ms * 1_000_000;
            let at = expiry(|due| if is_running(due) { due } else { Timestamp(due.0.next_multiple_of(period_ns)) });
            assert!(at.0 % period_ns >= 1_000_000, "{run_ms} ms between stalls of {stall_ms} ms: {at:?}");
        }
    }

    #[test]
    fn deadline_expires_at_a_node_whose_timers_are_always_late() {
        for late_ms in [50, 200, 900] {
            let at = expiry(|due| due.plus(Duration::from_millis(late_ms)));
            assert!(at >= Timestamp::default().plus(DEADLINE));
        }
    }
}
