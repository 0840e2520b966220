//! The first state of a new generation.

use std::num::NonZeroU16;
use std::time::Duration;

use broky_proto::id::{ClusterId, Offset, VBucketCount, VBucketId};

use crate::command::{Command, Outcome};
use crate::generation::{Founding, GenerationId};
use crate::level::Level;
use crate::member::{Addresses, BootId, Copies, LogIndex, Member, Zone};
use crate::saved::{Provenance, Trust};
use crate::state::{Bequest, ClusterState, UsedNumbers};

const TODAY: Duration = Duration::from_secs(1_800_000_000);

fn apply(state: &mut ClusterState, command: Command) -> Outcome {
    state.apply(LogIndex(state.applied().0 + 1), command)
}

fn register(state: &mut ClusterState, name: &str, boot: BootId) -> Member {
    let command = Command::register(name.to_owned(), boot, Addresses::default(), Zone::default(), Vec::new());
    let Outcome::Register(Ok(registration)) = apply(state, command) else { panic!("{name} is refused") };
    registration.member
}

fn founded() -> ClusterState {
    let mut state = ClusterState::new();
    let vbuckets = VBucketCount::new(2).unwrap();
    let cluster = ClusterId([1; 16]);
    apply(
        &mut state,
        Command::Found { cluster, vbuckets, shards: NonZeroU16::MIN, copies: Copies::DEFAULT, expect: 1 },
    );
    register(&mut state, "a", BootId([1; 16]));
    state
}

fn bequest(state: &ClusterState, id: u8, unix_time: Duration) -> Bequest<'_> {
    Bequest {
        map: state.map(),
        survivors: &[],
        consents: &[],
        gone: &[],
        level: Level::CURRENT,
        id: GenerationId([id; 16]),
        unix_time,
    }
}

/// The first index and the first offset of a generation.
fn numbers(state: &ClusterState) -> (LogIndex, Offset) {
    state.check_invariants().unwrap();
    (state.applied(), state.map().first_offset(state.map().vbucket(VBucketId(0)).unwrap().lineage))
}

fn assert_above(later: &ClusterState, earlier: &ClusterState) {
    let [(index, offset), (earlier_index, earlier_offset)] = [later, earlier].map(numbers);
    assert!(
        index > earlier_index && offset > earlier_offset,
        "{index} {offset} after {earlier_index} {earlier_offset}"
    );
}

#[test]
fn later_of_two_founders_with_one_ancestor_uses_higher_numbers() {
    let state = founded();
    for hours in 0..200 {
        let time = TODAY + Duration::from_hours(hours);
        let later = state.refounded(&bequest(&state, 1, time + Duration::from_hours(1)));
        assert_above(&later, &state.refounded(&bequest(&state, 2, time)));
    }
}

#[test]
fn founders_with_unset_clocks_differ() {
    let state = founded();
    let [one, other] = [1, 2].map(|id| numbers(&state.refounded(&bequest(&state, id, Duration::ZERO))));
    assert!(one.0.0.abs_diff(other.0.0) > 1 << 20 && one.1.0.abs_diff(other.1.0) > 1 << 20);
}

#[test]
fn generation_begins_above_its_ancestor_and_each_consent_whatever_the_clock() {
    let state = founded();
    let first = state.refounded(&bequest(&state, 1, TODAY));
    assert_above(&first.refounded(&bequest(&first, 2, Duration::ZERO)), &first);
    let consents: [Founding; 1] = [first.map().ancestry().newest()];
    assert_above(&state.refounded(&Bequest { consents: &consents, ..bequest(&state, 3, Duration::ZERO) }), &first);
}

#[test]
fn survivor_that_only_the_gossiped_map_knows_keeps_its_incarnation() {
    let mut newer = founded();
    let boot = BootId([2; 16]);
    let survivor = register(&mut newer, "b", boot);
    for stale in [founded(), ClusterState::new()] {
        let mut state = stale.refounded(&Bequest { survivors: &[(survivor, boot)], ..bequest(&newer, 1, TODAY) });
        assert_eq!(register(&mut state, "b", boot), survivor);
        assert!(register(&mut state, "c", BootId([3; 16])).node > survivor.node);
        state.check_invariants().unwrap();
    }
}

#[test]
fn kept_side_of_a_split_rises_above_its_descendant_or_sibling_once() {
    let root = founded();
    let abandoned = root.refounded(&bequest(&root, 1, TODAY + Duration::from_secs(9)));
    let surpass = Command::Surpass { used: UsedNumbers::of(abandoned.map()) };
    for mut kept in [root.refounded(&bequest(&root, 2, TODAY)), root] {
        apply(&mut kept, surpass.clone());
        assert_above(&kept, &abandoned);
        let risen = kept.map().clone();
        apply(&mut kept, surpass.clone());
        assert_eq!(*kept.map(), risen);
    }
}

#[test]
fn saved_file_counts_only_in_its_generation_and_the_descendants() {
    let root = founded();
    let own = root.refounded(&bequest(&root, 1, TODAY));
    let child = own.refounded(&bequest(&own, 2, TODAY));
    let sibling = root.refounded(&bequest(&root, 3, TODAY));
    let boot = BootId([1; 16]);
    let generation = Some(own.map().ancestry().id());
    let file = Provenance { cluster: own.map().cluster(), generation, boots: &[boot] };
    let trusts = [own, child, sibling, root].map(|state| Trust::of(file, state.map(), Some(boot)));
    assert_eq!(trusts, [Trust::Recent, Trust::Recent, Trust::Foreign, Trust::Foreign]);
}
