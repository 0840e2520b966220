//! Tests producers and requests against a fake broker with a group whose backlog is full.

use std::time::Duration;

use broky_client::{Client, Message, OnBacklogFull, Producer, ProducerOptions, RequestError, Ticket};

use crate::support::{Broker, in_time, use_virtual_time};

/// The delivery timeout and the silence timeout of the producers.
const TIMEOUT: Duration = Duration::from_millis(600);

/// Starts two nodes with a full backlog, and a producer that has pushed this many jobs.
async fn start(jobs: usize) -> (Vec<Broker>, Client, Producer, Vec<Ticket>) {
    use_virtual_time();
    let nodes = Broker::start_cluster(2).await;
    nodes[0].lock().pushes.room = Some(0);
    let client = Client::connect([nodes[0].address()]).await.unwrap();
    in_time(client.watch_topology().unwrap().next()).await;
    let defaults = ProducerOptions { batch_bytes_max: 1_024, want_positions: true, ..ProducerOptions::default() };
    let options = ProducerOptions { delivery_timeout: TIMEOUT, silence_timeout: TIMEOUT, ..defaults };
    let producer = client.producer_with(options).unwrap();
    let tickets = (0..jobs).map(|n| producer.try_push(Message::new("job", n.to_string())).unwrap()).collect();
    (nodes, client, producer, tickets)
}

#[tokio::test]
async fn producer_slows_to_the_speed_of_the_group_and_stays_at_its_node() {
    let (nodes, _client, producer, tickets) = start(300).await;
    let worker = async {
        loop {
            tokio::time::sleep(Duration::from_millis(20)).await;
            nodes[0].lock().pushes.room.as_mut().map(|room| *room += 3).unwrap();
        }
    };
    let summary = tokio::select! {
        summary = in_time(producer.flush()) => summary,
        () = worker => panic!("the worker never ends"),
    };
    assert_eq!((summary.committed, producer.back_pressure()), (300, None));
    assert_eq!(nodes[0].payloads(), (0..300).map(|n| n.to_string()).collect::<Vec<_>>());
    let offsets = tickets.iter().map(|ticket| ticket.outcome().unwrap().unwrap().position.unwrap().offset.0);
    assert!(offsets.eq(0..300));
    let arrived = nodes[0].lock().pushes.arrived.clone();
    assert!(arrived.iter().all(|request| request.node == arrived[0].node), "{arrived:?}");
    let sent: usize = arrived.iter().map(|request| request.messages).sum();
    assert!(sent < 3_000, "{sent} messages in {} requests", arrived.len());
}

#[tokio::test]
async fn messages_fail_with_the_rejection_when_the_group_makes_no_progress() {
    let (_nodes, _client, producer, tickets) = start(300).await;
    assert_eq!(in_time(producer.flush()).await.rejected, 300);
    for ticket in tickets {
        let error = ticket.await.unwrap_err();
        assert!(error.is_backlog_full() && error.to_string().contains("group `g`"), "{error}");
    }
}

#[tokio::test]
async fn producer_waits_beyond_its_timeout_until_the_application_gives_up() {
    let (nodes, _client, producer, _tickets) = start(3).await;
    producer.on_backlog_full(OnBacklogFull::WaitForever);
    // So many attempts take several delivery timeouts.
    nodes[0].until("many attempts", |state| state.pushes.arrived.len() > 30).await;
    assert_eq!(producer.summary().rejected, 0);
    assert!(producer.back_pressure().unwrap().to_string().contains("group `g`"));
    producer.on_backlog_full(OnBacklogFull::FailAll);
    assert_eq!(in_time(producer.flush()).await.rejected, 3);
}

#[tokio::test]
async fn request_waits_for_the_backlog_without_delaying_others() {
    let (nodes, client, ..) = start(0).await;
    let ask = |key: &'static str, millis| {
        let message = Message::new(key, key).key_partition("same");
        client.request(message).timeout(Duration::from_millis(millis)).into_future()
    };
    let (full, other) = in_time(async { tokio::join!(ask("job", 1_500), ask("other", 1_000)) }).await;
    assert!(matches!(&full, Err(RequestError::Push(error)) if error.is_backlog_full()), "{full:?}");
    assert!(matches!(other, Err(RequestError::NoReply(_))), "{other:?}");
    let before = nodes[0].lock().pushes.arrived.len();
    let make_room = async {
        nodes[0].until("some attempts", |state| state.pushes.arrived.len() > before + 3).await;
        nodes[0].lock().pushes.room = Some(10);
    };
    let (admitted, ()) = in_time(async { tokio::join!(ask("job", 1_500), make_room) }).await;
    assert!(matches!(admitted, Err(RequestError::NoReply(_))), "{admitted:?}");
    assert_eq!(nodes[0].payloads(), ["other", "job"], "the failed request is never stored");
}
