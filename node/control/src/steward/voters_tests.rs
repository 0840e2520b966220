use broky_proto::id::{ClusterId, VBucketCount};
use broky_ring::command::Command;
use broky_ring::member::{Addresses, BootId, Copies, Zone};
use broky_ring::state::MoveLimits;

use super::*;
use crate::raft::types::{Machine, Request};

struct World {
    machine: Machine,
    index: u64,
    membership: Membership,
}

impl World {
    /// A cluster of these nodes, in a raft group with these voters and learners. The number of a node is its name
    /// and its raft id.
    fn new(nodes: &[u64], voters: &[u64], learners: &[u64]) -> Self {
        let vbuckets = VBucketCount::new(4).unwrap();
        let found = Command::Found {
            cluster: ClusterId([1; 16]),
            vbuckets,
            shards: std::num::NonZeroU16::MIN,
            copies: Copies::DEFAULT,
            expect: 1,
        };
        let membership = Membership::new(
            vec![voters.iter().copied().map(RaftId).collect()],
            voters.iter().chain(learners).map(|id| (RaftId(*id), peer(*id))).collect::<BTreeMap<_, _>>(),
        );
        let mut world = Self { machine: Machine::founded(found).unwrap(), index: 0, membership };
        for id in nodes {
            world.register(*id, *id);
        }
        world
    }

    fn register(&mut self, name: u64, raft: u64) {
        self.register_in("", name, raft);
    }

    fn register_in(&mut self, zone: &str, name: u64, raft: u64) {
        let addresses = Addresses { peer: name.to_string(), ..Addresses::default() };
        let boot = BootId(u128::from(raft).to_be_bytes());
        let command = Command::Register { name: name.to_string(), boot, addresses, zone: Zone(zone.to_owned()) };
        self.apply(Request::Register { command, raft: RaftId(raft) });
    }

    fn apply(&mut self, request: Request) {
        self.index += 1;
        self.machine.apply(self.index, request);
    }

    fn fence(&mut self, node: u32) {
        let member = self.machine.state().map().alive(NodeId(node)).unwrap();
        self.apply(Request::Command(Command::Fence { member }));
    }

    fn drain(&mut self, node: u32) {
        self.apply(Request::Command(Command::Drain { node: NodeId(node), force: true }));
    }

