//! Tests the permissions of every gRPC method for every kind of user. The list of methods comes from the service
//! definition, so the test fails until a new method has a case in `attempt`. The HTTP routes come from the node's answer
//! to an unknown path.

use std::path::Path;
use std::sync::Arc;

use broky_cluster_tests::grpc::{Call, Connection, End};
use broky_cluster_tests::http::{EventStream, call};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_node::Access;
use broky_proto::v1::{self, ErrorCode, OutcomeKind};
use http::Request;
use prost::Message as _;
use prost_types::FileDescriptorSet;

/// The access file of the node, without tokens. `write_access` gives each user its own name as its token.
const ACCESS: &str = r#"
    [users.entitled]
    push = ["orders"]
    subscribe = ["orders"]
    groups = ["billing"]

    [users.other]
    push = ["refunds"]
    subscribe = ["refunds"]
    groups = ["shipping"]

    [users.reader]
    subscribe = ["orders"]
    groups = ["audit"]

    [users.ops]
    admin = true
"#;

/// The outcome of a call for one identity.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Allowed,
    Refused(ErrorCode),
}

/// The methods of the service, from its definition.
pub(crate) fn methods() -> Vec<String> {
    let set = FileDescriptorSet::decode(broky_proto::DESCRIPTORS).unwrap();
    let services = set.file.iter().flat_map(|file| &file.service);
    let broker = services.filter(|service| service.name() == "Broker");
    broker.flat_map(|service| &service.method).map(|method| method.name().to_owned()).collect()
}

pub(crate) async fn begin(connection: &mut Connection, method: &str, token: Option<&str>) -> Call {
    let request = Request::post(format!("http://test/broky.v1.Broker/{method}"));
    let request = request.header("content-type", "application/grpc").header("te", "trailers");
    let request = match token {
        Some(token) => request.header("authorization", format!("Bearer {token}")),
        None => request,
    };
    connection.request(request.body(()).unwrap()).await
}

fn verdict(end: &End) -> Verdict {
    match end.code {
        ErrorCode::Unspecified => panic!("{end:?}"),
        code => Verdict::Refused(code),
    }
}

/// Makes a call that uses the key `orders` and the group `billing`.
pub(crate) async fn attempt(connection: &mut Connection, method: &str, token: Option<&str>) -> Verdict {
    let mut call = begin(connection, method, token).await;
    let patterns = vec!["orders".into()];
    match method {
        "Push" | "PushStream" => {
            let message = v1::Message { key: "orders".into(), ..v1::Message::default() };
            call.try_send(broky_proto::frame::encode(&v1::PushRequest {
                messages: vec![message],
                ..Default::default()
            }));
            call.half_close();
            match call.next::<v1::PushResponse>().await {
                Ok(response) if response.outcomes[0].kind() == OutcomeKind::Committed => Verdict::Allowed,
                Ok(response) => Verdict::Refused(response.outcomes[0].code()),
                Err(end) => verdict(&end),
            }
        }
        "Subscribe" => {
            let open = v1::subscribe_request::Request::Open(v1::Open { patterns, ..v1::Open::default() });
            call.try_send(broky_proto::frame::encode(&v1::SubscribeRequest { request: Some(open) }));
            call.next::<v1::Delivery>().await.map_or_else(|end| verdict(&end), |_| Verdict::Allowed)
        }
        "Consume" => {
            let join = v1::Join { group: "billing".into(), patterns, member_id: 1, credit: 1, ..v1::Join::default() };
            let join = v1::consume_request::Request::Join(join);
            call.try_send(broky_proto::frame::encode(&v1::ConsumeRequest { request: Some(join) }));
            call.next::<v1::ConsumeResponse>().await.map_or_else(|end| verdict(&end), |_| Verdict::Allowed)
        }
        "Copies" => {
            let part = v1::CopiesPart::Values.into();
            call.try_send(broky_proto::frame::encode(&v1::CopiesRequest { part, patterns, ..Default::default() }));
            call.half_close();
            call.next::<v1::CopiesResponse>().await.map_or_else(|end| verdict(&end), |_| Verdict::Allowed)
        }
        "Topology" => {
            call.try_send(broky_proto::frame::encode(&v1::TopologyRequest {}));
            call.half_close();
            call.next::<v1::TopologyResponse>().await.map_or_else(|end| verdict(&end), |_| Verdict::Allowed)
        }
        "Upgraded" | "Responders" => {
            call.try_send(broky_proto::frame::encode(&v1::RespondersRequest {
                key: "orders".into(),
                ..Default::default()
            }));
            call.half_close();
            call.next::<v1::RespondersResponse>().await.map_or_else(|end| verdict(&end), |_| Verdict::Allowed)
        }
        "Value" => {
            call.try_send(broky_proto::frame::encode(&v1::ValueRequest { key: "orders".into(), ..Default::default() }));
            call.half_close();
            call.next::<v1::ValueResponse>().await.map_or_else(|end| verdict(&end), |_| Verdict::Allowed)
        }
        "Heartbeats" => match call.next::<v1::ConnectionHeartbeat>().await {
            // The call lacks its header, which the node checks after the identity.
            Err(end) if end.code == ErrorCode::Malformed => Verdict::Allowed,
            answer => verdict(&answer.unwrap_err()),
        },
        other => panic!("{other} has no rule: add it here, and to docs/security.md"),
    }
}

