//! Random runs: members join, die, hang and return messages; logs evict; backlogs fill; coordinators fail over, also in the
//! middle of a batch of records; operators update and seek. [`World`] checks each effect, and at the end that every
//! message was settled or lost.
//!
//! A failing run prints its seed. To repeat it, call [`run`] with this seed.

use std::time::Duration;

use broky_group::{MemberId, Nack, Options, REJOIN_MAX, Room};
use broky_proto::id::{Token, VBucketId};

use crate::store::{Place, clock};
use crate::world::{Coverage, VBUCKETS, World};

const STEPS: usize = 2_000;
/// The seeds of one round. `PROPTEST_RNG_SEED` selects the round, as for the property tests.
const SEEDS: u64 = 25;
const MEMBERS: u64 = 5;

/// SplitMix64, by Sebastiano Vigna.
struct Rng(u64);

impl Rng {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    fn pick<T: Copy>(&mut self, among: &[T]) -> T {
        among[usize::try_from(self.below(among.len() as u64)).unwrap()]
    }

    fn vbucket(&mut self) -> VBucketId {
        VBucketId(u16::try_from(self.below(u64::from(VBUCKETS))).unwrap())
    }
}

/// Prints the seed when a check fails.
struct Seed(u64, &'static str);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("seed {} in mode {}", self.0, self.1);
        }
    }
}

/// With `changes`, an operator updates the group and seeks. In a round robin, it changes `fair` in place of the mode.
fn run(seed: u64, mode: &'static str, changes: bool) -> Coverage {
    let _seed = Seed(seed, mode);
    let mut rng = Rng(seed);
    let limits = [("ack_deadline_ms", rng.pick(&["100", "1000"])), ("max_attempts", rng.pick(&["0", "2", "6"]))];
    let options = Options::parse([("mode", mode), ("dead_letter_key", "dead")].into_iter().chain(limits)).unwrap();
    // With large messages, a batch has several chunks, and the group compacts them.
    let body_bytes = rng.pick(&[4, 4, 40_000]);
    let backlog_bytes = rng.pick(&[usize::MAX, 20 * (body_bytes + 160)]);
    let step_jobs = if seed.is_multiple_of(2) { usize::MAX } else { 2 };
    let room = Room { backlog_bytes, unsaved_messages: rng.pick(&[3, 20, usize::MAX]), step_jobs, ..Room::default() };
    let mut world = World::new(options, room, body_bytes);
    for _ in 0..STEPS {
        if changes && rng.below(100) == 0 {
            change(&mut world, &mut rng, mode);
        }
        step(&mut world, &mut rng);
        world.flush();
    }
    drain(&mut world);
    world.coverage
}

fn change(world: &mut World, rng: &mut Rng, first_mode: &str) {
    let ago_ns = i64::try_from(rng.below(1_000_000_000)).unwrap();
    match rng.below(8) {
        0 => world.seek(None),
        1 => world.seek(Some(0)),
        2 => world.seek(Some(clock(world.now).unix_ns - ago_ns)),
        3 => world.update(&[("ack_deadline_ms", rng.pick(&["50", "500"]))]),
        4 => world.update(&[("when_full", rng.pick(&["reject", "drop_oldest"]))]),
        _ if first_mode == "round_robin" => world.update(&[("fair", rng.pick(&["false", "true", "1", "3"]))]),
        _ => {
            if rng.below(4) > 0 {
                (0..MEMBERS).for_each(|member| world.leave(MemberId(member)));
            }
            world.update(&[("mode", rng.pick(&["round_robin", "key_affinity"]))]);
        }
    }
}

