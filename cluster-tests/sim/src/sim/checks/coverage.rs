//! Invariant I14 (coverage): counts the events of a run. A run without faults, elections or deliveries proves nothing.

use std::fmt;

use super::Situations;
use crate::mqtt::MqttCoverage;
use crate::sim::crew::CrewCoverage;
use crate::sim::desk::DeskCoverage;
use crate::sim::hoard::HoardCoverage;
use crate::sim::teams::TeamCoverage;

/// Counts of the events in a run.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Coverage {
    /// Number of messages that producers created and tried to push.
    pub pushed: u64,
    /// Number of acknowledged messages.
    pub acked: u64,
    /// Number of rejected messages, which the broker never stored.
    pub rejected: u64,
    /// Number of messages with an unknown outcome.
    pub unknown: u64,
    /// Number of times that a node forwarded a producer's message to another node.
    pub forwarded: u64,
    /// Number of times that a shard rejected messages, because its node had no room for their request.
    pub overloads: u64,
    /// Number of messages that readers got.
    pub shown: u64,
    /// Number of times that a vbucket got another leader.
    pub elections: u64,
    /// Number of times that a vbucket started a new, empty log (a lineage), because every node that held its messages
    /// died.
    pub lineages: u64,
    /// Number of replication frames that arrived before an earlier one on the other path.
    pub overtaking: u64,
    /// Number of processes that died.
    pub deaths: u64,
    /// Number of times that a machine lost its power.
    pub power_losses: u64,
    /// Number of times that survivors replaced a raft group without a majority.
    pub refoundings: u64,
    /// Those of `refoundings` that lost decisions.
    pub rollbacks: u64,
    /// Number of times that all nodes died without folders, and founded a cluster again.
    pub new_clusters: u64,
    /// Number of lineages that continue a copy with acknowledged messages.
    pub continued: u64,
    /// Number of faults of any kind.
    pub faults: u64,
    /// Number of firewall rules and wrong MTUs.
    pub blocks: u64,
    /// Number of vbuckets that had to take pushes throughout lasting blocks.
    pub served_under_blocks: u64,
    /// Number of times that a leader named a vbucket as stuck under lasting blocks.
    pub stuck_reports: u64,
    /// Number of times that a single worker stalled.
    pub stalls: u64,
    /// Number of times that a process was set aside.
    pub set_aside: u64,
    /// Number of posts that the shards of a node sent to each other.
    pub posts: u64,
    /// Number of frames that nodes relayed to each other for subscribers.
    pub relayed: u64,
    /// Number of times that a node fetched past messages from another node's log for a subscriber.
    pub histories: u64,
    /// Number of periods in which pushes waited for the link to a follower.
    pub saturations: u64,
    /// Number of times that a leader removed a follower from ISRs.
    pub departures: u64,
    /// Those of `departures` in which the follower was too slow.
    pub slow_departures: u64,
    /// Number of gap notices that readers got.
    pub gaps: u64,
    /// Number of offsets that gap notices reported as missing.
    pub missed: u64,
    /// Number of expired messages that nodes withheld from readers.
    pub expired: u64,
    /// Number of committed writes and expiries of values.
    pub values: u64,
    /// Number of writes whose condition has failed.
    pub unmet: u64,
    /// Numbered batches that have ended after a full group had rejected them.
    pub full_batches: u64,
    /// Values that gave way.
    pub evicted_values: u64,
    /// Number of keys that reads of values have answered.
    pub reads: u64,
    /// Number of jobs that takers got.
    pub taken: u64,
    /// Number of copies that processes loaded after a planned stop.
    pub loaded: u64,
    /// Counts of the events of consumer groups.
    pub groups: GroupCoverage,
    /// Counts of the events of the desk.
    pub desk: DeskCoverage,
    /// Counts of the events of the crew.
    pub crew: CrewCoverage,
    /// Counts of the events of the teams.
    pub teams: TeamCoverage,
    /// Counts of the events of the hoard.
    pub hoard: HoardCoverage,
    /// Counts of the events of MQTT clients.
    pub mqtt: MqttCoverage,
    /// The distinct accidents and recoveries.
    pub situations: Situations,
}

/// Counts of the events of consumer groups in a run.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct GroupCoverage {
    /// Number of messages that members of consumer groups processed.
    pub processed: u64,
    /// Number of times that a consumer group delivered a message again, to any member.
    pub redelivered: u64,
    /// Number of messages that groups pushed as dead letters.
    pub dead_letters: u64,
    /// Number of gap notices that groups sent to members.
    pub gaps_sent: u64,
    /// Number of gap notices that members got. A sent notice is lost when the member's connection breaks.
    pub gaps_received: u64,
    /// Number of times that a new coordinator restored a consumer group from stored records.
    pub take_overs: u64,
    /// Number of saved messages that new coordinators found in the records.
    pub restored: u64,
    /// Number of messages that full backlogs dropped.
    pub dropped: u64,
    /// Number of times that a full backlog rejected the push of a message.
    pub rejected: u64,
    /// Number of messages that expired in groups.
    pub expired: u64,
    /// Number of updates and seeks.
    pub changes: u64,
    /// Number of recalled messages that members returned.
    pub returned: u64,
    /// Number of pauses that coordinators noticed.
    pub pauses: u64,
    /// Number of times that a coordinator began to delete a group without members.
    pub idle_ends: u64,
}

