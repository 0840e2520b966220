//! Notices that a coordinator has not run for a while, so that its members do not pay for that.
//!
//! During a pause of its process or thread, acks wait unread in sockets and queues, and assigned messages wait unsent. After
//! the pause, the deadlines would expire before the coordinator reads those acks. A late timer reveals the pause. The group
//! then postpones its deadlines. An extra timer shortly before each deadline reveals a pause that ends just after it.

use std::time::Duration;

use broky_proto::planted::Bug;
use broky_proto::time::Timestamp;

use super::Step;
use super::absences::Absences;
use super::context::Context;
use crate::clock::Pause;
use crate::group::Group;

/// A timer that is later than this shows a pause.
const LATE_MIN: Duration = Duration::from_millis(50);
/// After a pause, the coordinator gets as much time as the pause took to read its input, but at most this time.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);
/// A client gives up a silent connection after 3 s. On a busy node, the end of such a call can arrive this long after the pause.
const GIVE_UP_MAX: Duration = Duration::from_secs(5);
/// A node whose timers are late this often, without a quiet [`CATCH_UP_MAX`] in between, is slow and not paused. Its deadlines
/// must expire too, so only its long pauses postpone them.
const LATE_TURNS_MAX: u8 = 8;

#[derive(Default)]
pub(super) struct Pauses {
    /// The time of the latest turn, and the time at which the next one is due. `None` between a pause and the next turn.
    turns: Option<(Timestamp, Timestamp)>,
    late_turns: u8,
    /// The time of the latest late turn.
    late_at: Timestamp,
    /// Until this time, a call that ends may be one that the member or its node has given up during a pause.
    catches_up_until: Timestamp,
}

impl Pauses {
    /// Postpones the deadlines of a group if its turn is overdue. Call this before anything can fail a message.
    pub(super) fn notice(&mut self, cx: &mut Context<'_>, group: &mut Group, absences: &mut Absences) {
        let now = cx.now();
        let Some((last, due)) = self.turns.filter(|(_, due)| *due <= now) else { return };
        self.turns = None;
        let late = now.since(due);
        if late < LATE_MIN || Bug::CountOwnPause.is_planted() {
            return;
        }
        let was_quiet = due.since(std::mem::replace(&mut self.late_at, now)) >= CATCH_UP_MAX;
        self.late_turns = if was_quiet { 1 } else { self.late_turns.saturating_add(1) };
        if self.late_turns > LATE_TURNS_MAX && late < CATCH_UP_MAX {
            return;
        }
        // The pause began between `last` and `due`.
        let longest = now.since(last);
        let pause = Pause { length: longest.min(2 * late), catch_up: longest.min(CATCH_UP_MAX) };
        if pause.length >= CATCH_UP_MAX {
            self.catches_up_until = now.plus(GIVE_UP_MAX);
        }
        group.postpone_deadlines(now, pause);
        absences.postpone(now, pause);
        cx.observe(Step::Paused(pause), group);
    }

    pub(super) fn is_catching_up(&self, now: Timestamp) -> bool {
        now < self.catches_up_until
    }

    /// Ends a turn that asks for the next one at `next`. Returns the time of the next turn, which may be earlier.
    pub(super) fn end_turn(&mut self, now: Timestamp, next: Timestamp, group: &Group) -> Timestamp {
        let probe = group.first_deadline().map(|deadline| deadline.since(now).saturating_sub(2 * LATE_MIN));
        let next = probe.filter(|wait| !wait.is_zero()).map_or(next, |wait| next.min(now.plus(wait)));
        self.turns = Some((now, next.max(now)));
        next
    }
}
