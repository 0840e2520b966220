//! The options of a run. The simulator draws the options from the seed of the run, so each seed tries another mixture.
//!
//! Each run enables only some kinds of faults ("swarm testing", Groce et al., 2012). With all kinds always on, one
//! fault could hide the bugs that another exposes. For example, frequent kills can prevent a long backlog from ever
//! building up.

use std::fmt;
use std::time::Duration;

use broky_ring::member::{Copies, Zone};

use super::rng::Rng;

/// The options of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Options {
    /// The seed of all randomness.
    pub seed: u64,
    /// The number of nodes at the beginning, 1 to 6.
    pub nodes: u64,
    /// The number of shards of each node, 1 to 7.
    pub shards: u64,
    /// The most workers without a shard that a process has, 0 to 3. Each process draws its own number.
    pub spare_workers: u64,
    /// The mean time that a message waits in a worker's inbox, in microseconds.
    pub inbox_delay_us: u64,
    /// The workers of a node share one thread and spread again in turns, each for this many milliseconds. 0 for never.
    pub move_every_ms: u64,
    /// The number of vbuckets, 1 to 16. With few vbuckets, concurrent events more often affect the same vbucket.
    pub vbuckets: u64,
    /// The number of copies of each vbucket, 1 to 3.
    pub replicas: u64,
    /// The smallest ISR with which a leader commits messages, like Kafka's `min.insync.replicas`.
    pub min_isr: u64,
    /// The duration of the first phase, in which faults occur, in seconds.
    pub seconds: u64,
    /// The number of producers.
    pub producers: u64,
    /// The probability that a producer has an old cluster map or none, or reaches only a load balancer, in thousandths.
    pub indirect_per_mille: u64,
    /// The number of subscribers at the beginning.
    pub readers: u64,
    /// The number of further subscribers, which want only some keys.
    pub crowd: u64,
    /// The mean time between two batches of a producer, in milliseconds.
    pub push_every_ms: u64,
    /// Maximum number of messages in a batch.
    pub batch_max: u64,
    /// The size of a payload's padding, in bytes. Large payloads cause evictions.
    pub payload_bytes: u64,
    /// The time to live of every fourth message, in milliseconds. 0 means that no message has one.
    pub ttl_ms: u64,
    /// The share of the messages that go to the first vbucket. Unless it is 0, exactly its messages have a time to live.
    pub flood_per_mille: u64,
    /// At this share of a node's heartbeats, the rest of its process needs another part of the memory.
    pub squeeze_per_mille: u64,
    /// The probability that a node has no room for a request, and refuses it, in thousandths.
    pub overload_per_mille: u64,
    /// The minimum delay of a frame on a link, in microseconds.
    pub delay_min_us: u64,
    /// The mean delay of a frame on a link, in microseconds.
    pub delay_mean_us: u64,
    /// The probability that a frame gets lost, in thousandths. Like TCP, the link resends a lost frame after 200 ms or
    /// more.
    pub stalls_per_mille: u64,
    /// The probability that a control plane message gets lost, in thousandths.
    pub lost_per_mille: u64,
    /// The probability that a control plane message arrives twice, in thousandths.
    pub twice_per_mille: u64,
    /// The maximum drift of a node's clock, in parts per million.
    pub drift_ppm: u64,
    /// The probability that a subscriber reads slowly, in thousandths.
    pub slow_per_mille: u64,
    /// The probability that a subscription has a small credit, in thousandths.
    pub credit_per_mille: u64,
    /// The probability that a subscriber reconnects at one of its periodic steps, in thousandths.
    pub resubscribe_per_mille: u64,
    /// Maximum number of frames in flight to a subscriber or a relay. When the limit is reached, the sender waits.
    pub window: u64,
    /// The mean time between two kills of a node, in milliseconds. 0 means never.
    pub kill_every_ms: u64,
    /// The mean time between two pauses of a node (SIGSTOP), in milliseconds. 0 means never.
    pub pause_every_ms: u64,
    /// The mean time between two stalls of a single worker, in milliseconds. 0 means never.
    pub stall_every_ms: u64,
    /// The mean time between two network partitions, in milliseconds. 0 means never. A partition blocks one direction
    /// between two nodes, or between a node and the control plane.
    pub cut_every_ms: u64,
    /// The mean time between two isolations, in milliseconds. 0 means never. An isolation cuts a node off from the
    /// other nodes, from the control plane, or from both.
    pub isolate_every_ms: u64,
    /// The mean time between two slowdowns of a link, in milliseconds. 0 means never. A slowdown delays each frame by
    /// at most 5 s more.
    pub clog_every_ms: u64,
    /// The mean time between two resets of a connection, in milliseconds. 0 means never.
    pub reset_every_ms: u64,
    /// The mean time between two kills of all nodes at once, in milliseconds. 0 means never.
    pub total_every_ms: u64,
    /// The mean time between two periods without a leader of the control plane, in milliseconds. 0 means never.
    pub leaderless_every_ms: u64,
    /// The mean time between two changes to the set of nodes, in milliseconds. 0 means never. A change adds a node,
    /// takes one step to remove a node, or cancels all drains.
    pub churn_every_ms: u64,
    /// The mean time between two changes of `replicas` and `min_isr`, in milliseconds. 0 means never.
    pub set_every_ms: u64,
    /// The mean time between two steps of a node's wall clock, in milliseconds. 0 means never.
    pub step_every_ms: u64,
    /// The number of consumer groups, 0 to 9.
    pub groups: u64,
    /// The number of further groups that no message matches, in a run with groups. A run has at most ten groups.
    pub idle_groups: u64,
    /// A group saves its messages at once when it has this many unsaved ones. 0 means the group's own limit.
    pub unsaved_max: u64,
    /// A backlog has room for about this many messages. With 0, only the memory limits it.
    pub backlog_messages: u64,
    /// The probability that a group rejects pushes when its backlog is full, in thousandths.
    pub reject_per_mille: u64,
    /// The mean time between two updates or seeks of a group, in milliseconds. 0 means never.
    pub change_every_ms: u64,
    /// The mean time until a member of a group restarts, after it has left or died, in milliseconds.
    pub member_restart_ms: u64,
    /// After this time without members, in milliseconds, a temporary group ends, and any other one counts as abandoned.
    pub group_idle_ms: u64,
    /// The rate of each narrow link between two nodes, per direction. With 0, no link is narrow.
    pub link_bytes_per_ms: u64,
    /// The links of this many nodes are narrow.
    pub narrow_nodes: u64,
    /// The nodes take this many zones in turn. A node that is cut off often takes its zone along. With 0, they have none.
    pub zones: u64,
    /// The mean time between two planned stops, in milliseconds. 0 means never.
    pub stop_every_ms: u64,
    /// The probability that a save finds little room on its disk, in thousandths.
    pub odd_save_per_mille: u64,
    /// The mean time between two steps of the shop, in milliseconds. With 0, the run has none.
    pub shop_every_ms: u64,
    /// The number of jobs in a numbered batch of the shop. With 0, it has no batches, and its group is large.
    pub shop_batch: u64,
    /// The mean time between two steps of the desk, in milliseconds. A run has none with 0, or with other groups, the shop or MQTT.
    pub desk_every_ms: u64,
    /// The mean time between two steps of the crew, in milliseconds. A run has none with 0, with `groups`, or with the desk.
    pub crew_every_ms: u64,
    /// With 1, the crew has a few tenants and few handlers, and its queue is fair most of the time.
    pub crew_fair: u64,
    /// The mean time between two steps of the teams, in milliseconds. A run has none with 0, or with other owners of records.
    pub teams_every_ms: u64,
    /// The mean time between two steps of the hoard, in milliseconds. With 0, the run has none, and all nodes have one size.
    pub hoard_every_ms: u64,
    /// The number of MQTT clients. With 0, the workers have no MQTT brokers.
    pub mqtt_clients: u64,
    /// The mean time between two steps of each MQTT client, in milliseconds. A client publishes at about every eighth step.
    pub mqtt_step_ms: u64,
    /// The limit for the queue of an MQTT session.
    pub mqtt_queue_bytes: u64,
    /// With 1, the MQTT clients also use a shared subscription.
    pub mqtt_shared: u64,
    /// With 1, they also have many large messages, messages and sessions that expire, and changing permissions.
    pub mqtt_varied: u64,
    /// A node's memory for sessions until the faults end. 0 for the real one.
    pub mqtt_room_bytes: u64,
    /// With 1, the control plane needs a majority of the nodes that vote. With 0, it outlives all nodes.
    pub voters: u64,
    /// With 1, each node keeps its raft log through a restart, as with `--data-dir`. Planned stops imply this.
    pub folders: u64,
    /// The mean time between two losses of power, in milliseconds. 0 means never. Each ends one node or several.
    pub power_every_ms: u64,
    /// The mean time between two accidents that end most nodes and spare one, in milliseconds. 0 means never.
    pub majority_every_ms: u64,
    /// The mean time between two periods in which nodes keep stalling, in milliseconds. With 0, nodes measure no stalls.
    pub sick_every_ms: u64,
    /// The mean time between two firewall rules or wrong MTUs, in milliseconds. 0 means never.
    pub block_every_ms: u64,
    /// The number of such blocks that last for at least 20 s before the other faults begin. The cluster must commit meanwhile.
    pub lasting_blocks: u64,
    /// With 1, small replication frames take a second path, as on the connection that two nodes share.
    pub shared_links: u64,
}