impl Coverage {
    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        let pairs = [
            (&mut self.pushed, other.pushed),
            (&mut self.acked, other.acked),
            (&mut self.rejected, other.rejected),
            (&mut self.unknown, other.unknown),
            (&mut self.forwarded, other.forwarded),
            (&mut self.overloads, other.overloads),
            (&mut self.shown, other.shown),
            (&mut self.elections, other.elections),
            (&mut self.lineages, other.lineages),
            (&mut self.overtaking, other.overtaking),
            (&mut self.deaths, other.deaths),
            (&mut self.power_losses, other.power_losses),
            (&mut self.refoundings, other.refoundings),
            (&mut self.rollbacks, other.rollbacks),
            (&mut self.continued, other.continued),
            (&mut self.new_clusters, other.new_clusters),
            (&mut self.faults, other.faults),
            (&mut self.blocks, other.blocks),
            (&mut self.served_under_blocks, other.served_under_blocks),
            (&mut self.stuck_reports, other.stuck_reports),
            (&mut self.stalls, other.stalls),
            (&mut self.set_aside, other.set_aside),
            (&mut self.posts, other.posts),
            (&mut self.relayed, other.relayed),
            (&mut self.histories, other.histories),
            (&mut self.saturations, other.saturations),
            (&mut self.departures, other.departures),
            (&mut self.slow_departures, other.slow_departures),
            (&mut self.gaps, other.gaps),
            (&mut self.values, other.values),
            (&mut self.unmet, other.unmet),
            (&mut self.full_batches, other.full_batches),
            (&mut self.evicted_values, other.evicted_values),
            (&mut self.reads, other.reads),
            (&mut self.taken, other.taken),
            (&mut self.loaded, other.loaded),
            (&mut self.expired, other.expired),
        ];
        pairs.into_iter().for_each(|(sum, more)| *sum += more);
        // Saturate, because this sum can overflow. When a vbucket loses all its copies, its offsets jump to a multiple
        // of 2^40. So a single gap can span about 2^40 offsets.
        self.missed = self.missed.saturating_add(other.missed);
        self.groups.add(&other.groups);
        self.desk.add(&other.desk);
        self.crew.add(&other.crew);
        self.teams.add(&other.teams);
        self.hoard.add(&other.hoard);
        self.mqtt.add(&other.mqtt);
        self.situations.add(&other.situations);
    }
}

impl GroupCoverage {
    fn add(&mut self, other: &Self) {
        let pairs = [
            (&mut self.processed, other.processed),
            (&mut self.redelivered, other.redelivered),
            (&mut self.dead_letters, other.dead_letters),
            (&mut self.gaps_sent, other.gaps_sent),
            (&mut self.gaps_received, other.gaps_received),
            (&mut self.take_overs, other.take_overs),
            (&mut self.restored, other.restored),
            (&mut self.dropped, other.dropped),
            (&mut self.expired, other.expired),
            (&mut self.rejected, other.rejected),
            (&mut self.changes, other.changes),
            (&mut self.returned, other.returned),
            (&mut self.pauses, other.pauses),
            (&mut self.idle_ends, other.idle_ends),
        ];
        pairs.into_iter().for_each(|(sum, more)| *sum += more);
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { pushed, acked, rejected, unknown, shown, elections, lineages, deaths, faults, .. } = self;
        let Self { stalls, posts, relayed, histories, gaps, .. } = self;
        write!(f, "{pushed} messages pushed, {acked} acked, {rejected} rejected, {unknown} unknown, ")?;
        write!(f, "{} forwarded, {} refusals under overload; {shown} shown, ", self.forwarded, self.overloads)?;
        write!(
            f,
            "{posts} posts between shards, {relayed} frames relayed, {histories} histories fetched, {gaps} gaps; "
        )?;
        let Self { saturations, departures, slow_departures, .. } = self;
        write!(f, "{saturations} saturations, {departures} departures from ISRs ({slow_departures} too slow); ")?;
        write!(f, "{} expired for readers, {} in groups; ", self.expired, self.groups.expired)?;
        let GroupCoverage { processed, redelivered, dead_letters, gaps_sent, gaps_received, .. } = self.groups;
        let GroupCoverage { take_overs, restored, dropped, rejected, changes, returned, pauses, idle_ends, .. } =
            self.groups;
        write!(f, "groups: {processed} processed, {redelivered} redelivered, {dead_letters} dead letters, ")?;
        write!(f, "{gaps_received} of {gaps_sent} gap notices received, {take_overs} coordinators replaced, ")?;
        write!(f, "{restored} saved messages restored, {dropped} dropped, {rejected} rejected, {changes} changes, ")?;
        write!(f, "{returned} returned, {pauses} pauses noticed, {idle_ends} ended without members; ")?;
        let Self { values, evicted_values, unmet, full_batches, reads, taken, loaded, .. } = self;
        write!(
            f,
            "{values} values, {evicted_values} evicted, {unmet} conditions failed, {full_batches} batches through a full group, {reads} reads, \
             {taken} jobs taken, {loaded} saved copies loaded; "
        )?;
        write!(f, "desk: {}; crew: {}; teams: {}; hoard: {}; ", self.desk, self.crew, self.teams, self.hoard)?;
        write!(f, "mqtt: {}; {} frames overtook others; ", self.mqtt, self.overtaking)?;
        let Self { power_losses, refoundings, rollbacks, new_clusters, continued, .. } = self;
        write!(f, "{power_losses} losses of power, {refoundings} re-foundings (")?;
        write!(f, "{rollbacks} with lost decisions), {new_clusters} new clusters, {continued} continued copies; ")?;
        let Self { blocks, served_under_blocks, stuck_reports, .. } = self;
        write!(f, "{blocks} blocks, {served_under_blocks} vbuckets served under lasting ones, ")?;
        write!(f, "{stuck_reports} reports of stuck commits; ")?;
        write!(f, "{} nodes set aside; ", self.set_aside)?;
        write!(f, "{faults} faults, {stalls} stalls, {deaths} deaths, {elections} elections, {lineages} lineages lost")
    }
}
