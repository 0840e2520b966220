//! Lists, retries and deletes the *jobs* of a group: the messages of its backlog, as users see them.

use std::collections::BTreeMap;
use std::time::Duration;

use broky_proto::id::{Offset, VBucketId};
use broky_proto::v1::{self, Job, JobState};
use broky_proto::wire::stored_messages;
use prost::Message as _;

use crate::group::Group;
use crate::leases::TAKERS_NAME;
use crate::message::{Message, State};
use crate::pool::Key;

impl Message {
    pub(crate) fn job_state(&self) -> JobState {
        match self.state {
            State::Unread | State::Queued => JobState::Waiting,
            State::Scheduled { .. } | State::Delayed { .. } => JobState::Delayed,
            State::Outstanding { .. } | State::Leased { .. } | State::DeadLetterDue | State::DeadLetterSent => {
                JobState::Running
            }
            State::Dead => JobState::Dead,
            State::Settled => unreachable!("message {} is settled, and still in its group", self.offset),
        }
    }
}

impl Group {
    /// The jobs from a place on, by vbucket and offset. Omits the jobs before the positions in `since`.
    pub(crate) fn jobs_from(
        &self,
        (first, offset): (VBucketId, Offset),
        since: &BTreeMap<VBucketId, Offset>,
    ) -> impl Iterator<Item = Key<Message>> {
        let active = self.vbuckets.ids().skip(first.0.into()).filter_map(|id| Some((id, self.vbuckets.active(id)?)));
        let start = move |id| since.get(&id).copied().max((id == first).then_some(offset)).unwrap_or(Offset::ZERO);
        let all = active.flat_map(move |(id, vbucket)| vbucket.unsettled_from(start(id)));
        all.filter(|key| self.messages[*key].body.is_some())
    }

    pub(crate) fn describe(&self, key: Key<Message>) -> Job {
        let message = &self.messages[key];
        let decode =
            |body: &bytes::Bytes| v1::Message::decode(body.slice_ref(stored_messages(body).next()?.ok()?.1)).ok();
        let ms = |duration: Duration| u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).max(1);
        let mut job = Job {
            message: message.body.as_ref().and_then(decode),
            state: message.job_state().into(),
            attempts: message.attempts,
            failures: message.failures,
            error: message.error.as_deref().cloned().unwrap_or_default(),
            ..Job::default()
        };
        if message.expires_at != i64::MAX {
            job.ttl_left_ms = ms(self.time_until(message.expires_at)).try_into().unwrap_or(u32::MAX);
        }
        match message.state {
            State::Scheduled { due_ns } => {
                job.due_in_ms = ms(self.time_until(due_ns));
                job.is_scheduled = true;
            }
            State::Delayed { until } => job.due_in_ms = ms(until.since(self.clock.now)),
            State::Outstanding { holder, .. } => job.member.clone_from(&self.members.all[holder].name),
            State::Leased { .. } => TAKERS_NAME.clone_into(&mut job.member),
            State::Unread
            | State::Queued
            | State::Dead
            | State::DeadLetterDue
            | State::DeadLetterSent
            | State::Settled => {}
        }
        job
    }

    /// Lets a dead or delayed job run now. Returns false for any other job.
    pub fn retry_job(&mut self, vbucket: VBucketId, offset: Offset) -> bool {
        let Some(key) = self.touch(vbucket, offset, &[JobState::Delayed, JobState::Dead]) else { return false };
        self.messages[key].is_released = true;
        self.messages[key].is_revived = true;
        if self.messages[key].state.is_parked() {
            self.unpark(key)
        } else {
            self.release(key, None)
        }
        true
    }

    /// Deletes a job. Returns false when there is none, or when it runs.
    pub fn delete_job(&mut self, vbucket: VBucketId, offset: Offset) -> bool {
        let key = self.touch(vbucket, offset, &[JobState::Waiting, JobState::Delayed, JobState::Dead]);
        key.map(|key| self.settle(key)).is_some()
    }

    /// Finds a job in one of these states, and makes the next batch of records store its change.
    fn touch(&mut self, vbucket: VBucketId, offset: Offset, states: &[JobState]) -> Option<Key<Message>> {
        let key =
            self.find_unsettled(vbucket, offset).filter(|key| states.contains(&self.messages[*key].job_state()))?;
        // A record ends before the messages that the group has not passed.
        self.vbuckets.at(vbucket).handle_delivered(offset);
        self.mark_urgent(key);
        Some(key)
    }
}
