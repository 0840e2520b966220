//! A responder learns the inbox of its requester, and must not reach the replies of other responders with it.

use std::sync::Arc;

use broky_client::{Client, ErrorCode, Event, Message, Received, SubscribeError, SubscribeOptions, Subscription};
use broky_cluster_tests::http::call;
use broky_cluster_tests::launch::embedded::TestNode;
use broky_cluster_tests::wait::in_time;
use broky_node::Access;
use bytes::Bytes;
use futures_util::StreamExt as _;

use crate::access::write_access;

const ACCESS: &str = r#"
    [users.shop]
    push = ["price"]

    [users.prices]
    subscribe = ["price"]
    push = ["!system/inbox/*"]
"#;

async fn next(requests: &mut Subscription) -> Received {
    match in_time("a request", requests.next()).await.unwrap().unwrap() {
        Event::Message(request) => request,
        Event::Gap(gap) => panic!("{gap:?}"),
    }
}

#[tokio::test]
async fn responder_can_neither_read_the_inbox_nor_count_to_the_next_id() {
    let path = std::env::temp_dir().join(format!("broky-inboxes-{}.toml", std::process::id()));
    write_access(&path, ACCESS);
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(1, |config| config.access = access);
    let connect = |user| Client::builder().address(node.address().to_string()).token(user).unwrap().connect();
    let shop = connect("shop").await.unwrap();
    let prices = connect("prices").await.unwrap();
    let mut requests = prices.subscribe(SubscribeOptions::new(["price"])).await.unwrap();

    let asking = async {
        for _ in 0..2 {
            assert_eq!(shop.request(Message::new("price", "tea")).await.unwrap().payload(), b"17");
        }
        let header = "authorization: Bearer shop\r\n";
        assert_eq!(call(node.address(), "POST /v1/request/price", header, "tea").await.status, 200);
    };
    let responding = async {
        let mut ids = Vec::new();
        for _ in 0..3 {
            let request = next(&mut requests).await;
            let inbox = request.view().reply_to().unwrap();
            for patterns in [vec![inbox.clone()], vec![inbox, Bytes::from("!system/inbox/guess")]] {
                let refused = prices.subscribe(SubscribeOptions::new(patterns)).await.unwrap_err();
                assert!(matches!(&refused, SubscribeError::Refused { code: ErrorCode::Denied, .. }), "{refused}");
            }
            let id = &request.view().headers()["broky-correlation-id"];
            ids.push(str::from_utf8(id).unwrap().parse::<u64>().unwrap());
            prices.reply(request.view(), "17").await.unwrap();
        }
        assert!(ids[0].abs_diff(ids[1]) > 1_000, "{ids:?}");
    };
    tokio::join!(asking, responding);
    node.stop().await;
}
