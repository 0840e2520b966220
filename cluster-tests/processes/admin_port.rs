//! Tests of the ways to an admin port: one forwarded address, other host names, HTTP/2, and browsers.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, SystemTime};

use broky_net::tls::ClientTls;
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::Value;

use crate::admin::{http, report, until_ready};
use crate::balancer::service;
use crate::cluster::Cluster;
use crate::node::ServedNode;
use crate::process::{run, until};
use crate::ready::reissue;
use crate::tls::{Folder, new_token};

fn code(answer: &str) -> &str {
    answer.split(' ').nth(1).unwrap_or(answer)
}

#[cfg(target_os = "linux")]
#[test]
fn one_reachable_address_is_enough_for_every_command() {
    let mut cluster = Cluster::start(&["a"]);
    // The second node advertises 127.0.0.1, but its admin port listens on another address.
    let flags = ["--name", "b", "--admin-listen", "127.0.0.2:0", "--advertise", "127.0.0.1", "--join"];
    let peer = cluster.status(0)["cluster"]["nodes"][0]["peer"].as_str().unwrap().to_owned();
    let b = ServedNode::start_with(&[&flags[..], &[&peer]].concat());
    until_ready(&b.admin);
    let admin = service(vec![cluster.admin(0).to_owned()]);
    let ask = |args: &[&str]| run(&[args, &["--admin", &admin]].concat()).with_code(0);
    until("both nodes answer", || {
        let status: Value = serde_json::from_slice(&ask(&["status", "--json"]).stdout).unwrap();
        let nodes = status["cluster"]["nodes"].as_array()?;
        nodes.iter().all(|node| node["answers"] == true && node["lag_messages"] == 0).then_some(())
    });
    for args in
        [&["status"][..], &["top", "--once"], &["groups"], &["subscribers"], &["connections"], &["explain", "k"]]
    {
        let ended = ask(args);
        let text = ended.text() + &ended.stderr;
        assert!(!text.contains("not answer") && !text.contains("no answer"), "{args:?}: {text}");
    }
    ask(&["drain", "b", "--force"]);
    ask(&["forget", "b"]);
    cluster.stop(0);
}

#[test]
fn command_reaches_a_node_under_a_name_that_the_node_does_not_know() {
    let node = ServedNode::start();
    // The resolver takes this short form for 127.0.0.1, and the node takes it for a name.
    let admin = node.admin.replace("127.0.0.1", "127.1");
    run(&["status", "--admin", &admin]).with_code(0);
    run(&["forget", "z", "--admin", &admin]).with_code(68);
}

