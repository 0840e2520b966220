//! Requests whose answers no ticket awaits.

use super::*;

impl Bench {
    /// Pushes a message without a ticket, and returns whether its request is silent.
    fn send_detached(&mut self) -> Option<bool> {
        self.push("x");
        self.tickets.pop();
        self.send().map(|request| request.silent)
    }
}

#[test]
fn light_series_waits_for_one_answer_in_32() {
    let mut bench = Bench::new(ProducerOptions::default());
    (0..31).for_each(|_| assert_eq!(bench.send_detached(), Some(true)));
    assert_eq!([(); 3].map(|()| bench.send_detached()), [Some(false), None, None]);
    let all = PushResponse { outcomes: vec![committed(0, 1)], repeats: 31, ..PushResponse::default() };
    assert_eq!(bench.window.handle_response(all), Ok(Next::Continue));
    assert_eq!(bench.window.summary().committed, 32);
    assert!(!bench.send().unwrap().silent, "it has two messages");
    bench.answer(vec![committed(0, 2)]);
    assert_eq!(bench.send_detached(), Some(false), "the load may last");
}

#[test]
fn ticket_and_tight_options_get_a_prompt_answer() {
    let mut bench = Bench::new(ProducerOptions::default());
    bench.push("awaited");
    assert!(!bench.send().unwrap().silent);
    let hasty = ProducerOptions { delivery_timeout: Duration::from_millis(50), ..ProducerOptions::default() };
    let narrow = ProducerOptions { in_flight_bytes_max: 1, ..ProducerOptions::default() };
    [hasty, narrow].into_iter().for_each(|options| assert_eq!(Bench::new(options).send_detached(), Some(false)));
}

#[test]
fn flush_asks_for_the_kept_answers_once() {
    let mut bench = Bench::new(ProducerOptions::default());
    bench.send_detached();
    assert!(!bench.window.has_request());
    bench.window.send_open();
    assert_eq!([bench.send(), bench.send()], [Some(PushRequest::default()), None]);
    bench.answer(vec![committed(0, 1)]);
    bench.answer(Vec::new());
    assert!(bench.window.is_empty() && !bench.window.is_awaiting());
    assert_eq!(bench.send_detached(), Some(true));
}

#[test]
fn retry_asks_for_the_kept_answers_and_is_not_silent() {
    let mut bench = Bench::new(ProducerOptions::default());
    assert_eq!([(); 2].map(|()| bench.send_detached()), [Some(true); 2]);
    assert_eq!(bench.answer(vec![refused(0, 1, ErrorCode::NotLeader)]), Next::Continue);
    assert_eq!(bench.send(), Some(PushRequest::default()));
    bench.answer(vec![committed(0, 1)]);
    assert_eq!(bench.answer(Vec::new()), Next::Wait);
    bench.window.handle_retry();
    let again = bench.send().unwrap();
    assert_eq!((again.sequence, again.silent), (1, false));
}

#[test]
fn response_for_more_requests_than_were_sent_is_a_violation() {
    let mut bench = Bench::new(ProducerOptions::default());
    bench.send_detached();
    let all = PushResponse { outcomes: vec![committed(0, 1)], repeats: u32::MAX, ..PushResponse::default() };
    assert!(bench.window.handle_response(all).is_err());
}
