//! Prometheus metrics. Each scrape reads the counters of the workers, so the data path spends no time on metrics.
//!
//! A new metric needs a counter in [`WorkerStats`] or another component, and one statement here.

mod groups;
mod record;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broky_control::{ClusterStatus, DiskStatus};
use broky_mqtt::Loss;
use broky_shard::DepartureReason;
use metrics_exporter_prometheus::PrometheusBuilder;

use self::groups::record_groups;
use self::record::{Kind, counter, gauge, labelled, seconds};
use super::Admin;
use super::json::{Latency, Storage};
use super::report::mqtt::mqtt_stats;
use crate::admin::json::GroupReport;
use crate::facts::log::dropped_log_lines;
use crate::helpers::latency::Latencies;
use crate::memory::process::Guard;
use crate::platform;
use crate::worker::{Lag, Recovered, Recovery, WorkerStats};

/// All metrics of this node, in Prometheus' text format. `groups` are the consumer groups that it coordinates.
pub(super) fn render(admin: &Admin, workers: &[WorkerStats], groups: Vec<GroupReport>) -> String {
    let recovery = Recovery::sum(workers.iter().map(|worker| worker.recovery.clone()));
    let text = scrape(|| {
        record_worker_counters(workers);
        record_worker_gauges(workers);
        record_links(workers);
        record_mqtt(&mqtt_stats(workers));
        record_latency(admin.latency(workers));
        record_storage(admin.storage(workers));
        record_disk(admin.control.disk().unwrap_or_default());
        record_ports(admin);
        record_cluster(&admin.cluster(&recovery));
        record_recovered(recovery.finished);
        record_process(admin);
        record_groups(groups);
    });
    let pushes = workers.iter().map(|worker| worker.pushes.all()).sum();
    let turns = workers.iter().map(|worker| worker.turns.lengths.all()).sum();
    let waits = workers.iter().map(|worker| worker.turns.waits.all()).sum();
    text + &render_histogram("broky_push_seconds", PUSH_SECONDS, &pushes)
        + &render_histogram("broky_turn_seconds", TURN_SECONDS, &turns)
        + &render_histogram("broky_turn_wait_seconds", TURN_WAIT_SECONDS, &waits)
}

/// Renders the metrics that `record` records. Each scrape has its own registry, so the series of an ended group
/// disappear, and several nodes can share a process.
fn scrape(record: impl FnOnce()) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, record);
    // The exporter lists the metrics in the order of a hash table, with an empty line after each.
    let text = recorder.handle().render();
    let mut metrics: Vec<&str> = text.split_inclusive("\n\n").collect();
    metrics.sort_unstable();
    metrics.concat()
}

/// Renders a histogram that the workers have counted. The `metrics` crate takes only single samples, which would cost
/// a shared write for each timed request.
fn render_histogram(name: &str, help: &str, latencies: &Latencies) -> String {
    let mut text = format!("# HELP {name} {help}\n# TYPE {name} histogram\n");
    let mut total = 0;
    for (limit, count) in latencies.buckets() {
        total += count;
        let limit = limit.as_ref().map(Duration::as_secs_f64).map_or("+Inf".to_owned(), |limit| limit.to_string());
        text += &format!("{name}_bucket{{le=\"{limit}\"}} {total}\n");
    }
    text + &format!("{name}_sum {}\n{name}_count {total}\n", latencies.sum().as_secs_f64())
}

const PUSH_SECONDS: &str = "Time from a push request to its outcome, of one request in eight. Rising: look at \
                            broky_replication_uncommitted_messages and at the CPU.";
const TURN_SECONDS: &str = "Time for which a node thread has run without reading new input, at the end of each turn. Its clients wait as long, \
                            which broky_push_seconds does not show. Rising: look for large requests, and at the CPU.";
const TURN_WAIT_SECONDS: &str =
    "Time for which urgent tasks have waited for their node thread. Rising: look at the CPU.";

