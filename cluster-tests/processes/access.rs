//! Tries every port, route and command as every kind of caller. The lists of methods, routes and commands come from the
//! product, so the test fails until a new one has a rule here.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;

use broky_cluster_tests::grpc::Connection;
use broky_cluster_tests::http::{EventStream, call};
use broky_cluster_tests::launch::free_address;
use broky_cluster_tests::mqtt_client::{self, MqttClient};
use broky_net::tls::{ClientTls, sha256};
use broky_proto::frame::encode;
use broky_proto::pubsub_v1 as pubsub;
use broky_proto::v1::{self, ErrorCode};
use http::Request;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use self::Need::{Admin, Everything, Identity, Nothing, Payloads, Read, Work};
use self::Verdict::{Allowed, Denied, Unknown};
use crate::admin::{ADMIN_TOKEN, http, metric};
use crate::node::{ServedNode, lone_node, serve};
use crate::process::{Ended, Process, command, run};
use crate::tls::{Folder, assert_says};

/// The users. Each has its name as its token.
const USERS: [(&str, &str); 4] = [
    ("entitled", "push = ['orders']\nsubscribe = ['orders']\ngroups = ['billing']"),
    ("other", "certificate = 'app'\npush = ['refunds']\nsubscribe = ['refunds']\ngroups = ['shipping']"),
    ("reader", "subscribe = ['orders']\ngroups = ['audit']"),
    ("ops", "certificate = 'ops'\nadmin = true"),
];

/// The kind of each caller, its certificate, and its token.
const CALLERS: [(Kind, Option<&str>, Option<&str>); 10] = [
    (Kind::Stranger, None, None),
    (Kind::Stranger, None, Some("wrong")),
    (Kind::OtherUser, None, Some("other")),
    (Kind::OtherUser, Some("app"), None),
    (Kind::Reader, None, Some("reader")),
    (Kind::Worker, None, Some("entitled")),
    (Kind::Admin, None, Some("ops")),
    (Kind::Admin, Some("ops"), None),
    (Kind::Node, Some("n1"), None),
    (Kind::AdminToken, None, Some(ADMIN_TOKEN)),
];

/// The routes of the admin port. `/page.js` stands for the files of the status page.
const ADMIN_ROUTES: [(&str, &str, Need); 30] = [
    ("GET", "/", Nothing),
    ("GET", "/page.js", Nothing),
    ("GET", "/healthz", Nothing),
    ("GET", "/readyz", Nothing),
    ("GET", "/metrics", Nothing),
    ("GET", "/messages", Payloads),
    ("GET", "/groups/{name}/jobs", Payloads),
    ("GET", "/status", Admin),
    ("GET", "/logs", Admin),
    ("GET", "/overview", Admin),
    ("GET", "/subscribers", Admin),
    ("GET", "/groups", Admin),
    ("GET", "/connections", Admin),
    ("GET", "/mqtt/sessions", Admin),
    ("GET", "/explain", Admin),
    ("GET", "/nodes/{name}/can-stop", Admin),
    ("POST", "/connections/{name}/close", Admin),
    ("POST", "/mqtt/sessions/disconnect", Admin),
    ("POST", "/mqtt/sessions/delete", Admin),
    ("POST", "/copies", Admin),
    ("POST", "/groups/{name}/create", Admin),
    ("POST", "/groups/{name}/update", Admin),
    ("POST", "/groups/{name}/seek", Admin),
    ("POST", "/groups/{name}/delete", Admin),
    ("POST", "/groups/{name}/jobs/retry", Admin),
    ("POST", "/groups/{name}/jobs/delete", Admin),
    ("POST", "/nodes/{name}/drain", Admin),
    ("POST", "/nodes/{name}/gone", Admin),
    ("POST", "/nodes/{name}/forget", Admin),
    ("POST", "/generations/{name}/keep", Admin),
];

