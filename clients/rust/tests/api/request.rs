//! Tests requests and replies against a fake broker.

use std::time::Duration;

use broky_client::{
    Client, ErrorCode, Event, GroupEvent, GroupMember, GroupMessage, Message, PushError, Received, ReplyError,
    RequestError, SubscribeError, SubscribeOptions, Subscription,
};
use futures_util::StreamExt as _;
use futures_util::future::join_all;

use crate::support::{Broker, PushFault, State, in_time, use_virtual_time};

async fn start() -> (Broker, Client) {
    let broker = Broker::start().await;
    let client = connect(&broker).await;
    (broker, client)
}

async fn connect(broker: &Broker) -> Client {
    let builder = Client::builder().address(broker.address());
    builder.backoff(Duration::from_millis(1), Duration::from_millis(20)).connect().await.unwrap()
}

/// Starts a responder that subscribes to all requests.
async fn subscribe(client: &Client) -> Subscription {
    in_time(client.subscribe(SubscribeOptions::new(["ask.*"]))).await.unwrap()
}

/// The next request with this payload.
async fn take(requests: &mut Subscription, payload: &str) -> Received {
    loop {
        match in_time(requests.next()).await.unwrap().unwrap() {
            Event::Message(request) if request.payload() == payload.as_bytes() => return request,
            Event::Message(_) => {}
            Event::Gap(gap) => panic!("{gap:?}"),
        }
    }
}

async fn join(client: &Client) -> GroupMember {
    in_time(client.group("g", ["ask.*"]).credit(1).into_future()).await.unwrap()
}

async fn next(member: &mut GroupMember) -> GroupMessage {
    match in_time(member.next()).await.unwrap().unwrap() {
        GroupEvent::Message(message) => message,
        GroupEvent::Gap(gap) => panic!("{gap:?}"),
    }
}

/// Sends a request, and returns the payload of the reply.
async fn ask(client: &Client, payload: &str) -> Result<String, RequestError> {
    let reply = in_time(client.request(Message::new("ask.x", payload.to_owned())).into_future()).await;
    reply.map(|reply| text(&reply))
}

fn text(reply: &Received) -> String {
    String::from_utf8(reply.payload().to_vec()).unwrap()
}

/// Sends a request that gets no reply. The test must use virtual time, so that the request is stored in time.
async fn ask_in_vain(client: &Client, payload: &'static str) {
    let timeout = Duration::from_secs(1);
    let request = client.request(Message::new("ask.x", payload)).timeout(timeout);
    assert_eq!(in_time(request.into_future()).await.unwrap_err(), RequestError::NoReply(timeout));
}

/// Number of inboxes that were opened so far.
fn inboxes(state: &State) -> usize {
    state.subscriptions.opens.iter().filter(|open| open.patterns[0].starts_with(b"!system/inbox/")).count()
}

#[tokio::test]
async fn concurrent_requests_get_their_own_replies() {
    let (broker, client) = start().await;
    let mut requests = subscribe(&client).await;
    let responder = client.clone();
    tokio::spawn(async move {
        while let Some(batch) = requests.next_batch().await {
            // Reply in another order than that of the requests.
            for request in batch.unwrap().messages().rev() {
                responder.reply(request, [b"re ", request.payload()].concat()).await.unwrap();
            }
        }
    });
    let numbers: Vec<String> = (0..100).map(|n| n.to_string()).collect();
    let replies = join_all(numbers.iter().map(|number| ask(&client, number))).await;
    for (number, reply) in numbers.iter().zip(replies) {
        assert_eq!(reply, Ok(format!("re {number}")));
    }
    assert_eq!(inboxes(&broker.lock()), 1);
}

#[tokio::test]
async fn one_of_two_responders_in_a_group_replies() {
    let (broker, client) = start().await;
    for name in ["a", "b"] {
        let (mut member, responder) = (join(&client).await, client.clone());
        tokio::spawn(async move {
            loop {
                let request = next(&mut member).await;
                responder.reply(request.view(), name).await.unwrap();
                request.ack();
            }
        });
    }
    let replies = join_all((0..20).map(|_| ask(&client, ""))).await;
    let replies: Vec<String> = replies.into_iter().map(Result::unwrap).collect();
    assert!(["a", "b"].iter().all(|name| replies.iter().any(|reply| reply == name)), "{replies:?}");
    broker.until("all requests are settled", |state| state.groups["g"].group.stats().acks == 20).await;
    // The log has the requests and their replies.
    assert_eq!(broker.lock().log.all().len(), 40);
}

#[tokio::test]
async fn request_of_a_responder_that_dies_goes_to_another_one() {
    let (broker, client) = start().await;
    let other_client = connect(&broker).await;
    let mut dying = join(&other_client).await;
    let (reply, ()) = tokio::join!(ask(&client, "one"), async {
        let request = next(&mut dying).await;
        let mut other = join(&client).await;
        drop(dying);
        drop(request);
        let request = next(&mut other).await;
        client.reply(request.view(), "other").await.unwrap();
        request.ack();
    });
    assert_eq!(reply, Ok("other".to_owned()));
}