fn record_worker_counters(workers: &[WorkerStats]) {
    let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
    counter("broky_push_messages_total", sum(|w| w.shard.pushed_messages))
        .help("Messages stored. Flat under load: look at rejections and at the publishers.");
    counter("broky_replication_messages_total", sum(|w| w.shard.replicated_messages))
        .help("Messages taken from leaders. Flat on a node that follows: look at its links and at the ISR.");
    counter("broky_push_duplicate_messages_total", sum(|w| w.shard.duplicate_messages))
        .help("Retried messages that were stored already. Rising: publishers lose their connections or time out.");
    counter("broky_push_rejected_messages_total", sum(|w| w.shard.rejected_messages))
        .help("Messages refused by a vbucket. Rising: look at the ISR, then for producers that share an id.");
    counter("broky_push_producers_forgotten_total", sum(|w| w.shard.forgotten_producers)).help(
        "Producers and retry keys forgotten after their two minutes. To recognise later retries, raise --memory.",
    );
    counter("broky_log_blocks_total", sum(|w| w.shard.blocks))
        .help("Blocks committed. Messages per block tell how well load is batched.");
    counter("broky_log_block_bytes_total", sum(|w| w.shard.block_bytes)).help("Bytes of the blocks committed.");
    counter("broky_evicted_values_total", sum(|w| w.shard.evicted_values))
        .help("Evictable values that this node has removed as their leader. Rising: see broky_evicted_after_seconds.");
    counter("broky_retained_rejected_total", sum(|w| w.shard.values_full_messages + w.shard.quota_full_messages))
        .help("Values rejected for lack of room. Rising: remove values, or raise --memory or the user's retained_max.");
    counter("broky_log_evicted_messages_total", sum(|w| w.shard.evicted_messages)).help(
        "Messages that left the memory. What subscribers have not read by then they miss, with a gap: raise \
         --memory to keep more.",
    );
    counter("broky_relay_sent_messages_total", sum(|w| w.delivery.relayed_messages))
        .help("Messages led here and handed to nodes that do not hold them, for their subscribers.");
    counter("broky_relay_received_messages_total", sum(|w| w.shard.relayed_messages))
        .help("Messages taken from their leaders for subscribers here. High: subscribe where the data is.");
    counter("broky_delivery_messages_total", sum(|w| w.delivery.delivered_messages))
        .help("Messages handed to subscribers' connections.");
    counter("broky_delivery_bytes_total", sum(|w| w.delivery.delivered_bytes))
        .help("Bytes handed to subscribers' connections.");
    counter("broky_delivery_gaps_total", sum(|w| w.delivery.gaps))
        .help("Gaps told to subscribers. Rising: some are slower than the node's memory.");
    counter("broky_delivery_dropped_messages_total", sum(|w| w.delivery.dropped_messages))
        .help("Messages covered by gaps, at the most. Rising: find the slow subscribers or raise --memory.");
    counter("broky_delivery_expired_messages_total", sum(|w| w.delivery.expired_messages)).help(
        "Messages left out because their time to live had passed. Rising: subscribers are slow, or the time is \
         short.",
    );
    counter("broky_delivery_uncounted_gaps_total", sum(|w| w.delivery.uncounted_gaps)).help(
        "Gaps whose messages cannot be counted, because all replicas of a vbucket were lost. Rising: nodes were \
         restarted without waiting for one another.",
    );
    counter("broky_delivery_slow_ended_total", sum(|w| w.delivery.slow_ended))
        .help("Subscriptions ended for slowness. Rising: find the slow subscribers.");
}