/// Commands that end by themselves. `NEW` stands for a new file, and `TIME` for a time-out.
const COMMANDS: [(&str, Need); 21] = [
    ("push orders", Work),
    ("sub orders --until-end", Read),
    ("request orders 1 --timeout TIME", Work),
    ("enqueue billing 1", Work),
    ("work billing --idle 100ms -- true", Work),
    ("jobs billing", Work),
    ("lock orders --wait 100ms -- true", Work),
    ("backup NEW --pattern orders", Read),
    ("restore backup", Work),
    ("status", Admin),
    ("connections", Admin),
    ("subscribers", Admin),
    ("groups delete absent", Admin),
    ("mqtt", Admin),
    ("top --once", Admin),
    ("explain orders", Admin),
    ("drain absent", Admin),
    ("forget absent", Admin),
    ("gone absent", Admin),
    ("resolve --keep absent", Admin),
    ("set --replicas 1 --min-isr 1", Admin),
];

/// Commands that keep running. Only the callers that they must refuse try them.
const LASTING_COMMANDS: [(&str, Need); 7] = [
    ("reply orders -- true", Read),
    ("verify", Everything),
    ("bench", Everything),
    ("pubmsg news", Everything),
    ("submsg news", Everything),
    ("lbroker server --port PORT", Everything),
    ("fanout --id a --topic news --listen 127.0.0.1:PORT", Everything),
];

/// Commands that ask no running node. `kafka` needs a Kafka broker first.
const UNTRIED_COMMANDS: [&str; 9] = ["demo", "chaos", "serve", "cert", "token", "filebus", "tools", "help", "kafka"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Stranger,
    /// A user of other keys and groups.
    OtherUser,
    Reader,
    Worker,
    Admin,
    Node,
    AdminToken,
}

/// The permission that an action needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Need {
    Nothing,
    Identity,
    /// To subscribe to `orders`.
    Read,
    /// To push to `orders`, or to use the group `billing`.
    Work,
    /// Keys that only the admin has.
    Everything,
    /// To use the admin port.
    Admin,
    /// To see messages at the admin port.
    Payloads,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    /// The action may still fail for another reason.
    Allowed,
    Denied,
    /// The node does not know the caller.
    Unknown,
}

impl Verdict {
    fn of(code: ErrorCode) -> Self {
        match code {
            ErrorCode::Unauthenticated => Unknown,
            ErrorCode::Denied => Denied,
            _ => Allowed,
        }
    }
}

/// A caller, with an address that leads to the client port through TLS with its certificate.
#[derive(Clone, Copy, Debug)]
struct Caller {
    kind: Kind,
    certificate: Option<&'static str>,
    token: Option<&'static str>,
    client_port: SocketAddr,
}

