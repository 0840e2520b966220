//! Plain HTTP requests to a node, and waits for the answers of its admin port.

#![expect(clippy::indexing_slicing, reason = "for tests: a failure here fails the test")]

use std::io::{Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs};

use serde_json::Value;

use super::process::{DEADLINE, run, until};

/// The `BROKY_ADMIN_TOKEN` of each node. [`is_ok`] and [`report`] send it, so they also work with an access file.
pub const ADMIN_TOKEN: &str = "the-admin-token-of-the-tests";

/// Sends a whole request, and returns the answer with its head. Empty when nothing listens at the address.
pub fn http(address: impl ToSocketAddrs, request: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address) else { return String::new() };
    let _ = stream.set_read_timeout(Some(DEADLINE));
    let _ = stream.write_all(request.as_bytes());
    let mut answer = String::new();
    let _ = stream.read_to_string(&mut answer);
    answer
}

/// Sends a GET request without headers. See [`http`].
pub fn get(address: impl ToSocketAddrs, path: &str) -> String {
    http(address, &format!("GET {path} HTTP/1.0\r\n\r\n"))
}

/// Whether a GET request has the status 200.
pub fn is_ok(admin: impl ToSocketAddrs, path: &str) -> bool {
    has_status_200(&get_as_admin(admin, path))
}

fn get_as_admin(admin: impl ToSocketAddrs, path: &str) -> String {
    http(admin, &format!("GET {path} HTTP/1.0\r\nauthorization: Bearer {ADMIN_TOKEN}\r\n\r\n"))
}

fn has_status_200(answer: &str) -> bool {
    answer.split(' ').nth(1) == Some("200")
}

/// Requests a page in JSON. `None` when the node does not answer with JSON.
pub fn report(admin: impl ToSocketAddrs, path: &str) -> Option<Value> {
    serde_json::from_str(get_as_admin(admin, path).split_once("\r\n\r\n")?.1).ok()
}

/// Waits until `/readyz` has the status 200.
pub fn until_ready(admin: impl ToSocketAddrs) {
    until("the node is ready", || is_ok(&admin, "/readyz").then_some(()));
}

/// Tells a node that the machines of these nodes are gone, as soon as it waits for them.
pub fn until_gone(admin: impl ToString, names: &[&str]) {
    let admin = admin.to_string();
    let args = [&["gone", "--admin", &admin], names].concat();
    until("the node takes the word", || (run(&args).code == Some(0)).then_some(()));
}

/// Waits until a node reports exactly these nodes, each with its liveness. The names must be in alphabetical order.
pub fn until_nodes(admin: impl ToSocketAddrs, expected: &[(&str, &str)]) {
    until(&format!("the cluster has the nodes {expected:?}"), || {
        let status = report(&admin, "/status")?;
        let nodes = status["cluster"]["nodes"].as_array()?.iter();
        let mut states: Vec<_> =
            nodes.map(|it| it["name"].as_str().zip(it["liveness"].as_str())).collect::<Option<_>>()?;
        states.sort_unstable();
        (states == expected).then_some(())
    });
}

/// Runs a command with `--json` at a node, and returns what it prints.
pub fn json(args: &[&str], admin: &str) -> Value {
    let out = run(&[args, &["--json", "--admin", admin]].concat()).with_code(0).stdout;
    serde_json::from_slice(&out).unwrap()
}

/// The page `/metrics`. Waits while the node is too busy to make it.
pub fn metrics_page(admin: &str) -> String {
    until("the node has metrics", || Some(get(admin, "/metrics")).filter(|page| has_status_200(page)))
}

/// The value on the line of `/metrics` that starts with `name`.
pub fn metric(admin: &str, name: &str) -> f64 {
    let page = metrics_page(admin);
    let line = page.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("no {name} in {page}"));
    line.trim().parse().unwrap()
}

/// Waits until a [`metric`] has this value.
pub fn until_metric(admin: &str, name: &str, value: f64) {
    until(&format!("{name} is {value}"), || (metric(admin, name) == value).then_some(()));
}