fn record_worker_gauges(workers: &[WorkerStats]) {
    let sum = |of: fn(&WorkerStats) -> u64| workers.iter().map(of).sum::<u64>();
    let lag = workers.iter().map(|worker| worker.lag).fold(Lag::default(), Lag::max);
    gauge("broky_connections_open", sum(|w| w.connections as u64)).help("Client connections now.");
    gauge("broky_delivery_subscriptions", sum(|w| w.subscriptions as u64)).help("Subscriptions now.");
    gauge("broky_delivery_interests", sum(|w| w.interests as u64))
        .help("Different sets of patterns among them, counted at each shard.");
    gauge("broky_delivery_lag_messages", lag.messages_max).help(
        "Messages that the subscriber of this node that is most behind has not taken. Rising: broky subscribers \
         names it.",
    );
    seconds("broky_delivery_lag_seconds", lag.seconds_max).help(
        "Age of the oldest message that a subscriber of this node has not taken. Rising: broky subscribers names \
         it.",
    );
    gauge("broky_replication_uncommitted_messages", sum(|w| w.uncommitted_messages)).help(
        "Messages that this node leads and that not every in-sync replica has: the replication lag. High: a \
         follower is slow.",
    );
    gauge("broky_push_requests_waiting", sum(|w| w.requests_waiting as u64))
        .help("Pushes that wait for their outcome. High: followers are slow.");
    gauge("broky_push_inbound_bytes", workers.first().map_or(0, |w| w.inbound_bytes as u64))
        .help("Bytes of messages that have begun to arrive. High: many slow publishers of large batches.");
    gauge("broky_log_blocks", sum(|w| w.blocks as u64)).help("Blocks in memory.");
    gauge("broky_memory_used_bytes", sum(|w| w.memory_used_bytes as u64))
        .help("Bytes used of the memory budget. At its maximum the oldest messages are evicted, as is normal.");
    for (part, bytes) in workers.first().into_iter().flat_map(|worker| &worker.memory_limits) {
        labelled(Kind::Gauge, "broky_memory_limit_bytes", ("part", part), *bytes as u64)
            .help("The limit of a part of the node's memory. Too low: raise --memory.");
    }
    gauge("broky_memory_pinned_bytes", sum(|w| w.memory_pinned_bytes as u64))
        .help("Bytes of evicted blocks that stalled connections hold. High: subscribers have stopped reading.");
    gauge("broky_vbuckets_led", sum(|w| w.led as u64)).help("Vbuckets this node leads.");
    gauge("broky_vbuckets_followed", sum(|w| w.followed as u64))
        .help("Vbuckets of which this node follows the leader, in sync or catching up.");
}

fn record_links(workers: &[WorkerStats]) {
    for (at, reason) in DepartureReason::ALL.into_iter().enumerate() {
        let count = workers.iter().filter_map(|worker| worker.departures.get(at)).sum();
        labelled(Kind::Counter, "broky_replication_departures_total", ("reason", reason.name()), count)
            .help("Times that a shard of this node removed a follower from ISRs. Rising: the log names the follower.");
    }
    counter("broky_push_held_requests_total", workers.iter().map(|worker| worker.shard.held_requests).sum())
        .help("Pushes that waited for the link to a follower. Rising steadily: that link limits the producers.");
    gauge("broky_connections_window_bytes", workers.first().map_or(0, |worker| worker.window_bytes as u64))
        .help("Growth of the windows for distant senders. Near an eighth of --memory: raise --memory.");
}

fn record_mqtt(stats: &broky_mqtt::Stats) {
    gauge("broky_mqtt_connections_open", stats.connections as u64).help("MQTT connections now.");
    gauge("broky_mqtt_persistent_sessions", stats.persistent_sessions as u64).help(
        "Persistent MQTT sessions that this node hosts. Rising steadily: clients do not reuse their ids; lower \
         --mqtt-session-max, or use `broky mqtt delete`.",
    );
    gauge("broky_mqtt_memory_bytes", stats.heap_bytes as u64).help(
        "Memory of MQTT sessions, their filters and their queues. High: /mqtt/sessions lists the largest queues.",
    );
    counter("broky_mqtt_received_messages_total", stats.received_messages).help("PUBLISH packets from MQTT clients.");
    counter("broky_mqtt_sent_messages_total", stats.sent_messages).help("PUBLISH packets to MQTT clients.");
    counter("broky_mqtt_skipped_messages_total", stats.skipped_messages).help(
        "Messages that match an MQTT filter, but whose key is no valid topic. Rising: use keys in UTF-8, without + \
         and #.",
    );
    for (loss, count) in Loss::ALL.into_iter().zip(stats.lost_messages) {
        labelled(Kind::Counter, "broky_mqtt_lost_messages_total", ("reason", loss.name()), count).help(
            "Messages that MQTT sessions have lost. Rising: the log names the clients. Make them faster, or raise \
             --mqtt-queue-max or --memory.",
        );
    }
    counter("broky_mqtt_connections_failed_total", stats.faults)
        .help("MQTT connections that this node has ended or refused. Rising: read the causes in the log.");
    gauge("broky_mqtt_stored_bodies", stats.stored_bodies as u64).help(
        "Large messages that this node stores once for the MQTT sessions of all nodes. High: `broky mqtt` lists the largest queues.",
    );
    counter("broky_mqtt_unretained_wills_total", stats.unretained_wills).help(
        "Wills that were published but not retained, because the retained values are full. Rising: remove values, or raise --memory.",
    );
    counter("broky_mqtt_wills_total", stats.wills)
        .help("Wills that this node has published. Rising fast: MQTT clients lose their connections.");
}

