//! Measures how long a program stays on a connection that a fault has silenced.
//!
//! The bytes of a connection do not say whether a call waits, and a pool may keep a connection that the program does not use.
//! So a silence begins with the first request or held answer after the fault. A frozen node shows no held answer, so the silence
//! of a busy connection begins at once. It ends with the next answer, or when the program pings, cancels or closes.

use std::time::{Duration, Instant};

/// Fewer bytes between two samples are only pings, cancellations or heartbeats.
const CALL_BYTES_MIN: u64 = 40;
/// A busy connection has had answers in so many of its latest eight samples.
const BUSY_SAMPLES_MIN: u32 = 2;
/// Earlier bytes belong to the work that the fault has interrupted.
const REACTION_MIN: Duration = Duration::from_millis(500);
/// The proxy holds only twice as much, and would not see a reaction behind it.
const REQUEST_BYTES_MAX: u64 = 512 << 10;

/// The totals of a connection.
#[derive(Clone, Copy, Default)]
pub(super) struct Sample {
    pub(super) sent_bytes: u64,
    /// The node's bytes, also those that a fault holds.
    pub(super) answered_bytes: u64,
    pub(super) received_bytes: u64,
    pub(super) is_closed: bool,
}

#[derive(Default)]
pub(super) struct Meter {
    latest: Sample,
    /// One bit for each sample with an answer. The lowest is the latest.
    answers: u8,
    /// Whether a fault has hit the connection, and the program has not reacted yet.
    is_hit: bool,
    silence: Option<Silence>,
}

struct Silence {
    begun: Instant,
    request_bytes: u64,
    /// Whether a request or an answer has shown that the program waits.
    is_proven: bool,
}

impl Meter {
    pub(super) fn latest(&self) -> Sample {
        self.latest
    }

    pub(super) fn handle_fault(&mut self, now: Instant) {
        self.is_hit = true;
        self.silence = (self.answers.count_ones() >= BUSY_SAMPLES_MIN).then(|| Silence::new(now));
    }

    /// Call this some time after a fault that has left the connection working.
    pub(super) fn handle_healing(&mut self) {
        self.is_hit = false;
        self.silence = None;
    }

    /// Returns the length of the present silence, if it counts so far.
    pub(super) fn handle_sample(&mut self, now: Instant, sample: Sample) -> Option<Duration> {
        let before = std::mem::replace(&mut self.latest, sample);
        let sent_bytes = sample.sent_bytes - before.sent_bytes;
        let is_answered = sample.received_bytes - before.received_bytes >= CALL_BYTES_MIN;
        self.answers = self.answers << 1 | u8::from(is_answered);
        let has_call = sent_bytes.max(sample.answered_bytes - before.answered_bytes) >= CALL_BYTES_MIN;
        if self.is_hit && has_call && !is_answered {
            self.silence.get_or_insert(Silence::new(now)).is_proven = true;
        }
        let silence = self.silence.as_mut()?;
        silence.request_bytes += sent_bytes;
        let length = now - silence.begun;
        if length < REACTION_MIN {
            silence.is_proven &= !is_answered;
            return None;
        }
        if sample.is_closed || (1..CALL_BYTES_MIN).contains(&sent_bytes) || silence.request_bytes > REQUEST_BYTES_MAX {
            self.handle_healing();
        } else if is_answered {
            self.silence = None;
        } else if !silence.is_proven {
            return None;
        }
        Some(length)
    }
}

impl Silence {
    fn new(begun: Instant) -> Self {
        Self { begun, request_bytes: 0, is_proven: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The silence of a connection with this many answers before a fault, and with this change 9 s after it.
    fn silence(answers: u64, change: fn(&mut Sample)) -> Option<u64> {
        let fault = Instant::now();
        let mut meter = Meter::default();
        let mut sample = Sample::default();
        for _ in 0..answers {
            sample.answered_bytes += 100;
            sample.received_bytes += 100;
            meter.handle_sample(fault, sample);
        }
        meter.handle_fault(fault);
        change(&mut sample);
        meter.handle_sample(fault + Duration::from_secs(9), sample).map(|length| length.as_secs())
    }

    #[test]
    fn silence_counts_when_the_program_reacts_or_an_answer_waits() {
        assert_eq!(silence(5, |it| it.is_closed = true), Some(9));
        assert_eq!(silence(5, |it| it.sent_bytes += 17), Some(9));
        assert_eq!(silence(5, |it| it.answered_bytes += 100), Some(9));
    }

    #[test]
    fn further_requests_do_not_end_a_silence() {
        let fault = Instant::now();
        let mut meter = Meter::default();
        meter.handle_fault(fault);
        let request = |at| (fault + Duration::from_secs(at), Sample { sent_bytes: 100 * at, ..Sample::default() });
        let lengths = [30, 31, 39].map(request).map(|(now, sample)| meter.handle_sample(now, sample));
        assert_eq!(lengths.map(|length| Some(length?.as_secs())), [None, Some(1), Some(9)]);
    }

    #[test]
    fn unused_connection_has_no_silence() {
        assert_eq!(silence(5, |_| ()), None);
        assert_eq!(silence(1, |it| it.is_closed = true), None);
    }
}
