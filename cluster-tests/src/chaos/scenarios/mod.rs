//! The chaos scenarios. Each scenario has its own file.

mod backlog;
mod between;
mod bounce;
mod changes;
mod choreography;
mod churn;
mod counter;
mod cut_link;
mod disk;
mod groups;
mod grow;
mod herd;
mod jitter;
mod kill;
mod last_replica;
mod late_add;
mod memory;
mod mqtt;
mod names;
mod one_way;
mod overlap;
mod partition;
mod pause;
mod power;
mod quorum;
mod refound;
mod replace;
mod rolling;
mod saturated;
mod shipped;
mod sick;
mod slow;
mod stale;
mod total;
mod touch;
mod zone;

use super::Scenario;

/// All scenarios. The most important ones come first.
pub const SCENARIOS: &[Scenario] = &[
    kill::SCENARIO,
    kill::OF_FIVE,
    bounce::SCENARIO,
    between::SCENARIO,
    pause::SCENARIO,
    sick::SCENARIO,
    sick::LIGHT,
    choreography::SCENARIO,
    partition::SCENARIO,
    one_way::SCENARIO,
    cut_link::SCENARIO,
    zone::SCENARIO,
    saturated::SCENARIO,
    overlap::SCENARIO,
    total::SCENARIO,
    total::IN_MEMORY,
    power::SCENARIO,
    shipped::SCENARIO,
    stale::SCENARIO,
    quorum::SCENARIO,
    quorum::ON_DISK,
    refound::SCENARIO,
    refound::OF_FIVE,
    refound::DIRECT,
    last_replica::SCENARIO,
    late_add::SCENARIO,
    rolling::SCENARIO,
    churn::SCENARIO,
    grow::SCENARIO,
    grow::LIGHT,
    touch::SCENARIO,
    groups::SCENARIO,
    groups::COORDINATORS,
    backlog::SCENARIO,
    changes::SCENARIO,
    counter::SCENARIO,
    names::SCENARIO,
    mqtt::SCENARIO,
    jitter::SCENARIO,
    slow::SCENARIO,
    herd::SCENARIO,
    memory::SCENARIO,
    disk::SCENARIO,
    replace::SCENARIO,
];

/// Parts of other scenarios, which narrow a failure down. They run only by their names.
pub const VARIANTS: &[Scenario] = shipped::VARIANTS;

/// The scenarios that also run on the three containers of `docker-compose.yml`.
///
/// A scenario in this list must not cut single links or damage files. The harness can only cut off a whole container,
/// and Docker owns the disks.
pub const FOR_CONTAINERS: &[Scenario] =
    &[bounce::SCENARIO, pause::SCENARIO, partition::SCENARIO, total::SCENARIO, rolling::SCENARIO];