fn record_storage(storage: Storage) {
    seconds("broky_log_oldest_seconds", storage.oldest_message_seconds.unwrap_or_default())
        .help("Age of the oldest message in memory: how far a subscriber can fall behind. Too low: raise --memory.");
    gauge("broky_retained_bytes", storage.retained_bytes).help(
        "Memory of values that are not evictable. Near broky_retained_max_bytes: remove values, or raise --memory.",
    );
    gauge("broky_retained_max_bytes", storage.retained_max_bytes).help("Most memory that retained values may use.");
    gauge("broky_evictable_bytes", storage.evictable_bytes)
        .help("Memory of evictable values. They use the room that other values and groups leave.");
    seconds("broky_evicted_after_seconds", storage.evicted_after_seconds.unwrap_or_default())
        .help("How long evictable values last now; 0 after 10 minutes without an eviction. Too low: raise --memory.");
    gauge("broky_backlogs_bytes", storage.backlog_bytes).help(
        "Memory of the records and backlogs of all groups. Near broky_backlogs_max_bytes: add members, or raise \
         --memory.",
    );
    gauge("broky_backlogs_max_bytes", storage.backlog_max_bytes).help("Most memory that all groups may use.");
}

fn record_disk(disk: DiskStatus) {
    gauge("broky_disk_size_bytes", disk.size_bytes).help("Size of the disk of --data-dir. 0 without a data directory.");
    gauge("broky_disk_free_bytes", disk.free_bytes)
        .help("Free room on the disk of --data-dir. Near 0: free some space.");
    gauge("broky_disk_reserved_bytes", disk.reserved_bytes).help(
        "Room on the disk that belongs to the control log, used or not. Below 16 MiB: the disk is too full for a \
         reserve, or the file system supports none.",
    );
    gauge("broky_disk_stalled", u64::from(disk.is_stalled))
        .help("1 while the control log waits for room on the disk, so that this node does not vote: free some space.");
}

fn record_ports(admin: &Admin) {
    let (clients, peers) = (admin.client_port.stats(), admin.control.peers());
    for (port, stats) in [("clients", clients), ("peers", peers.port.stats()), ("admin", admin.admin_port.stats())] {
        labelled(Kind::Counter, "broky_port_connections_refused_total", ("port", port), stats.refused).help(
            "Connections closed because their port was full. Rising: look for clients that leave connections open, \
             or raise the limit of open files.",
        );
        labelled(Kind::Counter, "broky_port_connections_timed_out_total", ("port", port), stats.timed_out).help(
            "Connections closed because they sent no request in time. Rising: look for port scanners and broken \
             clients.",
        );
        labelled(Kind::Counter, "broky_port_handshakes_failed_total", ("port", port), stats.failed_handshakes).help(
            "Failed TLS handshakes, and connections on which only one side used TLS. Rising: read the causes in the \
             log.",
        );
        labelled(Kind::Gauge, "broky_port_connections_open", ("port", port), stats.open as u64)
            .help("Open connections of a port. Near broky_port_connections_max: raise the limit of open files.");
        labelled(Kind::Gauge, "broky_port_connections_max", ("port", port), stats.open_max as u64)
            .help("Most connections that a port allows.");
    }
    let memory = &admin.account;
    gauge("broky_connections_memory_bytes", memory.connection_bytes() as u64).help(
        "Estimated memory of clients. Near three quarters of its limit: raise --connection-memory, or add nodes.",
    );
    gauge("broky_connections_memory_max_bytes", memory.connection_bytes_max() as u64)
        .help("The setting --connection-memory.");
    counter("broky_connections_memory_refused_total", memory.refused())
        .help("Connections and calls without room in --connection-memory. Rising: raise it, or add nodes.");
    counter("broky_connections_accepted_total", clients.accepted)
        .help("Client connections taken. Rising fast: clients reconnect in a loop.");
    counter("broky_connections_refused_total", clients.refused)
        .help("Client connections refused at the descriptor limit. Rising: raise the limit of open files.");
    counter("broky_peer_connections_accepted_total", peers.accepted.load(Ordering::Relaxed))
        .help("Connections to the peer port. Rising fast: links break.");
    counter("broky_peer_connections_refused_total", peers.refused.load(Ordering::Relaxed)).help(
        "Peers refused: of another cluster, replaced, or looking for somebody else. Rising: check the addresses in \
         --join.",
    );
    counter("broky_peer_connections_bad_total", peers.bad.load(Ordering::Relaxed))
        .help("Connections to the peer port that were no peer's. Rising: somebody else finds the port.");
    counter("broky_peer_detours_carried_total", peers.carried.load(Ordering::Relaxed)).help(
        "Connections carried between two nodes that do not reach each other. Rising: look at the network between \
         nodes.",
    );
    counter("broky_gossip_comparisons_total", peers.comparisons.load(Ordering::Relaxed)).help(
        "Comparisons of the cluster map with that of another node. Flat for minutes in a cluster: the node hangs.",
    );
    counter("broky_gossip_newer_maps_total", peers.newer_maps.load(Ordering::Relaxed))
        .help("Comparisons that brought a newer cluster map. Rising fast: this node has no path to the raft leader.");
}

