//! Restores enqueued jobs.
//!
//! A backup of a busy group can have several jobs with one name. Only the last one gets the name. The earlier ones were done or
//! replaced meanwhile, so they are left out, except dead letters.

use std::collections::VecDeque;
use std::future::IntoFuture;

use broky_client::{Client, Enqueue, EnqueueError, Enqueued};
use broky_proto::v1::{Message, NewJob, Restored};
use prost::Message as _;

use super::entry::Times;

/// The most jobs without an outcome, and their size.
const OPEN_MAX: usize = 8_192;
const OPEN_BYTES_MAX: usize = 16 << 20;

/// A job that waits for its outcome.
pub(super) struct Sent {
    /// The name of the job, or else that of its group.
    pub(super) label: String,
    pub(super) is_done: bool,
    bytes: usize,
}

/// The jobs that are under way. The client combines them into few requests.
#[derive(Default)]
pub(super) struct Pipeline {
    open: VecDeque<(<Enqueue as IntoFuture>::IntoFuture, Sent)>,
    bytes: usize,
}

/// The jobs to enqueue now for an entry. `is_last` says whether no later entry has its name.
pub(super) fn jobs_of(times: Times, job: NewJob, state: Restored, is_last: bool) -> Vec<NewJob> {
    let has_schedule = job.schedule.is_some();
    if !state.is_dead || is_last && !has_schedule {
        return times.apply_enqueued(job, state).filter(|_| is_last).into_iter().collect();
    }
    // The next run follows a dead one a moment later, so the backup can lack it.
    let message = job.message.map(|message| Message { due_ms: 0, ..message });
    let letter = NewJob { message: message.clone(), ..NewJob::default() };
    let fresh = Restored { group: state.group.clone(), origin: state.origin.wrapping_add(1), ..Restored::default() };
    let next = Times::default().apply_enqueued(NewJob { message, ..job }, fresh).filter(|_| is_last);
    times.apply_enqueued(letter, state).into_iter().chain(next).collect()
}

impl Pipeline {
    pub(super) fn send(&mut self, client: &Client, group: &str, job: NewJob) {
        let label = job.name.clone().unwrap_or_else(|| format!("a job of {group}"));
        let sent = Sent { label, is_done: job.is_done, bytes: job.encoded_len() };
        self.bytes += sent.bytes;
        self.open.push_back((client.enqueue_job(group, job).into_future(), sent));
    }

    pub(super) fn is_full(&self) -> bool {
        self.open.len() >= OPEN_MAX || self.bytes >= OPEN_BYTES_MAX
    }

    /// The oldest open job, and its outcome.
    pub(super) async fn next(&mut self) -> Option<(Sent, Result<Enqueued, EnqueueError>)> {
        let (outcome, sent) = self.open.pop_front()?;
        self.bytes -= sent.bytes;
        Some((sent, outcome.await))
    }
}

#[cfg(test)]
mod tests {
    use broky_proto::v1::Schedule;

    use super::*;

    /// For each job to enqueue: whether it has the name, and whether it is dead.
    fn restored(schedule: Option<Schedule>, is_dead: bool, is_last: bool) -> Vec<(bool, bool)> {
        let job = NewJob { message: Some(Message::default()), name: Some("n".into()), schedule, ..NewJob::default() };
        let jobs = jobs_of(Times::default(), job, Restored { is_dead, ..Restored::default() }, is_last);
        let is_dead = |job: &NewJob| Restored::decode(&*job.message.as_ref().unwrap().restored).unwrap().is_dead;
        jobs.iter().map(|job| (job.name.is_some(), is_dead(job))).collect()
    }

    #[test]
    fn earlier_job_of_a_name_returns_only_as_a_dead_letter() {
        assert_eq!(restored(None, false, true), [(true, false)]);
        assert_eq!(restored(None, true, true), [(true, true)]);
        assert_eq!(restored(None, false, false), []);
        assert_eq!(restored(None, true, false), [(false, true)]);
    }

    #[test]
    fn schedule_continues_after_its_dead_run() {
        let schedule = Some(Schedule { every_ms: 1_000, ..Schedule::default() });
        assert_eq!(restored(schedule.clone(), true, true), [(false, true), (true, false)]);
        assert_eq!(restored(schedule, true, false), [(false, true)]);
    }
}
