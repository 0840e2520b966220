//! Small worlds: one or two vbuckets, a light load, frequent accidents, and only a few features in each seed.
//!
//! A large world ([`Options::of`]) spends its time on messages. Most faults of a design need a short sequence of accidents
//! instead, such as a second death during a recovery. A small world tries many more of these sequences in the same time.

use super::options::Options;
use super::rng::Rng;

/// A change to the options of a small world.
type Feature = fn(&mut Options, &mut Rng);

/// A small world has one to three of these. Most worlds also lose their majority.
const FAULTS: [Feature; 17] = [
    leave_followers_behind,
    |it, rng| it.power_every_ms = rng.between(2_000, 6_000),
    |it, rng| it.kill_every_ms = rng.between(700, 4_000),
    |it, rng| it.pause_every_ms = rng.between(700, 4_000),
    |it, rng| it.stall_every_ms = rng.between(700, 4_000),
    |it, rng| it.cut_every_ms = rng.between(500, 3_000),
    |it, rng| it.isolate_every_ms = rng.between(1_500, 5_000),
    |it, rng| it.clog_every_ms = rng.between(500, 3_000),
    |it, rng| it.reset_every_ms = rng.between(100, 1_000),
    |it, rng| it.total_every_ms = rng.between(3_000, 8_000),
    |it, rng| it.leaderless_every_ms = rng.between(1_500, 5_000),
    |it, rng| it.churn_every_ms = rng.between(400, 2_000),
    |it, rng| it.set_every_ms = rng.between(700, 4_000),
    |it, rng| it.step_every_ms = rng.between(300, 2_000),
    |it, rng| it.stop_every_ms = rng.between(700, 4_000),
    |it, rng| it.lost_per_mille = rng.between(50, 300),
    |it, rng| it.stalls_per_mille = rng.between(5, 30),
];

/// A small world has up to two of these.
const SETTINGS: [Feature; 12] = [
    |it, _| it.folders = 1,
    |it, _| it.shards = 2,
    |it, _| it.spare_workers = 1,
    |it, _| it.producers = 2,
    |it, rng| it.zones = rng.between(2, 3),
    |it, rng| it.ttl_ms = rng.between(100, 3_000),
    |it, rng| it.drift_ppm = rng.between(1, 20_000),
    |it, rng| it.twice_per_mille = rng.between(50, 300),
    |it, rng| it.inbox_delay_us = rng.between(5_000, 30_000),
    |it, rng| it.resubscribe_per_mille = rng.between(20, 300),
    |it, rng| it.slow_per_mille = rng.between(300, 1_000),
    |it, rng| it.credit_per_mille = rng.between(300, 1_000),
];

impl Options {
    /// The options of a seed in the default mixture: a large world when the seed ends in 9, and otherwise a small one.
    /// A quarter of both has stalling nodes, and a fifth has overloaded ones. About a tenth each has the crew, a fair queue, the
    /// teams or a flood. A few small worlds have the hoard. A sixth of the worlds without a flood or the hoard has blocks.
    #[must_use]
    pub fn mixed(seed: u64) -> Self {
        let options = if seed % 10 == 9 { Self::of(seed) } else { Self::small(seed) };
        let mut of_crew = Rng::stream(seed, "crew options");
        let options = Self { crew_every_ms: if of_crew.chance(100) { of_crew.between(40, 100) } else { 0 }, ..options };
        let mut of_fair = Rng::stream(seed, "fair options");
        let options = if options.crew_every_ms == 0 && of_fair.chance(110) {
            Self { crew_every_ms: of_fair.between(40, 100), crew_fair: 1, ..options }
        } else {
            options
        };
        let has_teams = seed % 10 != 9 && Rng::stream(seed, "team options").chance(150);
        let options = Self { teams_every_ms: if has_teams { 50 } else { 0 }, ..options };
        let has_batches = Rng::stream(seed, "batch options").chance(150);
        let options = Self { shop_batch: if has_batches { 24 } else { 0 }, ..options };
        // The rules of the crew and the teams allow no loss of a pushed job.
        let options = if options.has_records() { Self { odd_save_per_mille: 0, ..options } } else { options };
        let mut of_flood = Rng::stream(seed, "flood options");
        let options = if of_flood.chance(100) { options.with_flood(&mut of_flood) } else { options };
        let has_hoard = seed % 10 != 9 && options.flood_per_mille == 0 && Rng::stream(seed, "hoard options").chance(30);
        let options = if has_hoard { options.with_hoard() } else { options };
        let has_blocks = !has_hoard && options.flood_per_mille == 0 && Rng::stream(seed, "has blocks").chance(170);
        let options = if has_blocks { options.with_blocks() } else { options };
        let mut of_overload = Rng::stream(seed, "overload options");
        let overload_per_mille = if of_overload.chance(200) { of_overload.between(20, 300) } else { 0 };
        let options = Self { overload_per_mille, ..options };
        let mut rng = Rng::stream(seed, "sickness options");
        if !rng.chance(250) {
            return options;
        }
        // A process must live for some seconds before it can be set aside.
        Self { sick_every_ms: rng.between(2_000, 8_000), majority_every_ms: 4 * options.majority_every_ms, ..options }
    }

