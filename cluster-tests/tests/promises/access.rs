//! Tests of the permissions for groups, and helpers for tests with users. `processes/access.rs` tries every call as every caller.

use std::path::Path;
use std::sync::Arc;

use broky_cluster_tests::grpc::{Call, Connection};
use broky_cluster_tests::launch::embedded::TestNode;
use broky_node::Access;
use broky_proto::v1::{self, ErrorCode};
use http::Request;
use prost::Message as _;
use prost_types::FileDescriptorSet;

/// The access file of the node, without tokens. `write_access` gives each user its own name as its token.
const ACCESS: &str = r#"
    [users.entitled]
    push = ["orders"]
    subscribe = ["orders"]
    groups = ["billing"]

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

/// Asks for the cluster map, which every user may read.
pub(crate) async fn attempt(connection: &mut Connection, token: &str) -> Verdict {
    let mut call = begin(connection, "Topology", Some(token)).await;
    call.try_send(broky_proto::frame::encode(&v1::TopologyRequest {}));
    call.half_close();
    call.next::<v1::TopologyResponse>().await.map_or_else(|end| Verdict::Refused(end.code), |_| Verdict::Allowed)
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
