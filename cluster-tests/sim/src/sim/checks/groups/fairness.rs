//! With round robin, no message waits for long inside a busy member while another member is idle.

use std::time::Duration;

use broky_group::{Group, Outbox};
use broky_proto::time::Timestamp;

use super::{Broken, View};

/// The group recalls a message after a fifth of this time.
const UNFAIR_MAX: Duration = Duration::from_millis(500);

impl View {
    /// Checks the shares after a flush.
    pub(in crate::sim) fn check_shares(&mut self, now: Timestamp, out: &Outbox, group: &Group) -> Result<(), Broken> {
        out.recalls.iter().for_each(|(member, vbucket, offset)| self.note_recalled(*member, *vbucket, *offset));
        let idle =
            group.members().find(|it| it.outstanding == 0 && it.credit > 0 && !it.is_silent && it.hangs_on.is_none());
        let busy = self.member_with_waiting(now, UNFAIR_MAX).filter(|_| out.recalls.is_empty());
        // New messages occupy the idle member from time to time. They do not excuse the wait of the older ones.
        self.unfair_since = busy.and(self.unfair_since.or(idle.as_ref().map(|_| now)));
        match idle.zip(busy).zip(self.unfair_since) {
            Some(((idle, busy), since)) if now.since(since) > UNFAIR_MAX => {
                Err(("fair shares", format!("messages wait inside {busy:?}, and {:?} is idle", idle.id)))
            }
            Some(_) | None => Ok(()),
        }
    }
}
