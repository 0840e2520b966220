//! The data that an accident must not destroy: values, a lock, jobs in every state, and an MQTT session.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use broky_cluster_tests::http::call;
use broky_cluster_tests::mqtt_client::{DISCONNECT, Hello, MqttClient, PUBACK, packet, publish, text};
use broky_cluster_tests::wait::until;
use serde_json::Value;

use crate::node::ServedNode;
use crate::process::Process;

/// The number of values, of waiting jobs and of delayed jobs. So many keys reach nearly all vbuckets.
const COUNT: usize = 50;

/// Jobs by key, each with its state.
type Jobs = BTreeMap<String, String>;

pub(super) struct Load {
    jobs: Jobs,
    /// A paused `broky lock`, whose lease outlasts the test.
    _holder: Process,
}

impl Load {
    pub(super) async fn store(node: &ServedNode) -> Self {
        let address = node.address.parse().unwrap();
        node.groups(&["create", "mail", "mail.*", "--ack-deadline", "1h"]).with_code(0);
        for (key, settlement) in
            [("mail.done", Some("ack")), ("mail.dead", Some("dead-letter")), ("mail.running", None)]
        {
            node.push_lines(key, b"job\n");
            let taken = call(address, "POST /v1/groups/mail/take", "", "").await.json();
            let receipt = taken["jobs"][0]["receipt"].as_str().unwrap();
            if let Some(verb) = settlement {
                let settled = call(address, &format!("POST /v1/groups/mail/{verb}?receipt={receipt}"), "", "").await;
                assert_eq!(settled.status, 200, "{settled:?}");
            }
        }
        for (prefix, flags) in
            [("mail.waiting", &[][..]), ("mail.delayed", &["--delay", "1h"]), ("price", &["--retain"])]
        {
            let lines = lines(prefix).into_iter().collect::<Vec<_>>().join("\n");
            node.run(&[&["push", "--keyed"], flags].concat()).finish(lines.as_bytes()).with_code(0);
        }
        let mut holder = lock(node, "echo held; exec cat");
        assert_eq!(holder.read_line(), "held\n");
        holder.stop();
        leave_session(address).await;
        let jobs =
            until("the group has all jobs", async || jobs(address).await, |jobs| jobs.len() == 2 * COUNT + 2).await;
        assert_eq!(jobs.values().collect::<BTreeSet<_>>().len(), 4, "{jobs:?}");
        Self { jobs, _holder: holder }
    }

    pub(super) async fn check(self, node: &ServedNode) {
        let address = node.address.parse().unwrap();
        let read = ["sub", "price.*", "--from", "latest", "--until-end", "--format", r"%k\t%p\n"];
        let values = node.run(&read).wait().with_code(0).text();
        assert_eq!(values.lines().map(str::to_owned).collect::<BTreeSet<_>>(), lines("price"));
        lock(node, "true").wait().with_code(75);
        // A group delivers at least once, so a running job may wait again.
        let is_kept = |key: &String, state: &String| self.jobs.get(key) == Some(state) || key == "mail.running";
        let are_back =
            |jobs: &Jobs| jobs.len() == self.jobs.len() && jobs.iter().all(|(key, state)| is_kept(key, state));
        until("all jobs are back in their states", async || jobs(address).await, are_back).await;
        let (mut device, is_resumed) = connect(address, "device").await;
        assert!(is_resumed, "the MQTT session is lost");
        let queued = device.next().await.unwrap();
        assert!(queued.ends_with(b"queued"), "{}", queued.escape_ascii());
        node.push_lines("after", b"the cluster takes pushes\n");
    }
}

fn lock(node: &ServedNode, script: &str) -> Process {
    Process::start(node.command(&["lock", "lock", "--lease", "1h"]).args(["--", "sh", "-c", script]))
}

/// The input of `broky push --keyed`.
fn lines(prefix: &str) -> BTreeSet<String> {
    (0..COUNT).map(|number| format!("{prefix}.{number}\t{number}")).collect()
}

/// Empty while the group does not answer.
async fn jobs(address: SocketAddr) -> Jobs {
    let answer = call(address, "GET /v1/groups/mail/jobs?max=1000", "", "").await.json();
    let field = |job: &Value, name: &str| job[name].as_str().unwrap().to_owned();
    answer["jobs"].as_array().into_iter().flatten().map(|job| (field(job, "key"), field(job, "state"))).collect()
}

/// Leaves the persistent session `device`, with one message in its queue.
async fn leave_session(address: SocketAddr) {
    let (mut device, _) = connect(address, "device").await;
    device.send(&packet(0x82, &[&[0, 1, 0], &text("lamp"), &[1]])).await;
    assert_eq!(device.next().await.unwrap(), [0x90, 4, 0, 1, 0, 1]);
    device.send(&[DISCONNECT, 0]).await;
    device.rest().await;
    let (mut sender, _) = connect(address, "sender").await;
    sender.send(&publish("lamp", b"queued")).await;
    assert_eq!(sender.next().await.unwrap(), PUBACK);
}

/// Also returns whether the node had a session of this client.
async fn connect(address: SocketAddr, client_id: &str) -> (MqttClient, bool) {
    let hello = Hello { client_id, session_expiry_s: 86_400, ..Hello::default() }.encode();
    let dial = async || {
        let mut client = MqttClient::dial(address, &hello).await;
        (client.next().await.unwrap(), client)
    };
    // A node answers "unavailable" until it has heard the versions of all nodes.
    let (connack, client) = until("the node accepts MQTT", dial, |(connack, _)| connack[3] == 0).await;
    (client, connack[2] == 1)
}