#[test]
fn forwarded_port_with_tls_needs_no_certificate_for_localhost() {
    let (folder, theirs) = (Folder::new(), Folder::new());
    reissue(&folder, SystemTime::now() + Duration::from_secs(600));
    let node = folder.serve(&["--admin-listen", "0.0.0.0:0", "--advertise", "127.0.0.1"]);
    let forwarded = service(vec![node.admin.replace("0.0.0.0", "127.0.0.1")]);
    let (certificate, key) = (folder.file("ops.pem"), folder.file("ops.key"));
    let status = |host: &str, trusted: &Folder| {
        let (admin, ca) = (forwarded.replace("127.0.0.1", host), trusted.file("ca.pem"));
        run(&["status", "--admin", &admin, "--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key])
    };
    for host in ["127.0.0.1", "localhost"] {
        status(host, &folder).with_code(0);
        assert!(status(host, &theirs).with_code(69).stderr.contains("another CA"));
    }
    // This address also reaches the forwarded port, but is no loopback address.
    assert!(status("0.0.0.0", &folder).with_code(69).stderr.contains("not valid for name"));
}

#[tokio::test]
async fn post_over_http2_may_name_a_service() {
    let node = ServedNode::start();
    for (host, status) in [("broky.default.svc:7402", 404), ("foreign.example", 403)] {
        let socket = TokioIo::new(tokio::net::TcpStream::connect(&node.admin).await.unwrap());
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::post(format!("http://{host}/nodes/z/forget")).body(String::new()).unwrap();
        assert_eq!(sender.send_request(request).await.unwrap().status(), status, "{host}");
    }
}

#[test]
fn plus_in_a_query_is_a_space() {
    let node = ServedNode::start();
    let token = |key: &str| report(&node.admin, &format!("/explain?key={key}")).unwrap()["token"].take();
    assert_eq!(token("a+b"), token("a%20b"));
    assert_ne!(token("a+b"), token("a%2Bb"));
}

#[test]
fn foreign_page_reads_nothing_and_probes_and_scripts_do() {
    let local = ServedNode::start_with(&["--allow-origin", "https://ops.example"]);
    let open = ServedNode::start_with(&["--admin-listen", "0.0.0.0:0", "--insecure", "--advertise", "127.0.0.1"]);
    let open = (open.admin.replace("0.0.0.0", "127.0.0.1"), open);
    let get = |admin: &str, path: &str, host: &str, more: &str| {
        code(&http(admin, &format!("GET {path} HTTP/1.0\r\nhost: {host}\r\n{more}\r\n"))).to_owned()
    };
    let browser = "accept-language: en\r\n";
    for admin in [&local.admin, &open.0] {
        until_ready(admin);
        for path in [
            "/",
            "/status",
            "/overview",
            "/groups",
            "/subscribers",
            "/mqtt/sessions",
            "/logs",
            "/explain?key=k",
            "/metrics",
        ] {
            assert_eq!(get(admin, path, "foreign.example:7402", browser), "403", "{path}");
            for host in ["10.1.2.3:7402", "localhost", "broky.default.svc.cluster.local:7402"] {
                assert_eq!(get(admin, path, host, browser), "200", "{path} at {host}");
            }
        }
        assert_eq!(get(admin, "/messages?key=k", "foreign.example", ""), "403");
        assert_eq!(get(admin, "/readyz", "balancer.example", ""), "200");
    }
    for path in ["/metrics", "/status"] {
        assert_eq!(get(&open.0, path, "n1.corp.example:7402", ""), "200");
        assert_eq!(get(&local.admin, path, "foreign.example", ""), "403");
    }
    assert_eq!(get(&local.admin, "/status", "ops.example", browser), "200");
}

#[test]
fn with_tls_probes_and_the_page_need_no_identity_and_data_needs_an_admin() {
    let folder = Folder::new();
    let (token, line) = new_token();
    let access = folder.file("access.toml");
    std::fs::write(&access, format!("[users.ops]\nadmin = true\n{line}")).unwrap();
    let node = folder.serve(&["--access", &access, "--admin-listen", "0.0.0.0:0", "--advertise", "127.0.0.1"]);
    let (admin, tls) = (node.admin.replace("0.0.0.0", "127.0.0.1"), ClientTls::new(folder.file("ca.pem")).unwrap());
    let ask = |line: &str, headers: &str| {
        let mut stream = tls.connect_blocking(&admin, TcpStream::connect(&admin).unwrap()).unwrap();
        write!(stream, "{line} HTTP/1.0\r\n{headers}\r\n").unwrap();
        let mut answer = String::new();
        let _ = stream.read_to_string(&mut answer);
        code(&answer).to_owned()
    };
    for line in ["GET /readyz", "GET /healthz", "GET /", "GET /page.js"] {
        assert_eq!(ask(line, "host: 10.244.0.7:7402\r\n"), "200", "{line}");
    }
    assert_eq!(ask("GET /overview", ""), "401");
    let operator = format!("host: broky.corp.example\r\nauthorization: Bearer {token}\r\n");
    assert_eq!(ask("GET /overview", &operator), "200");
    assert_eq!(ask("POST /nodes/z/forget", &operator), "404");
    assert_eq!(ask("POST /nodes/z/forget", &format!("{operator}origin: https://foreign.example\r\n")), "403");
}
