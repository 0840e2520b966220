//! Prometheus metrics. Each scrape reads the counters of the workers, so the data path spends no time on metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broky_control::{ClusterStatus, PeerStats, PortStats};
use metrics::{Unit, counter, describe_counter, describe_gauge, gauge, with_local_recorder};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

use crate::log::dropped_log_lines;
use crate::process;
use crate::worker::{Lag, Latencies, WorkerStats};

/// All values of one scrape.
pub(crate) struct Snapshot {
    pub(crate) workers: Vec<WorkerStats>,
    /// The counters of each port, with the port's name. The port of clients comes first.
    pub(crate) ports: [(&'static str, PortStats); 3],
    pub(crate) peers: Arc<PeerStats>,
    pub(crate) memory_max_bytes: usize,
    pub(crate) uptime_seconds: f64,
    /// When the node's certificate expires, in seconds since the Unix epoch. `None` without TLS.
    pub(crate) certificate_expires: Option<u64>,
    /// Two counters: the calls without a known identity, and the messages and calls that a user's permissions or limits
    /// did not allow.
    pub(crate) access: [u64; 2],
    pub(crate) cluster: ClusterStatus,
}

impl Snapshot {
    /// The largest lag of this node's subscribers.
    pub(crate) fn lag(&self) -> Lag {
        self.workers.iter().map(|worker| worker.lag).fold(Lag::default(), Lag::max)
    }
}

/// Renders snapshots in Prometheus' text format.
pub(crate) struct Exporter {
    recorder: PrometheusRecorder,
}

impl Exporter {
    pub(crate) fn new() -> Self {
        let recorder = PrometheusBuilder::new().build_recorder();
        with_local_recorder(&recorder, describe);
        Self { recorder }
    }

    pub(crate) fn render(&self, snapshot: &Snapshot) -> String {
        with_local_recorder(&self.recorder, || record(snapshot));
        let latencies = snapshot.workers.iter().fold(Latencies::default(), |sum, worker| sum.merge(&worker.latencies));
        self.recorder.handle().render() + &latencies.render("broky_push_seconds", PUSH_SECONDS)
    }
}

const PUSH_SECONDS: &str = "Time from a push request to its outcome, of one request in eight. Rising: look at \
                            broky_replication_uncommitted_messages and at the CPU.";

const COUNTERS: &[(&str, Unit, &str)] = &[
    (
        "broky_push_messages_total",
        Unit::Count,
        "Messages stored. Flat under load: look at rejections and at the publishers.",
    ),
    (
        "broky_replication_messages_total",
        Unit::Count,
        "Messages taken from leaders. Flat on a node that follows: look at its links and at the ISR.",
    ),
    (
        "broky_push_duplicate_messages_total",
        Unit::Count,
        "Retried messages that were stored already. Rising: publishers lose their connections or time out.",
    ),
    (
        "broky_push_rejected_messages_total",
        Unit::Count,
        "Messages refused by a vbucket. Rising: look at the ISR, then for producers that share an id.",
    ),
    (
        "broky_push_producers_forgotten_total",
        Unit::Count,
        "Producers forgotten for want of memory: their retries may be stored twice. Rising: raise --memory.",
    ),
    ("broky_log_blocks_total", Unit::Count, "Blocks committed. Messages per block tell how well load is batched."),
    ("broky_log_block_bytes_total", Unit::Bytes, "Bytes of the blocks committed."),
    (
        "broky_log_evicted_messages_total",
        Unit::Count,
        "Messages that left the memory. What subscribers have not read by then they miss, with a gap: raise --memory to keep more.",
    ),
    (
        "broky_relay_sent_messages_total",
        Unit::Count,
        "Messages led here and handed to nodes that do not hold them, for their subscribers.",
    ),
    (
        "broky_relay_received_messages_total",
        Unit::Count,
        "Messages taken from their leaders for subscribers here. High: subscribe where the data is.",
    ),
    ("broky_delivery_messages_total", Unit::Count, "Messages handed to subscribers' connections."),
    ("broky_delivery_bytes_total", Unit::Bytes, "Bytes handed to subscribers' connections."),
    (
        "broky_delivery_gaps_total",
        Unit::Count,
        "Gaps told to subscribers. Rising: some are slower than the node's memory.",
    ),
    (
        "broky_delivery_dropped_messages_total",
        Unit::Count,
        "Messages covered by gaps, at the most. Rising: find the slow subscribers or raise --memory.",
    ),
    (
        "broky_delivery_expired_messages_total",
        Unit::Count,
        "Messages left out because their time to live had passed. Rising: subscribers are slow, or the time is short.",
    ),
    (
        "broky_delivery_uncounted_gaps_total",
        Unit::Count,
        "Gaps whose messages cannot be counted, because all replicas of a vbucket were lost. Rising: nodes were restarted without waiting for one another.",
    ),
    (
        "broky_delivery_slow_ended_total",
        Unit::Count,
        "Subscriptions ended for slowness. Rising: find the slow subscribers.",
    ),
    (
        "broky_connections_accepted_total",
        Unit::Count,
        "Client connections taken. Rising fast: clients reconnect in a loop.",
    ),
    (
        "broky_connections_refused_total",
        Unit::Count,
        "Client connections refused at the descriptor limit. Rising: raise the limit of open files.",
    ),
    (
        "broky_port_connections_refused_total",
        Unit::Count,
        "Connections closed because their port was full. Rising: look for clients that leave connections open, or raise the limit of open files.",
    ),
    (
        "broky_port_connections_timed_out_total",
        Unit::Count,
        "Connections closed because they sent no request in time. Rising: look for port scanners and broken clients.",
    ),
    (
        "broky_port_handshakes_failed_total",
        Unit::Count,
        "Failed TLS handshakes, and connections on which only one side used TLS. Rising: read the causes in the log.",
    ),
    ("broky_peer_connections_accepted_total", Unit::Count, "Connections to the peer port. Rising fast: links break."),
    (
        "broky_peer_connections_refused_total",
        Unit::Count,
        "Peers refused: of another cluster, replaced, or looking for somebody else. Rising: check the addresses in --join.",
    ),
    (
        "broky_peer_connections_bad_total",
        Unit::Count,
        "Connections to the peer port that were no peer's. Rising: somebody else finds the port.",
    ),
    (
        "broky_peer_detours_carried_total",
        Unit::Count,
        "Connections carried between two nodes that do not reach each other. Rising: look at the network between nodes.",
    ),
    (
        "broky_gossip_comparisons_total",
        Unit::Count,
        "Comparisons of the cluster map with that of another node. Flat in a cluster: the control thread hangs.",
    ),
    (
        "broky_gossip_newer_maps_total",
        Unit::Count,
        "Comparisons that brought a newer cluster map. Rising fast: this node has no path to the raft leader.",
    ),
    (
        "broky_log_lines_dropped_total",
        Unit::Count,
        "Lines of this node's log that were lost. Rising: the log's disk is full, or its reader is slow or has stopped.",
    ),
    (
        "broky_access_unauthenticated_total",
        Unit::Count,
        "Calls without an identity, or with an unknown one. Rising: a client has a wrong token or certificate.",
    ),
    (
        "broky_access_denied_total",
        Unit::Count,
        "Messages and calls that the permissions or limits of a user do not allow. Rising: the log names the user.",
    ),
];

/// Counters of an earlier gossip protocol that used datagrams. They stay at 0, so that dashboards that name them still
/// work.
const FORMER_COUNTERS: &[&str] = &[
    "broky_gossip_received_datagrams_total",
    "broky_gossip_sent_datagrams_total",
    "broky_gossip_unsent_datagrams_total",
    "broky_gossip_dropped_datagrams_total",
    "broky_gossip_rumours_total",
    "broky_gossip_foreign_total",
    "broky_gossip_suspicions_total",
    "broky_gossip_asks_total",
    "broky_gossip_leaders_elsewhere_total",
    "broky_gossip_swim_faults_total",
];

const GAUGES: &[(&str, Unit, &str)] = &[
    ("broky_connections_open", Unit::Count, "Client connections now."),
    (
        "broky_port_connections_open",
        Unit::Count,
        "Open connections of a port. Near broky_port_connections_max: raise the limit of open files.",
    ),
    ("broky_port_connections_max", Unit::Count, "Most connections that a port allows."),
    ("broky_delivery_subscriptions", Unit::Count, "Subscriptions now."),
    ("broky_delivery_interests", Unit::Count, "Different sets of patterns among them."),
    (
        "broky_delivery_lag_messages",
        Unit::Count,
        "Messages that the subscriber of this node that is most behind has not taken. Rising: broky subscribers names it.",
    ),
    (
        "broky_delivery_lag_seconds",
        Unit::Seconds,
        "Age of the oldest message that a subscriber of this node has not taken. Rising: broky subscribers names it.",
    ),
    ("broky_build_info", Unit::Count, "Always 1; the labels name the version."),
    ("broky_ready", Unit::Count, "1 when this node is ready, else 0: /readyz says why."),
    (
        "broky_raft_has_leader",
        Unit::Count,
        "1 when this node hears a raft leader. 0: a majority of the nodes is gone or cut off.",
    ),
    (
        "broky_cluster_nodes",
        Unit::Count,
        "Nodes of the cluster by state, as this node knows it. Dead: restart them, or replace them with broky forget.",
    ),
    (
        "broky_cluster_vbuckets",
        Unit::Count,
        "Vbuckets by fault, as this node knows it. leaderless and frozen take no messages; under_replicated have lost a replica; moving are being copied.",
    ),
    (
        "broky_cluster_replicas_in_sync",
        Unit::Count,
        "Replicas of all vbuckets that hold everything committed (the ISR). Falling: a node is dead or too slow.",
    ),
    (
        "broky_replication_uncommitted_messages",
        Unit::Count,
        "Messages that this node leads and that not every in-sync replica has: the replication lag. High: a follower is slow.",
    ),
    ("broky_push_requests_waiting", Unit::Count, "Pushes that wait for their outcome. High: followers are slow."),
    (
        "broky_push_inbound_bytes",
        Unit::Bytes,
        "Bytes of messages that have begun to arrive. High: many slow publishers of large batches.",
    ),
    ("broky_log_blocks", Unit::Count, "Blocks in memory."),
    (
        "broky_memory_used_bytes",
        Unit::Bytes,
        "Bytes used of the memory budget. At its maximum the oldest messages are evicted, as is normal.",
    ),
    (
        "broky_memory_pinned_bytes",
        Unit::Bytes,
        "Bytes of evicted blocks that stalled connections hold. High: subscribers have stopped reading.",
    ),
    ("broky_memory_max_bytes", Unit::Bytes, "The memory budget."),
    ("broky_vbuckets_led", Unit::Count, "Vbuckets this node leads."),
    ("broky_vbuckets_followed", Unit::Count, "Vbuckets of which this node follows the leader, in sync or catching up."),
    ("broky_process_resident_bytes", Unit::Bytes, "Resident memory of the process."),
    ("broky_process_open_files", Unit::Count, "Open file descriptors."),
    ("broky_process_threads", Unit::Count, "Threads. It does not change while the node runs."),
    (
        "broky_certificate_expires_seconds",
        Unit::Seconds,
        "When the certificate of this node expires, as a Unix time. 0 without TLS. Near: run broky cert again.",
    ),
    ("broky_process_uptime_seconds", Unit::Seconds, "Time since the node started. Falling: it was restarted."),
];

fn describe() {
    for (name, unit, help) in COUNTERS {
        describe_counter!(*name, *unit, *help);
    }
    for name in FORMER_COUNTERS {
        describe_counter!(*name, "Always 0: gossip has no datagrams any more.");
    }
    for (name, unit, help) in GAUGES {
        describe_gauge!(*name, *unit, *help);
    }
}

fn record(snapshot: &Snapshot) {
    let Snapshot { ports: [(_, clients), ..], peers, .. } = snapshot;
    counter!("broky_gossip_comparisons_total").absolute(peers.comparisons.load(Ordering::Relaxed));
    counter!("broky_gossip_newer_maps_total").absolute(peers.newer_maps.load(Ordering::Relaxed));
    FORMER_COUNTERS.iter().for_each(|name| counter!(*name).absolute(0));
    let sum = |of: fn(&WorkerStats) -> u64| snapshot.workers.iter().map(of).sum::<u64>();
    counter!("broky_push_messages_total").absolute(sum(|w| w.shard.pushed_messages));
    counter!("broky_replication_messages_total").absolute(sum(|w| w.shard.replicated_messages));
    counter!("broky_push_duplicate_messages_total").absolute(sum(|w| w.shard.duplicate_messages));
    counter!("broky_push_rejected_messages_total").absolute(sum(|w| w.shard.rejected_messages));
    counter!("broky_push_producers_forgotten_total").absolute(sum(|w| w.shard.forgotten_producers));
    counter!("broky_log_blocks_total").absolute(sum(|w| w.shard.blocks));
    counter!("broky_log_block_bytes_total").absolute(sum(|w| w.shard.block_bytes));
    counter!("broky_log_evicted_messages_total").absolute(sum(|w| w.shard.evicted_messages));
    counter!("broky_relay_sent_messages_total").absolute(sum(|w| w.delivery.relayed_messages));
    counter!("broky_relay_received_messages_total").absolute(sum(|w| w.shard.relayed_messages));
    counter!("broky_delivery_messages_total").absolute(sum(|w| w.delivery.delivered_messages));
    counter!("broky_delivery_bytes_total").absolute(sum(|w| w.delivery.delivered_bytes));
    counter!("broky_delivery_gaps_total").absolute(sum(|w| w.delivery.gaps));
    counter!("broky_delivery_dropped_messages_total").absolute(sum(|w| w.delivery.dropped_messages));
    counter!("broky_delivery_expired_messages_total").absolute(sum(|w| w.delivery.expired_messages));
    counter!("broky_delivery_uncounted_gaps_total").absolute(sum(|w| w.delivery.uncounted_gaps));
    counter!("broky_delivery_slow_ended_total").absolute(sum(|w| w.delivery.slow_ended));
    for (port, stats) in snapshot.ports {
        counter!("broky_port_connections_refused_total", "port" => port).absolute(stats.refused);
        counter!("broky_port_connections_timed_out_total", "port" => port).absolute(stats.timed_out);
        counter!("broky_port_handshakes_failed_total", "port" => port).absolute(stats.failed_handshakes);
        set_by("broky_port_connections_open", ("port", port), stats.open as u64);
        set_by("broky_port_connections_max", ("port", port), stats.open_max as u64);
    }
    counter!("broky_connections_accepted_total").absolute(clients.accepted);
    counter!("broky_connections_refused_total").absolute(clients.refused);
    counter!("broky_peer_connections_accepted_total").absolute(peers.accepted.load(Ordering::Relaxed));
    counter!("broky_peer_connections_refused_total").absolute(peers.refused.load(Ordering::Relaxed));
    counter!("broky_peer_connections_bad_total").absolute(peers.bad.load(Ordering::Relaxed));
    counter!("broky_peer_detours_carried_total").absolute(peers.carried.load(Ordering::Relaxed));
    counter!("broky_log_lines_dropped_total").absolute(dropped_log_lines());
    record_cluster(&snapshot.cluster);
    let lag = snapshot.lag();
    set("broky_delivery_lag_messages", lag.messages_max);
    gauge!("broky_delivery_lag_seconds").set(lag.seconds_max);
    set("broky_replication_uncommitted_messages", sum(|w| w.uncommitted_messages));
    set("broky_connections_open", sum(|w| w.connections as u64));
    set("broky_delivery_subscriptions", sum(|w| w.subscriptions as u64));
    set("broky_delivery_interests", sum(|w| w.interests as u64));
    set("broky_push_requests_waiting", sum(|w| w.requests_waiting as u64));
    set("broky_push_inbound_bytes", sum(|w| w.inbound_bytes as u64));
    // Every worker has a feed of all blocks of the node, so the count of one worker is the total.
    set("broky_log_blocks", snapshot.workers.first().map_or(0, |w| w.blocks as u64));
    set("broky_memory_used_bytes", sum(|w| w.memory_used_bytes as u64));
    set("broky_memory_pinned_bytes", sum(|w| w.memory_pinned_bytes as u64));
    set("broky_memory_max_bytes", snapshot.memory_max_bytes as u64);
    set("broky_vbuckets_led", sum(|w| w.led as u64));
    set("broky_vbuckets_followed", sum(|w| w.followed as u64));
    set("broky_process_resident_bytes", process::resident_bytes());
    set("broky_process_open_files", process::open_files());
    set("broky_process_threads", process::threads());
    let [unauthenticated, denied] = snapshot.access;
    counter!("broky_access_unauthenticated_total").absolute(unauthenticated);
    counter!("broky_access_denied_total").absolute(denied);
    set("broky_certificate_expires_seconds", snapshot.certificate_expires.unwrap_or_default());
    gauge!("broky_process_uptime_seconds").set(snapshot.uptime_seconds);
}

/// Sets the gauges of the cluster state, as this node knows it.
fn record_cluster(cluster: &ClusterStatus) {
    gauge!("broky_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    set("broky_ready", u64::from(cluster.waiting_for.is_none()));
    set("broky_raft_has_leader", u64::from(cluster.is_current));
    let nodes = |states: &[&str]| cluster.nodes.iter().filter(|node| states.contains(&node.liveness)).count();
    for (state, count) in
        [("alive", nodes(&["alive"])), ("dead", nodes(&["fenced", "evicted"])), ("unknown", nodes(&["unknown"]))]
    {
        set_by("broky_cluster_nodes", ("state", state), count as u64);
    }
    let ClusterStatus { leaderless, frozen, under_replicated, moving, .. } = cluster;
    let faults =
        [("leaderless", leaderless), ("frozen", frozen), ("under_replicated", under_replicated), ("moving", moving)];
    for (fault, count) in faults {
        set_by("broky_cluster_vbuckets", ("fault", fault), *count as u64);
    }
    set("broky_cluster_replicas_in_sync", cluster.nodes.iter().map(|node| node.in_sync as u64).sum());
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float; whole numbers up to 2^53 are exact")]
fn set(name: &'static str, value: u64) {
    gauge!(name).set(value as f64);
}

#[expect(clippy::cast_precision_loss, reason = "as above")]
fn set_by(name: &'static str, (label, of): (&'static str, &'static str), value: u64) {
    gauge!(name, label => of).set(value as f64);
}