fn record_latency(latency: Latency) {
    seconds("broky_turn_longest_seconds", latency.longest_turn_seconds).help(
        "The longest time in broky_turn_seconds of the last 10 to 20 s. High: look for large requests, and at the CPU.",
    );
    seconds("broky_stalled_seconds", latency.stalled_seconds).help(
        "Time of the last 10 s in which this process could not run. Above 0.3: check its CPU limit, and whether its host swaps.",
    );
}

/// Sets the gauges of the cluster state, as this node knows it.
fn record_cluster(cluster: &ClusterStatus) {
    gauge("broky_ready", u64::from(cluster.waiting_for.is_none()))
        .help("1 when this node is ready, else 0: /readyz says why.");
    gauge("broky_split", u64::from(!cluster.split.is_empty()))
        .help("1 while this node knows of a second cluster that was meant to be its own. Run `broky status`.");
    for node in &cluster.nodes {
        labelled(Kind::Gauge, "broky_node_aside", ("name", &node.name), u64::from(node.is_aside && node.is_alive()))
            .help("1 while the named node is set aside, because it keeps stalling. Check its CPU limit, and whether its host swaps.");
    }
    gauge("broky_raft_has_leader", u64::from(cluster.is_current))
        .help("1 when this node hears a raft leader. 0: a majority of the nodes is gone or cut off.");
    gauge("broky_cluster_replicas_in_sync", cluster.nodes.iter().map(|node| node.in_sync as u64).sum::<u64>()).help(
        "Replicas of all vbuckets that hold everything committed (the ISR). Falling: a node is dead or too slow.",
    );
    let nodes = |states: &[&str]| cluster.nodes.iter().filter(|node| states.contains(&node.liveness.as_str())).count();
    for (state, count) in
        [("alive", nodes(&["alive"])), ("dead", nodes(&["fenced", "evicted"])), ("unknown", nodes(&["unknown"]))]
    {
        labelled(Kind::Gauge, "broky_cluster_nodes", ("state", state), count as u64).help(
            "Nodes of the cluster by state, as this node knows it. Dead: restart them, or replace them with broky \
             forget.",
        );
    }
    let zones: BTreeSet<_> = cluster.nodes.iter().map(|node| &node.zone).collect();
    gauge("broky_cluster_zones", zones.len() as u64).help("Zones of the nodes. To survive the loss of one, use three.");
    for kind in ["node", "zone"] {
        let count = cluster.risks.iter().filter(|risk| risk.kind == kind).count();
        labelled(Kind::Gauge, "broky_cluster_risks", ("kind", kind), count as u64)
            .help("Nodes or zones whose loss alone would stop pushes. Above 0: broky status names them.");
    }
    let skew = cluster.nodes.iter().find(|node| node.is_me).and_then(|node| node.clock_skew_seconds);
    seconds("broky_clock_skew_seconds", skew.unwrap_or_default()).help(
        "By how much the wall clock of this node is ahead of the median of all nodes. Beyond a second in either \
         direction: synchronize the clocks with NTP.",
    );
    let ClusterStatus { leaderless, frozen, under_replicated, moving, .. } = cluster;
    let faults =
        [("leaderless", leaderless), ("frozen", frozen), ("under_replicated", under_replicated), ("moving", moving)];
    for (fault, count) in faults {
        labelled(Kind::Gauge, "broky_cluster_vbuckets", ("fault", fault), *count as u64).help(
            "Vbuckets by fault, as this node knows it. leaderless and frozen take no messages; under_replicated \
             lack an in-sync copy; moving are being copied.",
        );
    }
}