    /// Derives the options of a small world from a seed.
    #[must_use]
    pub fn small(seed: u64) -> Self {
        let mut rng = Rng::stream(seed, "small options");
        let mut options = Self::bare(seed, &mut rng);
        for (features, count) in [(&FAULTS[..], rng.between(1, 3)), (&SETTINGS[..], rng.between(0, 2))] {
            (0..count).for_each(|_| rng.pick(features).unwrap()(&mut options, &mut rng));
        }
        // Only the wall clock can measure a stop of all nodes.
        if options.stop_every_ms > 0 {
            options.step_every_ms = 0;
        }
        // These loads cost several times as much as pushes alone, and the desk twenty times.
        match rng.below(100) {
            0..10 => Self { groups: 1, change_every_ms: rng.pick(&[0, 2_000]).unwrap(), ..options },
            10..20 => Self { shop_every_ms: rng.between(80, 200), ..options },
            20..25 => Self { mqtt_clients: 3, ..options },
            25 => options.with_desk(),
            _ if options.stop_every_ms > 0 => {
                Self { odd_save_per_mille: Rng::stream(seed, "disk options").pick(&[0, 400, 900]).unwrap(), ..options }
            }
            _ => options,
        }
    }

    /// A small world without features. Its only fault is the loss of a majority.
    fn bare(seed: u64, rng: &mut Rng) -> Self {
        let large = Self::without_desk(seed).without_faults();
        let replicas = rng.pick(&[1, 2, 3, 3, 3]).unwrap();
        Self {
            nodes: rng.pick(&[1, 2, 3, 3, 3, 3, 4, 4, 5, 5]).unwrap(),
            vbuckets: rng.pick(&[1, 1, 2]).unwrap(),
            replicas,
            min_isr: rng.between(1, 2).min(replicas),
            seconds: rng.between(6, 14),
            voters: rng.chance(900).into(),
            majority_every_ms: if rng.chance(800) { rng.between(1_000, 3_000) } else { 0 },
            push_every_ms: rng.between(100, 300),
            inbox_delay_us: rng.pick(&[5, 200]).unwrap(),
            batch_max: 2,
            indirect_per_mille: 600,
            reject_per_mille: 400,
            shards: 1,
            producers: 1,
            readers: 1,
            spare_workers: 0,
            payload_bytes: 0,
            link_bytes_per_ms: 0,
            zones: 0,
            ttl_ms: 0,
            drift_ppm: 0,
            folders: 0,
            groups: 0,
            idle_groups: 0,
            mqtt_clients: 0,
            ..large
        }
    }
}

/// Lets followers drop out of the ISR at different times before their leader dies. A recovery must then choose a copy.
fn leave_followers_behind(options: &mut Options, rng: &mut Rng) {
    options.nodes = options.nodes.max(3);
    options.vbuckets = 2;
    options.replicas = 3;
    options.min_isr = 1;
    options.push_every_ms = 100;
    options.majority_every_ms = 0;
    options.isolate_every_ms = rng.between(700, 1_500);
    options.kill_every_ms = rng.between(2_000, 3_000);
}