    /// The view of the group's leader, which is member 1.
    fn view<T>(&self, caught_up: &[u64], overdue: &[u64], look: impl FnOnce(View<'_>) -> T) -> T {
        look(View {
            me: RaftId(1),
            is_blocked: false,
            map: self.machine.state().map(),
            wanted: &self.machine.peers(),
            membership: &self.membership,
            caught_up: &ids(caught_up),
            overdue: &ids(overdue),
        })
    }

    fn next(&self, caught_up: &[u64], overdue: &[u64]) -> Option<Change> {
        self.view(caught_up, overdue, |view| view.next_change())
    }

    fn successors(&self) -> BTreeSet<RaftId> {
        self.view(&[], &[], |view| view.successors())
    }
}

fn peer(name: u64) -> Peer {
    Peer { name: name.to_string(), address: name.to_string() }
}

fn ids(ids: &[u64]) -> BTreeSet<RaftId> {
    ids.iter().copied().map(RaftId).collect()
}

#[test]
fn registered_process_becomes_learner_then_voter() {
    let world = World::new(&[1, 2, 3], &[1], &[]);
    assert_eq!(world.next(&[1], &[]), Some(Change::Add([2, 3].map(|id| (RaftId(id), peer(id))).into())));
    let world = World::new(&[1, 2, 3], &[1], &[2, 3]);
    assert_eq!(world.next(&[1], &[]), None);
    assert_eq!(world.next(&[1, 2], &[]), Some(Change::Vote(ids(&[1, 2]))));
    assert_eq!(world.next(&[1, 2, 3], &[]), Some(Change::Vote(ids(&[1, 2, 3]))));
}

#[test]
fn at_most_five_vote_and_an_odd_number_of_four() {
    let all: Vec<u64> = (1..=9).collect();
    assert_eq!(World::new(&all, &[1], &all[1..]).next(&all, &[]), Some(Change::Vote(ids(&[1, 2, 3, 4, 5]))));
    assert_eq!(World::new(&all[..4], &[1, 2, 3], &[4]).next(&all, &[]), None);
}

#[test]
fn replaced_process_is_removed_and_its_successor_votes() {
    let mut world = World::new(&[1, 2, 3], &[1, 2, 3], &[33]);
    world.register(3, 33);
    world.membership = Membership::new(
        vec![ids(&[1, 2, 3])],
        [(1, 1), (2, 2), (3, 3), (33, 3)]
            .map(|(id, name)| (RaftId(id), peer(name)))
            .into_iter()
            .collect::<BTreeMap<_, _>>(),
    );
    assert_eq!(world.next(&[1, 2, 33], &[]), Some(Change::Vote(ids(&[1, 2, 33]))));
    world.membership = Membership::new(
        vec![ids(&[1, 2, 33])],
        [(1, 1), (2, 2), (3, 3), (33, 3)]
            .map(|(id, name)| (RaftId(id), peer(name)))
            .into_iter()
            .collect::<BTreeMap<_, _>>(),
    );
    assert_eq!(world.next(&[1, 2, 33], &[]), Some(Change::Remove(ids(&[3]))));
}

#[test]
fn dead_voter_keeps_its_place_until_a_living_node_can_take_it() {
    let mut world = World::new(&[1, 2, 3], &[1, 2, 3], &[]);
    world.fence(3);
    assert_eq!(world.next(&[1, 2], &[]), None);
    let mut world = World::new(&[1, 2, 3, 4], &[1, 2, 3], &[4]);
    world.fence(3);
    assert_eq!(world.next(&[1, 2, 4], &[]), Some(Change::Vote(ids(&[1, 2, 4]))));
}

#[test]
fn dead_voters_do_not_raise_the_majority() {
    // Nodes 2 and 3 die for good. Nodes 4 and 5 replace them under new names.
    let mut world = World::new(&[1, 2, 3, 4, 5], &[1, 2, 3], &[4, 5]);
    world.fence(2);
    world.fence(3);
    assert_eq!(world.next(&[1, 4, 5], &[]), Some(Change::Vote(ids(&[1, 4, 5]))));
    let mut world = World::new(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[]);
    world.fence(4);
    assert_eq!(world.next(&[1, 2, 3, 5], &[]), None, "three of five are as many as two of three");
    world.fence(5);
    assert_eq!(world.next(&[1, 2, 3], &[]), Some(Change::Vote(ids(&[1, 2, 3]))));
}

#[test]
fn drained_node_does_not_vote() {
    let mut world = World::new(&[1, 2, 3], &[1, 2, 3], &[]);
    world.drain(3);
    assert_eq!(world.successors(), ids(&[]));
    assert_eq!(world.next(&[1, 2, 3], &[]), Some(Change::Vote(ids(&[1, 2]))));
}

#[test]
fn draining_node_stays_the_third_voter_while_its_replacement_is_dead() {
    let mut world = World::new(&[1, 2, 3, 4], &[1, 2, 3], &[4]);
    for _ in 0..100 {
        let moves = world.machine.state().next_moves_around(MoveLimits::default(), &[].into());
        moves.into_iter().for_each(|command| world.apply(Request::Command(command)));
    }
    let member = world.machine.state().map().alive(NodeId(4)).unwrap();
    world.fence(4);
    world.drain(3);
    assert_eq!(world.next(&[1, 2, 3], &[]), None);
    world.apply(Request::Command(Command::Unfence { member }));
    assert_eq!(world.next(&[1, 2, 3, 4], &[]), Some(Change::Vote(ids(&[1, 2, 4]))));
}

#[test]
fn drained_leader_is_succeeded_by_a_living_voter_that_stays() {
    let mut world = World::new(&[1, 2, 3, 4, 5], &[1, 2, 3, 4], &[5]);
    world.drain(1);
    world.drain(2);
    world.fence(3);
    assert_eq!(world.successors(), ids(&[4]));
}

#[test]
fn drained_leader_waits_for_a_successor_that_votes() {
    let mut world = World::new(&[1, 2], &[1], &[2]);
    world.drain(1);
    assert_eq!(world.successors(), ids(&[]));
    assert_eq!(world.next(&[1], &[]), None);
    assert_eq!(world.next(&[1, 2], &[]), Some(Change::Vote(ids(&[1, 2]))));
    let mut world = World::new(&[1, 2, 3], &[1, 2], &[]);
    world.fence(2);
    world.drain(1);
    assert_eq!(world.successors(), ids(&[]), "the other voter is dead");
}

#[test]
fn member_that_never_registers_is_dropped_when_it_had_the_time() {
    let world = World::new(&[1, 2], &[1, 2, 9], &[]);
    assert_eq!(world.next(&[1, 2, 9], &[]), None);
    assert_eq!(world.next(&[1, 2, 9], &[9]), Some(Change::Vote(ids(&[1, 2]))));
}

#[test]
fn new_process_has_its_vote_when_it_votes_or_is_not_needed() {
    let has = |world: &World, me| {
        has_its_vote(RaftId(me), world.machine.state().map(), &world.machine.peers(), &world.membership)
    };
    assert!(has(&World::new(&[1, 2, 3], &[1, 2, 3], &[]), 3));
    assert!(!has(&World::new(&[1, 2, 3], &[1, 2], &[3]), 3));
    assert!(!has(&World::new(&[1, 2, 3, 4, 5], &[1, 2, 3, 4], &[5]), 5));
    let mut world = World::new(&[1, 2, 3, 4], &[1, 2, 3], &[4]);
    assert!(has(&world, 4), "three of four nodes vote");
    world.register(3, 33);
    assert!(!has(&world, 33), "its predecessor still votes");
}

#[test]
fn moved_node_is_updated() {
    let mut world = World::new(&[1, 2], &[1, 2], &[]);
    let nodes = [(RaftId(1), peer(1)), (RaftId(2), Peer { address: "old".to_owned(), ..peer(2) })];
    world.membership = Membership::new(vec![ids(&[1, 2])], nodes.into_iter().collect::<BTreeMap<_, _>>());
    assert_eq!(world.next(&[1, 2], &[]), Some(Change::Update([(RaftId(2), peer(2))].into())));
}

/// Applies changes until the raft group needs none, and returns the voters.
fn settle(world: &mut World, all: &[u64]) -> BTreeSet<RaftId> {
    let nodes: BTreeMap<_, _> = all.iter().map(|id| (RaftId(*id), peer(*id))).collect();
    let mut voters: BTreeSet<_> = world.membership.voter_ids().collect();
    for _ in 0..4 {
        world.membership = Membership::new(vec![voters.clone()], nodes.clone());
        match world.next(all, &[]) {
            Some(Change::Vote(next)) => voters = next,
            None => return voters,
            Some(other) => panic!("{other:?}"),
        }
    }
    panic!("the voters keep changing");
}

proptest::proptest! {
    #[test]
    fn majority_survives_any_zone_after_any_order_of_joins_and_a_death(
        zones in proptest::collection::vec(proptest::sample::select(&["", "a", "a", "b", "c"]), 3..10),
        first_voters in 1..6_u64,
        dead in 2..12_u32,
    ) {
        let mut world = World::new(&[], &[1], &[]);
        let mut all = Vec::new();
        for (id, zone) in (1..).zip(&zones) {
            world.register_in(zone, id, id);
            all.push(id);
            if id <= first_voters {
                // These voters were chosen without regard to zones.
                world.membership = World::new(&[], &all, &[]).membership;
            } else {
                settle(&mut world, &all);
            }
        }
        if all.contains(&dead.into()) {
            world.fence(dead);
        }
        let voters = settle(&mut world, &all);
        let living: Vec<_> = (1..).map(RaftId).zip(zones).filter(|(id, _)| id.0 != u64::from(dead)).collect();
        let has_three_zones = living.iter().map(|(_, zone)| zone).collect::<BTreeSet<_>>().len() >= 3;
        assert!(voters.contains(&RaftId(1)), "the raft leader votes");
        for (id, lost) in &living {
            let left = living.iter().filter(|(id, zone)| zone != lost && voters.contains(id)).count();
            assert!(!has_three_zones || 2 * left > voters.len(), "{voters:?} need the zone {lost:?}");
            assert!(has_its_vote(*id, world.machine.state().map(), &world.machine.peers(), &world.membership));
        }
    }
}
