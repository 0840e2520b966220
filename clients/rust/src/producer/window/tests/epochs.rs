//! Tests of the producer epoch and the sequences in resent requests.

use bytes::Bytes;

use super::*;

#[test]
fn resend_raises_the_epoch() {
    let mut bench = Bench::new(eager());
    bench.push("a");
    assert_eq!(told(bench.send()), Some((1, 1)));
    bench.push("b");
    bench.window.send_open();
    assert_eq!(told(bench.send()), Some((2, 1)));
    bench.answer(vec![committed(0, 1)]);
    bench.window.handle_disconnect();
    bench.window.handle_connect();
    assert_eq!(told(bench.send()), Some((2, 2)), "the same bytes but for the epoch");
    bench.answer(vec![refused(0, 1, ErrorCode::NotEnoughReplicas)]);
    bench.window.handle_retry();
    // Another stream of the same producer takes epoch 3.
    assert_eq!(bench.numbering.raise_epoch(), ProducerEpoch(3));
    assert_eq!(told(bench.send()), Some((2, 4)));
    bench.answer(vec![committed(0, 1)]);
    bench.numbering.take(10);
    bench.push("c");
    assert_eq!(told(bench.send()), Some((13, 4)));
}

#[test]
fn epoch_is_raised_above_that_of_another_window_once_everything_is_answered() {
    let mut bench = Bench::new(eager());
    bench.send_each(&["a", "b"]);
    bench.window.go_on_from(ProducerEpoch(1));
    bench.send_each(&["c"]);
    assert_eq!(bench.numbering.raise_epoch(), ProducerEpoch(2));
    bench.window.go_on_from(ProducerEpoch(2));
    bench.push("d");
    bench.window.send_open();
    (0..3).for_each(|_| {
        assert_eq!(told(bench.send()), None);
        bench.answer(vec![committed(0, 1)]);
    });
    assert_eq!(told(bench.send()), Some((4, 3)));
}

#[test]
fn retry_skips_timed_out_batches_and_raises_the_epoch() {
    let mut bench = Bench::new(eager());
    bench.send_each(&["a"]);
    bench.pass(Duration::from_secs(20));
    bench.send_each(&["b"]);
    bench.push("c");
    bench.answer(vec![refused(0, 1, ErrorCode::NotEnoughReplicas)]);
    bench.answer(vec![refused(0, 1, ErrorCode::OutOfSequence)]);
    bench.pass(Duration::from_secs(10));
    bench.window.handle_retry();
    assert_eq!(told(bench.send()), Some((2, 2)));
    bench.answer(vec![committed(0, 1)]);
    assert_eq!(told(bench.send()), Some((3, 2)));
}

#[test]
fn new_stream_continues_the_sequences_in_a_higher_epoch() {
    let mut bench = Bench::new(eager());
    bench.send_each(&["a", "b", "c"]);
    bench.answer(vec![committed(0, 1)]);
    bench.window.handle_disconnect();
    bench.window.handle_connect();
    bench.push("d");
    assert_eq!([told(bench.send()), told(bench.send())], [Some((2, 2)), Some((3, 2))]);
    bench.window.send_open();
    assert_eq!(told(bench.send()), Some((4, 2)));
}

#[test]
fn resend_does_not_change_bytes_that_the_transport_holds() {
    let mut bench = Bench::new(eager());
    bench.push("a");
    bench.window.send_open();
    let first = bench.window.next_request(&mut bench.numbering).unwrap();
    bench.push("b");
    bench.window.send_open();
    let held = bench.window.next_request(&mut bench.numbering).unwrap();
    let before = held.to_vec();
    drop(first);
    bench.answer(vec![committed(0, 1)]);
    bench.window.handle_disconnect();
    bench.window.handle_connect();
    let again = bench.window.next_request(&mut bench.numbering).unwrap();
    assert_eq!(before, held);
    let decode = |framed: &Bytes| PushRequest::decode(&framed[PREFIX_LEN..]).unwrap();
    assert_eq!((told(Some(decode(&held))), told(Some(decode(&again)))), (Some((2, 1)), Some((2, 2))));
    assert_eq!(decode(&held).messages, decode(&again).messages);
}