#[tokio::test]
async fn late_reply_is_ignored() {
    use_virtual_time();
    let (_broker, client) = start().await;
    let mut requests = subscribe(&client).await;
    ask_in_vain(&client, "one").await;
    let late = take(&mut requests, "one").await;
    let (second, ()) = tokio::join!(ask(&client, "two"), async {
        let request = take(&mut requests, "two").await;
        client.reply(late.view(), "late").await.unwrap();
        client.reply(request.view(), "in time").await.unwrap();
    });
    assert_eq!(second, Ok("in time".to_owned()));
}

#[tokio::test]
async fn messages_with_bad_headers_in_the_inbox_are_ignored() {
    let (_broker, client) = start().await;
    let mut requests = subscribe(&client).await;
    let (reply, ()) = tokio::join!(ask(&client, "one"), async {
        let request = take(&mut requests, "one").await;
        let inbox = request.view().reply_to().unwrap();
        for id in [None, Some(&b""[..]), Some(b"x"), Some(b"\xff"), Some(b"999"), Some(b"99999999999999999999999")] {
            let bad = Message::new(inbox.clone(), "bad");
            let bad = match id {
                Some(id) => bad.header("broky-correlation-id", id.to_vec()),
                None => bad,
            };
            assert!(client.push(&[bad]).await.unwrap()[0].is_ok());
        }
        client.reply(request.view(), "good").await.unwrap();
    });
    assert_eq!(reply, Ok("good".to_owned()));
}

#[tokio::test]
async fn ordinary_message_gets_no_reply() {
    let (_broker, client) = start().await;
    let mut requests = subscribe(&client).await;
    let messages = [Message::new("ask.x", "one"), Message::new("ask.x", "two").header("broky-reply-to", "")];
    client.push(&messages).await.unwrap();
    for payload in ["one", "two"] {
        let message = take(&mut requests, payload).await;
        assert_eq!(client.reply(message.view(), "").await, Err(ReplyError::NotARequest));
    }
}

#[tokio::test]
async fn responder_can_report_an_error() {
    let (_broker, client) = start().await;
    let mut requests = subscribe(&client).await;
    let (reply, ()) = tokio::join!(ask(&client, "one"), async {
        let request = take(&mut requests, "one").await;
        client.reply_error(request.view(), "no such price").await.unwrap();
    });
    assert_eq!(reply, Err(RequestError::Failed("no such price".to_owned())));
}

#[tokio::test]
async fn rejected_request_fails_at_once() {
    let (broker, client) = start().await;
    broker.fault([PushFault::Reject { vbucket: None, code: ErrorCode::MessageTooLarge, retry: false }]);
    let error = ask(&client, "one").await.unwrap_err();
    let RequestError::Push(PushError::Rejected { code, .. }) = error else { panic!("{error:?}") };
    assert_eq!(code, ErrorCode::MessageTooLarge);
}

#[tokio::test]
async fn request_that_no_node_takes_says_so_at_its_deadline() {
    use_virtual_time();
    let (broker, client) = start().await;
    let request = |payload: &'static str| {
        let request = client.request(Message::new("ask.x", payload)).timeout(Duration::from_millis(50));
        in_time(request.into_future())
    };
    broker.pause(true);
    assert!(matches!(request("one").await, Err(RequestError::Inbox(SubscribeError::Open(_)))));
    broker.pause(false);
    ask_in_vain(&client, "two").await;
    broker.pause(true);
    assert!(matches!(request("three").await, Err(RequestError::Push(PushError::Unknown { .. }))));
}

#[tokio::test]
async fn reply_arrives_although_the_connection_breaks() {
    let (broker, client) = start().await;
    let mut requests = subscribe(&client).await;
    let (reply, ()) = tokio::join!(ask(&client, "one"), async {
        let request = take(&mut requests, "one").await;
        broker.cut_all();
        client.reply(request.view(), "two").await.unwrap();
    });
    assert_eq!(reply, Ok("two".to_owned()));
}

#[tokio::test]
async fn closing_the_client_ends_its_requests() {
    let (broker, client) = start().await;
    let (reply, ()) = tokio::join!(ask(&client, "one"), async {
        broker.until("the request is stored", |state| state.log.all().len() == 1).await;
        in_time(client.close()).await;
    });
    assert!(matches!(reply, Err(RequestError::Inbox(SubscribeError::Connect(_)))), "{reply:?}");
    assert!(ask(&client, "two").await.is_err());
}

#[tokio::test]
async fn inbox_ends_with_the_last_handle_of_the_client() {
    use_virtual_time();
    let (broker, client) = start().await;
    ask_in_vain(&client, "one").await;
    drop(client);
    broker.until("the subscription ends", |state| state.subscriptions.ended == state.subscriptions.opens.len()).await;
}

#[tokio::test]
async fn requests_and_their_inbox_share_a_connection_without_subscriptions() {
    use_virtual_time();
    let broker = Broker::start().await;
    let client = Client::builder().address(broker.address()).streams_per_connection(3).connect().await.unwrap();
    ask_in_vain(&client, "one").await;
    let _unread = [subscribe(&client).await, subscribe(&client).await, subscribe(&client).await];
    assert_eq!(broker.lock().connections, 2, "the inbox takes no room on the first connection");
    let _further = subscribe(&client).await;
    assert_eq!(broker.lock().connections, 3, "no subscription takes the room beside the inbox");
}
