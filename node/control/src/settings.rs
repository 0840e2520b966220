//! The settings that must be equal on all nodes that form a new cluster.
//!
//! The node that founds a cluster determines the settings, and users cannot know which node will be the founder. So
//! nodes with different settings refuse to form a cluster, and report the differences. A node that joins later uses the
//! settings of the cluster, and logs which of its own settings differ.

use broky_proto::peer_v1 as pb;
use broky_ring::map::ClusterMap;

use crate::config::ControlConfig;

const REPLICAS: &str = "--replicas";
const MIN_ISR: &str = "--min-isr";
const VBUCKETS: &str = "--vbuckets";
const EXPECT: &str = "--expect";
/// No flag: without this setting, a founder of 0.7.0 would begin the offsets at 0. See [`broky_ring::lineage`].
const DATED_IDS: &str = "dated ids";

/// This node's values of the settings that must be equal on all founding nodes.
pub(crate) fn of(config: &ControlConfig) -> Vec<pb::Setting> {
    let setting = |flag: &str, value: String| pb::Setting { flag: flag.to_owned(), value };
    let mut settings = vec![
        setting(REPLICAS, config.copies.replicas.to_string()),
        setting(MIN_ISR, config.copies.min_isr.to_string()),
        setting(VBUCKETS, config.vbuckets.get().to_string()),
        setting("--dead-after", config.dead_after.as_secs().to_string()),
        setting("--message-max", config.message_bytes_max.to_string()),
        setting(DATED_IDS, String::new()),
    ];
    settings.extend(config.expect.map(|expect| setting(EXPECT, expect.to_string())));
    settings
}

/// The differences between the settings of `other` and those of this node, as text. Ignores a setting that only one of
/// the two nodes has.
pub(crate) fn differences(mine: &[pb::Setting], other: &pb::Process) -> Vec<String> {
    let differs = |mine: &pb::Setting| {
        let theirs = other.settings.iter().find(|theirs| theirs.flag == mine.flag)?;
        let pb::Setting { flag, value } = mine;
        (theirs.value != *value).then(|| format!("{flag} is {value} here and {} at {}", theirs.value, other.name))
    };
    mine.iter().filter_map(differs).collect()
}

/// Whether a process would found a new cluster. One without `--expect` only takes part.
pub(crate) fn would_found(process: &pb::Process) -> bool {
    process.settings.iter().any(|setting| setting.flag == EXPECT)
}

/// Describes each setting in which the cluster overrides this node's value, for example `--vbuckets 1024 (not 64)`.
pub(crate) fn overruled(config: &ControlConfig, map: &ClusterMap) -> Vec<String> {
    let copies = map.copies();
    let vbuckets = map.vbucket_count().unwrap_or(config.vbuckets);
    let pairs = [
        (REPLICAS, u32::from(copies.replicas), u32::from(config.copies.replicas)),
        (MIN_ISR, copies.min_isr.into(), config.copies.min_isr.into()),
        (VBUCKETS, vbuckets.get().into(), config.vbuckets.get().into()),
    ];
    let differs = |(_, cluster, mine): &(&str, u32, u32)| cluster != mine;
    let words = |(flag, cluster, mine)| format!("{flag} {cluster} (not {mine})");
    pairs.into_iter().filter(differs).map(words).collect()
}