fn record_recovered(recovered: Recovered) {
    for (kept, count) in [("copy", recovered.vbuckets), ("nothing", recovered.empty_vbuckets)] {
        labelled(Kind::Counter, "broky_recovered_vbuckets_total", ("kept", kept), count).help(
            "Vbuckets that had no complete copy, and that this node continued from the best one, or empty. Rising: \
             messages may be missing, and broky status says what is left.",
        );
    }
}

fn record_process(admin: &Admin) {
    let [unauthenticated, denied] = admin.config.access.counts();
    counter("broky_log_lines_dropped_total", dropped_log_lines()).help(
        "Lines of this node's log that were lost. Rising: the log's disk is full, or its reader is slow or has \
         stopped.",
    );
    counter("broky_access_unauthenticated_total", unauthenticated)
        .help("Calls without an identity, or with an unknown one. Rising: a client has a wrong token or certificate.");
    counter("broky_access_denied_total", denied).help(
        "Messages and calls that the permissions or limits of a user do not allow. Rising: the log names the user.",
    );
    let (shares, quotas): (Vec<_>, Vec<_>) = admin.config.access.quotas().into_iter().partition(|it| it.is_share());
    for share in shares {
        labelled(Kind::Gauge, "broky_share_bytes", ("user", &share.name), share.used_bytes() as u64).help(
            "Groups and values in a user's share, without evictable values. Near the limit: remove jobs or values, \
             or raise the share.",
        );
        labelled(Kind::Gauge, "broky_share_evictable_bytes", ("user", &share.name), share.evictable_bytes() as u64)
            .help("Evictable values in a user's share. They use the room that its groups and other values leave.");
        labelled(Kind::Gauge, "broky_share_max_bytes", ("user", &share.name), share.bytes_max as u64)
            .help("The share of a user in the access file.");
    }
    for quota in quotas {
        labelled(Kind::Gauge, "broky_retained_user_bytes", ("user", &quota.name), quota.used_bytes() as u64).help(
            "Retained values under the keys that a user with retained_max may push. Near the limit: remove values, \
             or raise retained_max.",
        );
        labelled(Kind::Gauge, "broky_retained_user_max_bytes", ("user", &quota.name), quota.bytes_max as u64)
            .help("The retained_max of a user in the access file.");
    }
    labelled(Kind::Gauge, "broky_build_info", ("version", env!("CARGO_PKG_VERSION")), 1)
        .help("Always 1; the labels name the version.");
    if let Some(guard) = Guard::get() {
        gauge("broky_process_memory_max_bytes", guard.limit_bytes() as u64)
            .help("The memory limit of the whole process. Near it, producers wait.");
        gauge("broky_memory_yielded_bytes", guard.wanted_bytes() as u64).help(
            "The part of the budget that buffers and connections need. If it stays high, raise the container's limit.",
        );
    }
    gauge("broky_memory_max_bytes", admin.config.memory_bytes as u64).help("The memory budget.");
    gauge("broky_process_resident_bytes", platform::resident_bytes()).help("Resident memory of the process.");
    gauge("broky_process_open_files", platform::open_files()).help("Open file descriptors.");
    if let Some(threads) = platform::threads() {
        gauge("broky_process_threads", threads).help("Threads. It does not change while the node runs.");
    }
    gauge("broky_certificate_expires_seconds", admin.certificate_expires().unwrap_or_default())
        .help("When the certificate of this node expires, as a Unix time. 0 without TLS. Near: run broky cert again.");
    seconds("broky_process_uptime_seconds", admin.started.elapsed().as_secs_f64())
        .help("Time since the node started. Falling: it was restarted.");
}