impl Caller {
    fn expects(self, need: Need) -> Verdict {
        match (self.kind, need) {
            (_, Nothing)
            | (Kind::Admin, _)
            | (Kind::Node, Admin)
            | (Kind::AdminToken, Admin | Payloads)
            | (Kind::OtherUser, Identity)
            | (Kind::Reader, Identity | Read)
            | (Kind::Worker, Identity | Read | Work) => Allowed,
            (Kind::Stranger | Kind::Node | Kind::AdminToken, _) => Unknown,
            (Kind::OtherUser | Kind::Reader | Kind::Worker, _) => Denied,
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_port_route_and_command_checks_its_caller() {
    let folder = Folder::new();
    let node = folder.serve(&["--access", &write_access(&folder)]);
    for args in [&["push", "orders", "--retain"][..], &["backup", &folder.file("backup"), "--pattern", "orders"]] {
        folder.run_as(Some("ops"), &node, args, "1\n").with_code(0);
    }
    let mut wrong = Vec::new();
    let mut check = |caller: Caller, action: &str, need, verdict| {
        if verdict != caller.expects(need) {
            wrong.push(format!("{action} is {verdict:?} for {caller:?}"));
        }
    };
    let mut callers = Vec::new();
    for (kind, certificate, token) in CALLERS {
        let tls = client_tls(&folder, certificate);
        let client_port = tunnel(tls.clone(), node.address.clone()).await;
        // An admin port on loopback needs TLS only for a certificate.
        let admin_port = match certificate {
            Some(_) => tunnel(tls.clone(), node.admin.clone()).await,
            None => node.admin.parse().unwrap(),
        };
        let caller = Caller { kind, certificate, token, client_port };
        call(client_port, "POST /v1/groups/billing/create?pattern=orders", &authorization(Some("ops")), "").await;
        callers.push(caller);
        let mut check = |action: &str, need, verdict| check(caller, action, need, verdict);
        for method in methods() {
            let (need, verdict) = attempt_method(caller, &method).await;
            check(&method, need, verdict);
        }
        check("MQTT", Work, attempt_mqtt(caller).await);
        for (method, path, need) in admin_routes() {
            let line = format!("{method} {}?pattern=orders&wait=false", path.replace("{name}", "absent"));
            let status = call(admin_port, &line, &authorization(token), "").await.status;
            check(
                &line,
                need,
                if status == 401 {
                    Unknown
                } else if status == 403 {
                    Denied
                } else {
                    Allowed
                },
            );
        }
        for route in routes(client_port).await {
            check(&route, need_of_route(&route), attempt_route(client_port, &route, token).await);
        }
        assert_eq!(opens_peer_port(&tls, &node.peers).await, kind == Kind::Node, "the port for nodes as {caller:?}");
    }
    call(callers[0].client_port, "POST /v1/groups/billing/create?pattern=orders", &authorization(Some("ops")), "")
        .await;
    for (line, need, is_lasting) in commands() {
        let tries = |caller: &&Caller| !is_lasting || caller.expects(need) != Allowed;
        let start = |caller: &Caller| (*caller, start_command(&folder, &node, *caller, line, need));
        let running: Vec<_> = callers.iter().filter(tries).map(start).collect();
        for (caller, process) in running {
            check(caller, line, need, verdict_of(&process.finish(b"1\n")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    node.stop();
}

#[test]
fn local_commands_find_the_token_in_the_data_directory() {
    let folder = Folder::new();
    let file = folder.file("data/admin.token");
    let spec = lone_node(&["--access", &write_access(&folder), "--data-dir", &folder.file("data"), "--vbuckets", "16"]);
    let node = ServedNode::start_from(&spec);
    let first = fs::read_to_string(&file).unwrap();
    node.groups(&["create", "mail", "--queue"]).with_code(0);
    assert_eq!(metric(&node.admin, "broky_access_unauthenticated_total "), 0.0);
    assert_says(&node.run(&["push", "orders", "--token-file", &file]).finish(b"1\n"), "no user has this token");
    node.stop();

    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let node = ServedNode::start_from(&spec);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(
        http(&node.admin, &format!("GET /status HTTP/1.0\r\n{}\r\n", authorization(Some(first.trim()))))
            .contains(" 401 ")
    );
    node.operate(&["status"]).with_code(0);
    // Another address gives the same answer as the node, but must not get its token.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let relay = runtime.block_on(broky_cluster_tests::relay::Relay::start(node.admin.parse().unwrap()));
    assert_says(&run(&["status", "--admin", &relay.address().to_string()]), &format!("a user who may read {file}"));
    node.stop();
}

#[test]
#[ignore = "needs root, to run a program as another user"]
fn other_user_of_the_machine_may_connect_as_a_node_only_with_insecure() {
    use std::os::unix::process::CommandExt as _;

    let folder = Folder::new();
    let access = write_access(&folder);
    for (flags, is_admitted) in [(&["--access", &access][..], false), (&["--access", &access, "--insecure"], true)] {
        let node = ServedNode::start_with(&[flags, &["--log", "info,broky_control::peer=debug"]].concat());
        let script = format!("exec 3<>/dev/tcp/{}; printf %0200d 0 >&3; cat <&3", node.peers.replace(':', "/"));
        let mut dialler = std::process::Command::new("bash");
        Process::start(dialler.args(["-c", &script]).uid(65_534).current_dir("/")).wait();
        // Only an admitted connection has its first bytes read.
        node.process.until_said(if is_admitted { "is no peer's" } else { "may not connect as a node" });
        assert_eq!(node.process.stderr().contains("is no peer's"), is_admitted);
    }
}

#[test]
fn short_admin_token_is_refused() {
    let folder = Folder::new();
    let mut node = serve(&lone_node(&["--access", &write_access(&folder)]));
    Process::start(node.env("BROKY_ADMIN_TOKEN", "admin"))
        .wait()
        .with_code(78)
        .saying("BROKY_ADMIN_TOKEN is too short");
}

fn write_access(folder: &Folder) -> String {
    let tables = USERS.map(|(name, rights)| {
        let hash: String = sha256(name.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
        format!("[users.{name}]\ntoken = 'sha256:{hash}'\n{rights}\n")
    });
    let file = folder.file("access.toml");
    fs::write(&file, tables.concat()).unwrap();
    file
}

fn authorization(token: Option<&str>) -> String {
    token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default()
}

fn client_tls(folder: &Folder, certificate: Option<&str>) -> ClientTls {
    let ca = folder.file("ca.pem");
    let Some(name) = certificate else { return ClientTls::new(ca).unwrap() };
    ClientTls::with_identity(ca, folder.file(&format!("{name}.pem")), folder.file(&format!("{name}.key"))).unwrap()
}

/// Returns an address without TLS that leads to `target`.
async fn tunnel(tls: ClientTls, target: String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let Ok(socket) = TcpStream::connect(&target).await else { return };
            socket.set_nodelay(true).unwrap();
            near.set_nodelay(true).unwrap();
            let mut far = tls.connect_other(&target, socket).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
    address
}

/// Whether the port for nodes completes the handshake. With TLS 1.3, a refusal arrives as an alert at the first read.
async fn opens_peer_port(tls: &ClientTls, address: &str) -> bool {
    let mut stream = tls.connect(address, TcpStream::connect(address).await.unwrap()).await.unwrap();
    let _ = stream.shutdown().await;
    !stream.read_u8().await.is_err_and(|error| error.kind() == std::io::ErrorKind::InvalidData)
}

/// The methods of both services, as `PACKAGE.SERVICE/METHOD`.
fn methods() -> Vec<String> {
    let services = [
        ("broky.v1.Broker", include_str!("../../proto/broky/v1/broky.proto")),
        ("broky.pubsub.v1.PubSub", include_str!("../../proto/broky/pubsub/v1/pubsub.proto")),
    ];
    let mut methods = Vec::new();
    for (service, definition) in services {
        let names = definition.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split_once('('));
        methods.extend(names.map(|(name, _)| format!("{service}/{name}")));
    }
    assert!(methods.len() >= 16, "{methods:?}");
    methods
}

/// Makes a call that uses the key `orders` or the group `billing`.
async fn attempt_method(caller: Caller, method: &str) -> (Need, Verdict) {
    let patterns = vec!["orders".into()];
    let order = pubsub::PushRequest { key: "orders".into(), ..Default::default() };
    let name = method.rsplit('.').next().unwrap();
    let (need, message) = match name {
        "Broker/Push" | "Broker/PushStream" => {
            let messages = vec![v1::Message { key: "orders".into(), ..Default::default() }];
            (Work, encode(&v1::PushRequest { messages, ..Default::default() }))
        }
        "Broker/Subscribe" => {
            let open = v1::subscribe_request::Request::Open(v1::Open { patterns, ..Default::default() });
            (Read, encode(&v1::SubscribeRequest { request: Some(open) }))
        }
        "Broker/Consume" => {
            let join = v1::Join { group: "billing".into(), patterns, member_id: 1, credit: 1, ..Default::default() };
            (Work, encode(&v1::ConsumeRequest { request: Some(v1::consume_request::Request::Join(join)) }))
        }
        "Broker/Copies" => {
            (Read, encode(&v1::CopiesRequest { part: v1::CopiesPart::Values.into(), patterns, ..Default::default() }))
        }
        "Broker/Topology" | "Broker/Heartbeats" | "Broker/Upgraded" => (Identity, encode(&())),
        "Broker/Responders" => (Work, encode(&v1::RespondersRequest { key: "orders".into(), ..Default::default() })),
        "Broker/Value" => (Read, encode(&v1::ValueRequest { key: "orders".into(), ..Default::default() })),
        "PubSub/Push" => (Work, encode(&order)),
        "PubSub/PushBatch" => (Work, encode(&pubsub::PushBatchRequest { messages: vec![order], ..Default::default() })),
        "PubSub/Subscribe" => {
            (Read, encode(&pubsub::SubscribeRequest { patterns: vec!["orders".into()], ..Default::default() }))
        }
        "PubSub/Get" => (Read, encode(&pubsub::GetRequest { key: "orders".into(), ..Default::default() })),
        "PubSub/Enqueue" => (Work, encode(&pubsub::EnqueueRequest { group: "billing".into(), ..Default::default() })),
        "PubSub/Cancel" => {
            let admin = "authorization: Bearer ops\r\n";
            call(caller.client_port, "POST /v1/groups/billing/enqueue?name=n", admin, "").await;
            (Work, encode(&pubsub::CancelRequest { group: "billing".into(), name: "n".into(), ..Default::default() }))
        }
        "PubSub/Request" => (Work, encode(&pubsub::RequestMessage { key: "orders".into(), ..Default::default() })),
        "PubSub/Take" => (Work, encode(&pubsub::TakeRequest { group: "billing".into(), ..Default::default() })),
        "PubSub/Settle" => (
            Work,
            encode(&pubsub::SettleRequest {
                group: "billing".into(),
                receipts: vec!["a".into()],
                ..Default::default()
            }),
        ),
        other => panic!("{other} has no rule: add it here, and to docs/security.md"),
    };
    let mut request = Request::post(format!("http://localhost/{method}")).header("content-type", "application/grpc");
    if let Some(token) = caller.token {
        request = request.header("authorization", format!("Bearer {token}"));
    }
    if ["PubSub/Take", "PubSub/Request"].contains(&name) {
        request = request.header("grpc-timeout", "2S");
    }
    let mut connection = Connection::open(caller.client_port).await;
    let mut call = connection.request(request.body(()).unwrap()).await;
    call.try_send(message);
    if !["Broker/Subscribe", "Broker/Consume"].contains(&name) {
        call.half_close();
    }
    let code = match call.next_bytes().await {
        Ok(answer) if name.starts_with("Broker/Push") => v1::PushResponse::decode(answer).unwrap().outcomes[0].code(),
        Ok(_) => ErrorCode::Unspecified,
        Err(end) => end.code,
    };
    (need, Verdict::of(code))
}

/// Publishes to `orders`. The token is the password.
async fn attempt_mqtt(caller: Caller) -> Verdict {
    use mqtt_client::{CONNECT, packet, publish, text};

    let head = [5, if caller.token.is_some() { 0x42 } else { 0x02 }, 0, 0, 0];
    let password = caller.token.map(text).unwrap_or_default();
    let mut client =
        MqttClient::dial(caller.client_port, &packet(CONNECT, &[&text("MQTT"), &head, &text("lamp"), &password])).await;
    if client.next().await.unwrap()[3] != 0 {
        return Unknown;
    }
    client.send(&publish("orders", b"1")).await;
    // The reason "not authorized" ends a PUBACK or a DISCONNECT.
    if client.next().await.unwrap().contains(&0x87) { Denied } else { Allowed }
}

/// [`ADMIN_ROUTES`], which must have each path in the node's table.
fn admin_routes() -> [(&'static str, &'static str, Need); 30] {
    let texts = include_str!("../../node/src/admin/routes.rs").split(", \"/").skip(1);
    let served: BTreeSet<_> = texts.map(|text| format!("/{}", text.split('"').next().unwrap())).collect();
    let listed = ADMIN_ROUTES[2..].iter().map(|(_, path, _)| (*path).to_owned()).collect();
    assert_eq!(served, listed, "add a rule here, and to docs/security.md");
    ADMIN_ROUTES
}

/// The commands to try, and whether each keeps running. Each command of `broky --help` must have a rule.
fn commands() -> Vec<(&'static str, Need, bool)> {
    let help = run(&["--help"]).text();
    let table = help.split("\n\n").find(|part| part.starts_with("Commands:")).unwrap();
    let names = table.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let offered: BTreeSet<_> = names.filter(|name| !name.is_empty()).collect();
    let tried = COMMANDS.iter().chain(&LASTING_COMMANDS).filter_map(|(line, _)| line.split(' ').next());
    assert_eq!(offered, tried.chain(UNTRIED_COMMANDS).collect(), "add a rule here");
    let ending = COMMANDS.map(|(line, need)| (line, need, false));
    ending.into_iter().chain(LASTING_COMMANDS.map(|(line, need)| (line, need, true))).collect()
}

fn start_command(folder: &Folder, node: &ServedNode, caller: Caller, line: &str, need: Need) -> Process {
    let port = free_address().unwrap().port().to_string();
    // Nobody answers an allowed request. A refusal must not lose a race with the time-out.
    let time = if caller.expects(need) == Allowed { "1" } else { "60" };
    let line = line.replace("NEW", &port).replace("PORT", &port).replace("TIME", time);
    let mut command = command(&Vec::from_iter(line.split(' ')));
    command.current_dir(folder.path());
    command.env("BROKY_TLS_CA", folder.file("ca.pem")).envs(caller.token.map(|token| ("BROKY_TOKEN", token)));
    if need == Admin {
        command.env("BROKY_ADMIN", &node.admin);
    } else {
        command.env("BROKY_SERVER", &node.address);
    }
    if let Some(name) = caller.certificate {
        command.env("BROKY_TLS_CERT", folder.file(&format!("{name}.pem")));
        command.env("BROKY_TLS_KEY", folder.file(&format!("{name}.key")));
    }
    Process::start(&mut command)
}

fn verdict_of(ended: &Ended) -> Verdict {
    let says = |words: &[&str]| ended.code != Some(0) && words.iter().any(|it| ended.stderr.contains(it));
    assert_ne!(ended.code, Some(2), "{}", ended.stderr);
    if says(&["has no identity", "no user has"]) {
        Unknown
    } else if says(&["may not", "(DENIED)", "is no admin"]) {
        Denied
    } else {
        Allowed
    }
}

fn need_of_route(route: &str) -> Need {
    match route {
        // The ticket of a stream is the permission to report its progress.
        "/v1/progress" => Identity,
        _ if ["push", "request", "groups"].iter().any(|word| route.contains(word)) => Work,
        _ => Read,
    }
}

/// The routes of the HTTP API. A subscription has a second entry, with its token in the query.
async fn routes(address: SocketAddr) -> Vec<String> {
    let answer = call(address, "GET /v1/", "", "").await;
    let words = answer.body.split([' ', ',', ';']).filter(|word| word.starts_with("/v1/"));
    let verbs = ["join", "leave", "jobs", "enqueue", "cancel", "counts", "create", "update", "delete"];
    let routes = words.chain(["/v1/subscribe?token"]).map(str::to_owned);
    let routes: Vec<_> = routes.chain(verbs.map(|verb| format!("/v1/groups/NAME/{verb}"))).collect();
    assert!(routes.len() >= 16, "{routes:?}");
    routes
}

/// Makes an HTTP request that uses the key `orders`.
async fn attempt_route(address: SocketAddr, route: &str, token: Option<&str>) -> Verdict {
    let header = authorization(token);
    let query = token.map(|token| format!("&token={token}")).unwrap_or_default();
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
        Some(answer) => Verdict::of(ErrorCode::from_name(answer.json()["code"].as_str().unwrap())),
        None => Allowed,
    }
}
