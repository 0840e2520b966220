//! The producers of the shop. Each has one message at a time, and repeats it until it has an outcome.
//! Some number their messages, and the others give each one a retry key.

use std::time::Duration;

use broky_proto::id::{Sequence, Token};
use broky_proto::time::Timestamp;
use broky_proto::v1::{Message, OutcomeKind, PushRequest, PushResponse};
use broky_proto::wire::scan_push;
use bytes::Bytes;
use prost::Message as _;

use super::{JOBS, PATIENCE, Shop, Target, VALUES};
use crate::sim::requests::Caller;
use crate::sim::worker::WorkerId;
use crate::sim::world::World;

pub(super) struct Writer {
    pushes_jobs: bool,
    /// Has no message between two writes.
    request: PushRequest,
    attempt: Option<Attempt>,
}

struct Attempt {
    to: Target,
    number: usize,
    until: Timestamp,
}

impl Writer {
    pub(super) fn all() -> Vec<Self> {
        (0..5)
            .map(|at| Self {
                pushes_jobs: at == 0,
                request: PushRequest { producer_id: 900 + at, ..PushRequest::default() },
                attempt: None,
            })
            .collect()
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.request.messages.is_empty()
    }
}

impl Shop {
    fn next_job(&mut self, now: Timestamp, id: i64) -> Message {
        let delay_ms = if self.rng.chance(500) { self.rng.below(8_000) } else { 0 };
        self.jobs.note_pushed(id, now.plus(Duration::from_millis(delay_ms)));
        Message {
            key: format!("{JOBS}{}", self.rng.below(12)).into(),
            delay_ms,
            priority: self.rng.pick(&[0, 0, 0, 4, 9]).unwrap(),
            ..Message::default()
        }
    }

    /// A write to one of two counters, or to one of four locks. A third of the writes is evictable.
    fn next_value(&mut self, id: i64) -> Message {
        let is_lock = self.rng.chance(300);
        let key = Bytes::from(format!("{VALUES}{}", if is_lock { self.rng.between(2, 5) } else { self.rng.below(2) }));
        let if_offset = self.values.offset_of(&key).filter(|_| self.rng.chance(if is_lock { 200 } else { 950 }));
        let is_removal = if_offset.is_some() && self.rng.chance(100);
        let ttl_ms = if is_lock && !is_removal { self.rng.pick(&[50, 500, 3_000]).unwrap() } else { 0 };
        Message {
            key,
            payload: if is_removal { "" } else { "value" }.into(),
            retain: true,
            if_offset,
            if_absent: if_offset.is_none(),
            ttl_ms,
            announce_expiry: ttl_ms > 0,
            evictable: id % 3 == 0,
            ..Message::default()
        }
    }
}

impl World {
    pub(super) fn step_writer(&mut self, at: usize) {
        let now = self.now();
        let this = &self.shop.writers[at];
        if !this.is_busy() && !self.nemesis.is_calm && self.shop.rng.chance(400) {
            self.begin_write(at);
        }
        let this = &self.shop.writers[at];
        let Some(message) =
            this.request.messages.first().filter(|_| this.attempt.as_ref().is_none_or(|it| it.until < now))
        else {
            return;
        };
        let Some(to) = self.target(self.vbuckets.vbucket_of(Token::of(b"", &message.key))) else { return };
        let number = usize::try_from(self.worker_mut(to.0).next()).unwrap();
        let this = &mut self.shop.writers[at];
        if !Sequence(this.request.sequence).is_retry_key() {
            this.request.producer_epoch += 1;
        }
        let request = Bytes::from(this.request.encode_to_vec());
        let push = scan_push(&request, usize::MAX).unwrap();
        let patience = if self.nemesis.is_calm { 4 * PATIENCE } else { self.shop.rng.around(PATIENCE / 4) };
        this.attempt = Some(Attempt { to, number, until: now.plus(patience) });
        self.push_at(to.0, request, push, Caller::Workload(number));
    }

    /// The writer that waits for the request with this number.
    pub(in crate::sim) fn writer_of(&self, at: WorkerId, number: usize) -> Option<usize> {
        let is_it = |it: &Attempt| it.to == (at, self.nodes[at.node].life) && it.number == number;
        self.shop.writers.iter().position(|writer| writer.attempt.as_ref().is_some_and(is_it))
    }

    pub(in crate::sim) fn take_write_response(&mut self, writer: usize, mut response: PushResponse) {
        let this = &mut self.shop.writers[writer];
        let attempt = this.attempt.take().unwrap();
        let outcome = response.outcomes.remove(0);
        let message = this.request.messages[0].clone();
        let write = message.ts_producer;
        if outcome.kind() == OutcomeKind::Committed || !outcome.retry {
            this.request.messages.clear();
        }
        self.say(|| format!("write {write} at {}: {outcome:?}", attempt.to.0));
        if outcome.kind() == OutcomeKind::Committed && message.retain {
            self.shop.linearizable.note_acknowledged(&message);
            self.begin_read();
        } else if outcome.kind() == OutcomeKind::Committed {
            self.look_for_job(write);
        }
        if outcome.cause == "CONDITION_FAILED" {
            self.checks.coverage.unmet += 1;
            let sound = self.shop.values.check_unmet(write);
            self.judge(sound);
        }
    }

    fn begin_write(&mut self, at: usize) {
        let now = self.now();
        let id = (now.0 + at as u64).cast_signed();
        let message = match self.shop.writers[at].pushes_jobs {
            true if !self.shop.jobs.has_group => return,
            true => self.shop.next_job(now, id),
            false => self.shop.next_value(id),
        };
        // The leader itself can add the end of the value, and a barrier.
        for (key, payload) in [(&*message.key, &*message.payload), (&message.key, b""), (b"!system/barrier", b"")] {
            self.checks.note_pushed_for_group(key, payload);
        }
        let request = &mut self.shop.writers[at].request;
        if at % 2 == 1 {
            request.producer_id += 1 << 32;
            request.sequence = Sequence::of_retry_key(0).0;
        } else {
            request.sequence += 1;
        }
        request.messages.push(Message { ts_producer: id, ..message });
    }
}