impl Options {
    /// Derives the options of a large world from a seed.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let mut options = Self::without_desk(seed);
        if options.nodes > options.replicas && options.link_bytes_per_ms == 0 && options.payload_bytes < 10_000 {
            options.crowd = Rng::stream(seed, "crowd options").pick(&[0, 6, 20]).unwrap();
        }
        if Rng::stream(seed, "desk options").chance(200) { options.with_desk() } else { options }
    }

    /// The options of a seed that does not run the desk.
    #[must_use]
    pub fn without_desk(seed: u64) -> Self {
        let plain = Self::plain(seed);
        let mut rng = Rng::stream(seed, "shop options");
        let mut of_mqtt = Rng::stream(seed, "mqtt options");
        let has_mqtt = plain.groups == 0 && of_mqtt.chance(660);
        let mut of_raft = Rng::stream(seed, "raft options");
        let mut of_fleet = Rng::stream(seed, "fleet options");
        let is_varied = of_fleet.chance(600);
        let has_voters = of_raft.chance(500);
        Self {
            voters: has_voters.into(),
            folders: of_raft.chance(200).into(),
            power_every_ms: if has_voters && of_raft.chance(700) { of_raft.between(3_000, 15_000) } else { 0 },
            // The rule for the cost of groups knows nothing of the traffic of MQTT and the shop.
            mqtt_clients: if has_mqtt { of_mqtt.between(3, 5) } else { 0 },
            mqtt_step_ms: of_mqtt.between(80, 250),
            mqtt_queue_bytes: if of_mqtt.chance(200) { 2_000 } else { plain.mqtt_queue_bytes },
            mqtt_shared: of_mqtt.chance(400).into(),
            mqtt_varied: is_varied.into(),
            mqtt_room_bytes: if is_varied && of_fleet.chance(400) { of_fleet.between(40_000, 200_000) } else { 0 },
            shop_every_ms: if plain.groups == 0 && rng.chance(600) { rng.between(20, 100) } else { 0 },
            // With MQTT, a second costs half as much again.
            seconds: if has_mqtt { plain.seconds * 4 / 5 } else { plain.seconds },
            // Only the wall clock can measure a stop of all nodes.
            stop_every_ms: if plain.step_every_ms == 0 && rng.chance(500) { rng.between(500, 8_000) } else { 0 },
            ..plain
        }
    }

    /// These options with the desk in place of the groups, the shop and MQTT, and with little other load.
    #[must_use]
    pub fn with_desk(self) -> Self {
        let mut rng = Rng::stream(self.seed, "desk load");
        Self {
            desk_every_ms: rng.between(40, 80),
            groups: 0,
            shop_every_ms: 0,
            mqtt_clients: 0,
            group_idle_ms: rng.pick(&[1_000, 3_000, 7 * 86_400_000]).unwrap(),
            // Groups compete for memory only at the nodes that have their copies.
            nodes: self.nodes.min(4),
            shards: self.shards.min(2),
            producers: 1,
            readers: 1,
            crowd: 0,
            push_every_ms: self.push_every_ms.max(100),
            payload_bytes: self.payload_bytes.min(100),
            link_bytes_per_ms: self.link_bytes_per_ms * 20,
            seconds: self.seconds.min(20),
            ..self
        }
    }

    /// The options of a seed, without MQTT, the shop, the desk, planned stops, voters and losses of power.
    #[must_use]
    pub fn plain(seed: u64) -> Self {
        let mut rng = Rng::stream(seed, "options");
        let nodes = [1, 2, 3, 3, 3, 4, 5, 6][usize::try_from(rng.below(8)).unwrap_or_default()];
        let replicas = rng.between(1, 3).max(if rng.chance(600) { 3 } else { 1 });
        let is_large = rng.chance(60);
        let mut of_links = Rng::stream(seed, "link options");
        let is_narrow = !of_links.chance(800);
        let delay_min_us = [20, 100, 1_000, 10_000][usize::try_from(rng.below(4)).unwrap_or_default()];
        let mut often = |per_mille: u64, from: u64, to: u64| {
            let is_on = rng.chance(per_mille);
            let every = rng.between(from, to);
            if is_on { every } else { 0 }
        };
        // Draw the number of groups from a separate random stream, so that this draw does not change the seed's other
        // options.
        let mut of_groups = Rng::stream(seed, "group options");
        let mut of_workers = Rng::stream(seed, "worker options");
        let mut of_copies = Rng::stream(seed, "copy options");
        let mut of_ttl = Rng::stream(seed, "time to live");
        Self {
            seed,
            stop_every_ms: 0,
            odd_save_per_mille: 0,
            shop_every_ms: 0,
            desk_every_ms: 0,
            crew_every_ms: 0,
            crew_fair: 0,
            shop_batch: 0,
            teams_every_ms: 0,
            hoard_every_ms: 0,
            mqtt_clients: 0,
            mqtt_step_ms: 100,
            mqtt_queue_bytes: 16 << 20,
            mqtt_shared: 0,
            mqtt_varied: 0,
            mqtt_room_bytes: 0,
            voters: 0,
            folders: 0,
            power_every_ms: 0,
            majority_every_ms: 0,
            sick_every_ms: 0,
            block_every_ms: 0,
            lasting_blocks: 0,
            shared_links: 1,
            indirect_per_mille: 600,
            link_bytes_per_ms: if is_narrow { of_links.between(20, 200) * if is_large { 20 } else { 1 } } else { 0 },
            narrow_nodes: of_links.pick(&[1, nodes]).unwrap(),
            zones: of_links.pick(&[0, 0, 0, 1, 2, 3]).unwrap(),
            flood_per_mille: 0,
            squeeze_per_mille: 0,
            overload_per_mille: 0,
            ttl_ms: if of_ttl.chance(300) { of_ttl.pick(&[30, 300, 1_000, 3_000, 10_000]).unwrap() } else { 0 },
            set_every_ms: if of_copies.chance(150) { of_copies.between(1_000, 8_000) } else { 0 },
            shards: of_workers.between(1, 7),
            spare_workers: of_workers.between(0, 3),
            credit_per_mille: if of_workers.chance(400) { of_workers.between(200, 1_000) } else { 0 },
            inbox_delay_us: of_workers.pick(&[5, 200, 5_000, 30_000]).unwrap(),
            stall_every_ms: if of_workers.chance(400) { of_workers.between(500, 10_000) } else { 0 },
            resubscribe_per_mille: if of_workers.chance(400) { of_workers.between(20, 300) } else { 5 },
            move_every_ms: of_workers.pick(&[0, 0, 0, 40, 2_000]).unwrap(),
            groups: if of_groups.chance(500) { of_groups.between(1, 2) } else { 0 },
            unsaved_max: of_groups.pick(&[0, 0, 8, 64]).unwrap(),
            backlog_messages: of_groups.pick(&[0, 0, 30, 300]).unwrap(),
            reject_per_mille: 400,
            change_every_ms: if of_groups.chance(400) { of_groups.between(1_000, 8_000) } else { 0 },
            member_restart_ms: of_groups.pick(&[100, 1_000, 8_000]).unwrap(),
            group_idle_ms: of_groups.pick(&[2_000, 16_000, 16_000, 7 * 86_400_000]).unwrap(),
            step_every_ms: if of_groups.chance(500) { of_groups.between(200, 3_000) } else { 0 },
            idle_groups: of_groups.pick(&[0, 0, 3, 8]).unwrap(),
            kill_every_ms: often(500, 1_500, 15_000),
            pause_every_ms: often(400, 2_000, 15_000),
            cut_every_ms: often(400, 1_000, 10_000),
            isolate_every_ms: often(350, 3_000, 20_000),
            clog_every_ms: often(300, 1_000, 10_000),
            reset_every_ms: often(400, 200, 5_000),
            total_every_ms: often(120, 8_000, 20_000),
            leaderless_every_ms: often(300, 3_000, 15_000),
            churn_every_ms: often(250, 2_000, 10_000),
            nodes,
            vbuckets: 1 << rng.below(5),
            replicas,
            min_isr: rng.between(1, 2).min(replicas),
            seconds: rng.between(8, 40),
            producers: rng.between(1, 4),
            readers: rng.between(1, 5),
            crowd: 0,
            push_every_ms: if is_large { rng.between(50, 200) } else { rng.between(5, 150) },
            batch_max: if is_large { 3 } else { rng.between(1, 12) },
            payload_bytes: if is_large {
                rng.between(100_000, 400_000)
            } else {
                rng.below(100) * if is_narrow { 80 } else { 1 }
            },
            delay_min_us,
            delay_mean_us: delay_min_us * rng.between(1, 4),
            stalls_per_mille: if rng.chance(300) { rng.between(1, 20) } else { 0 },
            lost_per_mille: if rng.chance(400) { rng.between(1, 300) } else { 0 },
            twice_per_mille: if rng.chance(400) { rng.between(1, 300) } else { 0 },
            drift_ppm: if rng.chance(300) { rng.between(1, 20_000) } else { 0 },
            slow_per_mille: if rng.chance(300) { rng.between(1, 500) } else { 0 },
            window: rng.between(1, 8),
        }
    }

    /// These options with no faults, and no load that repeats.
    #[must_use]
    pub fn without_faults(mut self) -> Self {
        let is_rate = |name: &str| name.ends_with("_every_ms") || name.ends_with("_per_mille");
        self.fields().into_iter().filter(|(name, _)| is_rate(name)).for_each(|(_, value)| *value = 0);
        self
    }

    /// The duration of the first phase, in which faults occur.
    #[must_use]
    pub fn faults_for(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// Whether the workers coordinate groups, and the logs can have messages that no reader gets.
    pub(super) fn has_records(&self) -> bool {
        self.groups + self.shop_every_ms + self.mqtt_clients + self.desk_every_ms + self.crew_every_ms > 0
            || self.has_teams()
            || self.hoard_every_ms > 0
    }

    /// Whether the desk runs. The rules of the other owners of records do not allow for its lack of memory.
    pub(super) fn has_desk(&self) -> bool {
        self.desk_every_ms > 0 && self.groups + self.shop_every_ms + self.mqtt_clients == 0
    }

    /// Whether the nodes have data directories.
    pub(super) fn has_folders(&self) -> bool {
        self.folders + self.stop_every_ms > 0
    }

    /// The settings with which the cluster is founded.
    pub(super) fn copies(&self) -> Copies {
        let small = |number: u64| u8::try_from(number).unwrap_or(u8::MAX);
        Copies { replicas: small(self.replicas), min_isr: small(self.min_isr) }
    }

    fn fields(&mut self) -> [(&'static str, &mut u64); 76] {
        [
            ("nodes", &mut self.nodes),
            ("shards", &mut self.shards),
            ("spare_workers", &mut self.spare_workers),
            ("credit_per_mille", &mut self.credit_per_mille),
            ("move_every_ms", &mut self.move_every_ms),
            ("inbox_delay_us", &mut self.inbox_delay_us),
            ("vbuckets", &mut self.vbuckets),
            ("replicas", &mut self.replicas),
            ("min_isr", &mut self.min_isr),
            ("seconds", &mut self.seconds),
            ("producers", &mut self.producers),
            ("indirect_per_mille", &mut self.indirect_per_mille),
            ("readers", &mut self.readers),
            ("crowd", &mut self.crowd),
            ("push_every_ms", &mut self.push_every_ms),
            ("batch_max", &mut self.batch_max),
            ("payload_bytes", &mut self.payload_bytes),
            ("ttl_ms", &mut self.ttl_ms),
            ("flood_per_mille", &mut self.flood_per_mille),
            ("squeeze_per_mille", &mut self.squeeze_per_mille),
            ("overload_per_mille", &mut self.overload_per_mille),
            ("delay_min_us", &mut self.delay_min_us),
            ("delay_mean_us", &mut self.delay_mean_us),
            ("stalls_per_mille", &mut self.stalls_per_mille),
            ("lost_per_mille", &mut self.lost_per_mille),
            ("twice_per_mille", &mut self.twice_per_mille),
            ("drift_ppm", &mut self.drift_ppm),
            ("slow_per_mille", &mut self.slow_per_mille),
            ("resubscribe_per_mille", &mut self.resubscribe_per_mille),
            ("window", &mut self.window),
            ("kill_every_ms", &mut self.kill_every_ms),
            ("pause_every_ms", &mut self.pause_every_ms),
            ("stall_every_ms", &mut self.stall_every_ms),
            ("cut_every_ms", &mut self.cut_every_ms),
            ("isolate_every_ms", &mut self.isolate_every_ms),
            ("clog_every_ms", &mut self.clog_every_ms),
            ("reset_every_ms", &mut self.reset_every_ms),
            ("total_every_ms", &mut self.total_every_ms),
            ("leaderless_every_ms", &mut self.leaderless_every_ms),
            ("churn_every_ms", &mut self.churn_every_ms),
            ("set_every_ms", &mut self.set_every_ms),
            ("groups", &mut self.groups),
            ("idle_groups", &mut self.idle_groups),
            ("unsaved_max", &mut self.unsaved_max),
            ("backlog_messages", &mut self.backlog_messages),
            ("reject_per_mille", &mut self.reject_per_mille),
            ("change_every_ms", &mut self.change_every_ms),
            ("member_restart_ms", &mut self.member_restart_ms),
            ("group_idle_ms", &mut self.group_idle_ms),
            ("step_every_ms", &mut self.step_every_ms),
            ("link_bytes_per_ms", &mut self.link_bytes_per_ms),
            ("narrow_nodes", &mut self.narrow_nodes),
            ("zones", &mut self.zones),
            ("stop_every_ms", &mut self.stop_every_ms),
            ("odd_save_per_mille", &mut self.odd_save_per_mille),
            ("shop_every_ms", &mut self.shop_every_ms),
            ("shop_batch", &mut self.shop_batch),
            ("desk_every_ms", &mut self.desk_every_ms),
            ("crew_every_ms", &mut self.crew_every_ms),
            ("crew_fair", &mut self.crew_fair),
            ("teams_every_ms", &mut self.teams_every_ms),
            ("hoard_every_ms", &mut self.hoard_every_ms),
            ("mqtt_clients", &mut self.mqtt_clients),
            ("mqtt_step_ms", &mut self.mqtt_step_ms),
            ("mqtt_queue_bytes", &mut self.mqtt_queue_bytes),
            ("mqtt_shared", &mut self.mqtt_shared),
            ("mqtt_varied", &mut self.mqtt_varied),
            ("mqtt_room_bytes", &mut self.mqtt_room_bytes),
            ("voters", &mut self.voters),
            ("folders", &mut self.folders),
            ("power_every_ms", &mut self.power_every_ms),
            ("majority_every_ms", &mut self.majority_every_ms),
            ("sick_every_ms", &mut self.sick_every_ms),
            ("block_every_ms", &mut self.block_every_ms),
            ("lasting_blocks", &mut self.lasting_blocks),
            ("shared_links", &mut self.shared_links),
        ]
    }

    /// Sets one option, as in `kill_every_ms=0`.
    ///
    /// # Errors
    /// When the option does not exist, or when its value is not a number. The error describes the problem.
    pub fn set(&mut self, assignment: &str) -> Result<(), String> {
        let (name, value) = assignment.split_once('=').ok_or_else(|| format!("{assignment:?} is not NAME=NUMBER"))?;
        let value = value.parse().map_err(|_| format!("{value:?} is not a number"))?;
        let fields = self.fields();
        let names: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
        let field = fields.into_iter().find(|(known, _)| *known == name);
        let (_, field) = field.ok_or_else(|| format!("there is no option {name:?}; there are {}", names.join(", ")))?;
        *field = value;
        Ok(())
    }

    /// The zone of the node with this index.
    pub(super) fn zone_of(&self, node: usize) -> Zone {
        Zone((node as u64).checked_rem(self.zones).map(|zone| format!("z{zone}")).unwrap_or_default())
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed={}", self.seed)?;
        self.clone().fields().into_iter().try_for_each(|(name, value)| write!(f, " {name}={value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_shown_in_full_and_can_be_set_one_by_one() {
        let options = Options::of(7);
        assert_eq!(options, Options::of(7));
        let mut again = Options { seed: 7, ..Options::of(8) };
        options.to_string().split(' ').skip(1).for_each(|assignment| again.set(assignment).unwrap());
        assert_eq!(again, options);
        assert_eq!(options.to_string().split(' ').count(), 77);
        assert!(again.set("nodes").is_err() && again.set("nodes=x").is_err() && again.set("node=1").is_err());
    }
}
