//! Tests of the record of losses. Each applied entry also checks that losses are recorded, and stay so.

use std::time::Duration;

use super::*;
use crate::generation::GenerationId;
use crate::loss::{GROUPS_MAX, Kept, Losses, REPORT_HOURS};

const COPY: Kept = Kept::Copy { messages: 5, values: 1 };

/// A node whose two vbuckets have just lost their only copy.
fn after_a_loss(level: Level) -> Cluster {
    let mut cluster = Cluster::of(&["a"], 2, Copies::DEFAULT);
    cluster.apply(Command::Raise { level });
    cluster.register("a");
    cluster
}

fn note(cluster: &mut Cluster, kept: Kept, groups: Vec<String>, unix_s: i64) {
    let vbuckets = vec![(VB, Loss { kept, ..Loss::unknown(cluster.vb().lineage) })];
    cluster.apply(Command::NoteLosses { vbuckets, groups, unix_s });
}

fn pass_hours(cluster: &mut Cluster, hours: u8) {
    for _ in 0..hours {
        let hour = cluster.state.map().losses().hour().unwrap();
        assert_eq!(cluster.apply(Command::AgeLosses { hour }), Outcome::Configure(Ok(Effect::Changed)));
        assert_eq!(cluster.apply(Command::AgeLosses { hour }), Outcome::Configure(Ok(Effect::Unchanged)));
    }
}

fn kept(map: &ClusterMap) -> Vec<Kept> {
    map.losses().vbuckets().values().map(|loss| loss.kept).collect()
}

#[test]
fn entry_that_begins_a_lineage_records_the_loss_unless_it_is_from_an_old_log() {
    assert_eq!(kept(after_a_loss(Level::LOSSES).state.map()), [Kept::Unknown; 2]);
    assert_eq!(*after_a_loss(Level::GENERATIONS).state.map().losses(), Losses::default());
}

#[test]
fn report_ends_a_day_after_the_last_loss_and_keeps_its_date() {
    let mut cluster = after_a_loss(Level::LOSSES);
    note(&mut cluster, COPY, vec!["mail".to_owned()], 100);
    pass_hours(&mut cluster, REPORT_HOURS - 1);
    cluster.register("a");
    note(&mut cluster, COPY, Vec::new(), 200);
    pass_hours(&mut cluster, REPORT_HOURS - 1);
    note(&mut cluster, COPY, Vec::new(), i64::MAX);
    assert_eq!(kept(cluster.state.map()), [COPY, Kept::Unknown]);
    pass_hours(&mut cluster, 1);
    let losses = cluster.state.map().losses();
    assert_eq!((losses.hour(), losses.groups().len(), losses.last_unix_s()), (None, 0, Some(200)));
}

#[test]
fn later_recovery_and_refounding_do_not_hide_that_no_copy_was_left() {
    let mut cluster = after_a_loss(Level::LOSSES);
    let stale = cluster.state.clone();
    note(&mut cluster, Kept::Nothing, Vec::new(), 100);
    cluster.register("a");
    note(&mut cluster, COPY, Vec::new(), 200);
    let mut gossiped = stale.map().clone();
    gossiped.merge(cluster.state.map().diff(gossiped.version())).unwrap();
    let next = stale.refounded(&Bequest {
        map: &gossiped,
        survivors: &[],
        consents: &[],
        gone: &[],
        level: Level::LOSSES,
        id: GenerationId([1; 16]),
        unix_time: Duration::ZERO,
    });
    assert_eq!(kept(next.map()), [Kept::Nothing, Kept::Unknown]);
}

#[test]
fn second_recovery_explains_an_unnoted_one_only_with_a_copy_from_before_both() {
    let result = |notes: &[(u64, u64)]| {
        let mut cluster = after_a_loss(Level::LOSSES);
        cluster.register("a");
        assert_eq!(cluster.vb().lineage, Lineage(2));
        for (former, lineage) in notes {
            let vbuckets = vec![(VB, Loss::recovered(Lineage(*former)..Lineage(*lineage), COPY))];
            cluster.apply(Command::NoteLosses { vbuckets, groups: Vec::new(), unix_s: 0 });
        }
        kept(cluster.state.map())[0]
    };
    assert_eq!(result(&[(1, 2)]), Kept::Unknown, "lineage 1 may have begun empty");
    assert_eq!(result(&[(0, 1)]), Kept::Unknown, "lineage 2 may have begun empty");
    assert_eq!(result(&[(0, 2)]), COPY);
    assert_eq!(result(&[(0, 1), (1, 2)]), COPY);
}

#[test]
fn record_is_bounded_and_then_counts_each_group_without_a_copy_as_lost() {
    let mut cluster = after_a_loss(Level::LOSSES);
    let foreign = (VBucketId(2), Loss::recovered(Lineage(0)..Lineage(1), Kept::Nothing));
    cluster.apply(Command::NoteLosses { vbuckets: vec![foreign], groups: vec!["x".repeat(1_000)], unix_s: 0 });
    assert_eq!(kept(cluster.state.map()).len(), 2);
    assert!(cluster.state.map().losses().groups().is_empty());
    assert!(!cluster.state.map().losses().has_group("999", VBucketId(1)));
    note(&mut cluster, COPY, (0..1_000).map(|number| number.to_string()).collect(), 0);
    let losses = cluster.state.map().losses();
    assert_eq!(losses.groups().len(), GROUPS_MAX + 1);
    assert_eq!([VB, VBucketId(1)].map(|vbucket| losses.has_group("999", vbucket)), [false, true]);
}

#[test]
fn missing_and_forgotten_losses_break_an_invariant() {
    let mut cluster = Cluster::of(&["a"], 2, Copies::DEFAULT);
    cluster.apply(Command::Raise { level: Level::LOSSES });
    let before = cluster.state.clone();
    cluster.register("a");
    let mut forgetful = cluster.state.clone();
    forgetful.restore_losses(Losses::default());
    let rules = [&before, &cluster.state].map(|earlier| forgetful.check_successor(earlier).unwrap_err().rule);
    assert_eq!(rules, ["each loss is recorded", "a loss stays recorded for a day"]);
}