/// The routes of the HTTP API. A subscription has a second entry, with its token in the query.
async fn routes(node: &TestNode) -> Vec<String> {
    let answer = call(node.address(), "GET /v1/", "", "").await;
    let words = answer.body.split([' ', ',', ';']).filter(|word| word.starts_with("/v1/"));
    let verbs = ["join", "leave", "jobs", "enqueue", "cancel", "counts", "create", "update", "delete"];
    let routes = words.chain(["/v1/subscribe?token"]).map(str::to_owned);
    routes.chain(verbs.map(|verb| format!("/v1/groups/NAME/{verb}"))).collect()
}

/// Makes an HTTP request that uses the key `orders`.
async fn attempt_route(node: &TestNode, route: &str, token: Option<&str>) -> Verdict {
    let (address, header) = (node.address(), token.map(|token| format!("authorization: Bearer {token}\r\n")));
    let (header, query) =
        (header.unwrap_or_default(), token.map(|token| format!("&token={token}")).unwrap_or_default());
    let subscribe = async |query: &str, header: &str| {
        EventStream::open(address, &format!("/v1/subscribe?pattern=orders{query}"), header).await.err()
    };
    let answer = match route {
        "/v1/push" => Some(call(address, "POST /v1/push", &header, r#"{"key":"orders"}"#).await),
        "/v1/push/KEY" => Some(call(address, "POST /v1/push/orders", &header, "").await),
        "/v1/progress" => Some(call(address, "POST /v1/progress", &header, "[]").await),
        "/v1/values" => Some(call(address, "GET /v1/values?pattern=orders", &header, "").await),
        "/v1/values/KEY" => {
            Some(call(address, "GET /v1/values/orders", &header, "").await).filter(|it| it.status != 404)
        }
        "/v1/groups/NAME/" => Some(call(address, "POST /v1/groups/billing/take?wait_ms=0", &header, "").await),
        "/v1/groups/NAME/join" => {
            EventStream::request(address, "POST /v1/groups/billing/join?member=m", &header).await.err()
        }
        "/v1/groups/NAME/leave" => Some(call(address, "POST /v1/groups/billing/leave?member=m", &header, "").await),
        "/v1/groups/NAME/jobs" => Some(call(address, "GET /v1/groups/billing/jobs", &header, "").await),
        "/v1/groups/NAME/enqueue" => Some(call(address, "POST /v1/groups/billing/enqueue", &header, "").await),
        "/v1/groups/NAME/cancel" => {
            call(address, "POST /v1/groups/billing/enqueue?name=n", "authorization: Bearer ops\r\n", "").await;
            Some(call(address, "POST /v1/groups/billing/cancel?name=n", &header, "").await)
        }
        "/v1/groups/NAME/counts" => Some(call(address, "GET /v1/groups/billing/counts", &header, "").await),
        "/v1/groups/NAME/create" => {
            Some(call(address, "POST /v1/groups/billing/create?pattern=orders", &header, "").await)
        }
        "/v1/groups/NAME/update" => Some(call(address, "POST /v1/groups/billing/update?rate=9", &header, "").await),
        // The group can still have members, and then stays. After its deletion, it is missing.
        "/v1/groups/NAME/delete" => Some(call(address, "POST /v1/groups/billing/delete", &header, "").await)
            .filter(|it| ![404, 409].contains(&it.status)),
        "/v1/request/KEY" => Some(call(address, "POST /v1/request/orders?timeout_ms=1500", &header, "").await),
        "/v1/subscribe" => subscribe("", &header).await,
        "/v1/subscribe?token" => subscribe(&query, "").await,
        other => panic!("{other} has no rule: add it here, and to docs/security.md"),
    };
    // No responder answers the request.
    match answer.filter(|answer| ![200, 504].contains(&answer.status)) {
        Some(answer) => Verdict::Refused(ErrorCode::from_name(answer.json()["code"].as_str().unwrap())),
        None => Verdict::Allowed,
    }
}

/// Writes an access file in which each user's token is the user's name. Replaces an earlier file atomically.
pub(crate) fn write_access(path: &Path, text: &str) {
    let with_token = |line: &str| match line.trim().strip_prefix("[users.").and_then(|rest| rest.strip_suffix(']')) {
        Some(name) => {
            let hash: String =
                broky_net::tls::sha256(name.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
            format!("{line}\ntoken = \"sha256:{hash}\"\n")
        }
        None => format!("{line}\n"),
    };
    let new = path.with_extension("new");
    std::fs::write(&new, text.lines().map(with_token).collect::<String>()).unwrap();
    std::fs::rename(&new, path).unwrap();
}

#[tokio::test]
async fn every_call_checks_the_identity_and_the_permissions() {
    use Verdict::{Allowed, Refused};

    let path = std::env::temp_dir().join(format!("broky-access-{}.toml", std::process::id()));
    write_access(&path, ACCESS);
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(1, |config| config.access = access);

    let identities = |other| {
        let unknown = Refused(ErrorCode::Unauthenticated);
        [
            (None, unknown),
            (Some("wrong"), unknown),
            (Some("other"), other),
            (Some("entitled"), Allowed),
            (Some("ops"), Allowed),
        ]
    };
    let methods = methods();
    assert!(methods.len() >= 5, "{methods:?}");
    for method in &methods {
        let mut connection = Connection::open(node.address()).await;
        // Every user may see the cluster map, because clients need it.
        let other = if ["Topology", "Heartbeats", "Upgraded"].contains(&method.as_str()) {
            Allowed
        } else {
            Refused(ErrorCode::Denied)
        };
        for (token, expected) in identities(other) {
            assert_eq!(attempt(&mut connection, method, token).await, expected, "{method} as {token:?}");
        }
    }
    let routes = routes(&node).await;
    assert!(routes.len() >= 6, "{routes:?}");
    for route in &routes {
        let reader = if ["push", "request", "groups"].iter().any(|word| route.contains(word)) {
            Refused(ErrorCode::Denied)
        } else {
            Allowed
        };
        // The ticket of a stream is the permission to report its progress.
        let other = if route == "/v1/progress" { Allowed } else { Refused(ErrorCode::Denied) };
        for (token, expected) in identities(other).into_iter().chain([(Some("reader"), reader)]) {
            assert_eq!(attempt_route(&node, route, token).await, expected, "{route} as {token:?}");
        }
    }
    node.stop().await;
}

#[tokio::test]
async fn patterns_of_a_group_need_a_permission_even_when_the_request_omits_them() {
    use broky_proto::v1::GroupAction::{Create, SeekLive, Update};
    use broky_proto::v1::consume_request::Request::{Change, Join};

    use crate::backlog::change;

    let path = std::env::temp_dir().join(format!("broky-access-groups-{}.toml", std::process::id()));
    write_access(&path, ACCESS);
    let access = Arc::new(Access::new(path.clone()).unwrap());
    std::fs::remove_file(&path).unwrap();
    let node = TestNode::start_with(1, |config| config.access = access);
    let mut connection = Connection::open(node.address()).await;
    let mut request = async |token, request| {
        let mut call = begin(&mut connection, "Consume", Some(token)).await;
        call.send_message(&v1::ConsumeRequest { request: Some(request) });
        call.next::<v1::ConsumeResponse>().await.map(|_| call)
    };
    let all = vec!["*".to_owned(), "!system*".to_owned()];
    let rights = Some(v1::Rights { subscribe: all.clone(), push: all });
    let join = v1::Join { group: "billing".into(), member_id: 1, credit: 1, rights, ..v1::Join::default() };
    request("entitled", Change(change(Create, "billing", &["orders"], &[]))).await.unwrap();
    let audit = |options| Change(change(Create, "audit", &["orders"], options));
    let refused = request("reader", audit(&[])).await.expect_err("a reader cannot stop producers");
    refused.assert_refused(ErrorCode::Denied, "let a user with that permission create");
    refused.assert_refused(ErrorCode::Denied, "`drop_oldest`");
    request("reader", audit(&[("when_full", "drop_oldest")])).await.unwrap();
    let mut member = request("entitled", Join(join.clone())).await.unwrap();
    request("ops", Change(change(Update, "billing", &["refunds"], &[]))).await.unwrap();
    let end = loop {
        if let Err(end) = member.next::<v1::ConsumeResponse>().await {
            break end;
        }
    };
    end.assert_refused(ErrorCode::Denied, "refunds");
    for denied in [
        Join(join.clone()),
        Join(v1::Join { patterns: vec!["orders".into()], is_rejoin: true, ..join }),
        Change(change(Update, "billing", &["orders"], &[])),
        Change(change(SeekLive, "billing", &[], &[])),
    ] {
        assert_eq!(request("entitled", denied).await.err().map(|end| end.code), Some(ErrorCode::Denied));
    }
}