fn step(world: &mut World, rng: &mut Rng) {
    let member = MemberId(rng.below(MEMBERS));
    match rng.below(100) {
        0..30 => {
            let vbucket = rng.vbucket();
            // Each partition lies in one vbucket.
            let token = u32::from(vbucket.0) << 30 | u32::try_from(rng.below(4)).unwrap();
            world.push(vbucket, (rng.below(4) > 0).then_some(Token(token)));
        }
        30..45 if world.group.wants_more() => world.read(rng.vbucket()),
        45 => world.evict(rng.vbucket(), rng.below(20)),
        46..50 if !world.members.contains(&member) => world.join(member, rng.below(20)),
        50 if world.members.contains(&member) => world.rejoin(member, |offset| offset.0 % 3 > 0),
        51 => world.leave(member),
        52..55 => world.group.grant(member, rng.below(10)),
        55..60 => world.wait(Duration::from_millis(rng.below(40))),
        60..65 => world.commit_records(rng.pick(&[1, 2, usize::MAX, usize::MAX])),
        65..68 if !world.dead_letters.is_empty() => {
            let dead_letter = world.dead_letters.remove(0);
            world.commit_dead_letter(dead_letter);
        }
        68 if rng.below(2) == 0 => {
            let dead = rng.below(1 << MEMBERS) & rng.below(1 << MEMBERS);
            world.fail_over(|member| dead >> member.0 & 1 == 1);
        }
        68 if rng.below(2) == 0 => world.wait(REJOIN_MAX),
        69.. if !world.holdings.is_empty() => {
            let index = usize::try_from(rng.below(world.holdings.len() as u64)).unwrap();
            let (place, holding) = world.holdings.iter().nth(index).map(|(place, holding)| (*place, *holding)).unwrap();
            settle(world, rng, holding.member, place);
        }
        _ => {}
    }
}

fn settle(world: &mut World, rng: &mut Rng, member: MemberId, place: Place) {
    match rng.below(10) {
        0..5 => world.ack(member, place),
        5 | 6 => world.ack_to(member, place),
        7 => world.extend(member, place),
        8 => world.nack(member, place, Nack::Now),
        _ if rng.below(4) == 0 => world.nack(member, place, Nack::DeadLetter),
        _ => world.nack(member, place, Nack::After(Duration::from_millis(rng.below(200)))),
    }
    // The second settlement of the same message has no effect.
    world.group.ack(world.now, world.session(MemberId(u64::MAX)), place.0, place.1);
}

/// Without further faults, the group settles all messages.
fn drain(world: &mut World) {
    let member = MemberId(MEMBERS);
    (0..MEMBERS).for_each(|member| world.leave(MemberId(member)));
    world.wait(REJOIN_MAX);
    world.join(member, u64::MAX);
    for _ in 0..STEPS {
        (0..VBUCKETS).for_each(|vbucket| world.read(VBucketId(vbucket)));
        world.flush();
        while let Some(place) = world.holdings.keys().next().copied() {
            world.ack(member, place);
        }
        while let Some(place) = world.dead_letters.pop() {
            world.commit_dead_letter(place);
        }
        world.commit_records(usize::MAX);
        if world.group.stats().messages_held == 0 && world.group.is_stored() {
            break;
        }
        world.wait(Duration::from_millis(50));
    }
    world.check_drained();
}

fn run_all(mode: &'static str, changes: bool) {
    #[expect(clippy::disallowed_methods, reason = "the round is the input of this test")]
    let round: u64 = std::env::var("PROPTEST_RNG_SEED").map_or(1, |round| round.parse().unwrap());
    let first = round.wrapping_sub(1).wrapping_mul(SEEDS);
    let runs: Vec<_> = (0..SEEDS).map(|number| run(first.wrapping_add(number), mode, changes)).collect();
    let has = |count: fn(&Coverage) -> usize| runs.iter().map(count).sum::<usize>() > 25;
    assert!(has(|run| run.rescued) && has(|run| run.partial_batches) && has(|run| run.dropped), "{runs:?}");
}

#[test]
fn round_robin_keeps_its_promises_under_random_faults() {
    run_all("round_robin", false);
}

#[test]
fn key_affinity_keeps_its_promises_under_random_faults() {
    run_all("key_affinity", false);
}

#[test]
fn group_keeps_its_promises_under_updates_and_seeks() {
    run_all("key_affinity", true);
}

#[test]
fn fair_group_keeps_its_promises_under_updates_and_seeks() {
    run_all("round_robin", true);
}
