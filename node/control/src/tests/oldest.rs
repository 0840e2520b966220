//! Releases before 0.7.0 never serve together with this one, and each side says what to do.

use broky_ring::level::Level;

use super::*;
use crate::raft::store::Scratch;

const LEVEL_OF_0_1_0: Level = Level(0);
const LEVEL_OF_0_6_0: Level = Level(8);

impl Spec {
    /// This node with the level of an earlier release. None of those refuses a process for its age.
    fn released(&self, level: Level) -> Self {
        let config = ControlConfig { level, oldest_level: Level(0), ..self.config.clone() };
        Self { config, address: self.address }
    }
}

fn three_with_data(scratch: &Scratch) -> Vec<Spec> {
    Spec::many(3).into_iter().map(|spec| spec.with_data(&scratch.0)).collect()
}

/// Forms a cluster in which each node has its own level.
fn form(specs: &[Spec], levels: [Level; 3]) -> Vec<Instance> {
    let instances: Vec<Instance> = specs.iter().zip(levels).map(|(spec, level)| spec.released(level).start()).collect();
    until_formed(&instances);
    until_settled(&instances);
    instances
}

#[track_caller]
fn assert_ends_unregistered(instance: &Instance) {
    let end = until("it ends", || instance.ended());
    assert!(matches!(end, End::OlderNode { .. }), "{end}");
    assert!(end.to_string().contains("upgrade all nodes to 0.7.0 first"), "{end}");
    assert_eq!(instance.control().me(), None);
}

#[test]
fn older_node_that_joins_is_refused() {
    let first = Spec::lone("a");
    let instances = [first.start()];
    until_formed(&instances);
    let older = Spec::joining("b", &first).released(LEVEL_OF_0_6_0).start();
    let end = until("it is refused", || older.ended());
    assert!(matches!(&end, End::Refused(reason) if reason.contains("Start it with the release")), "{end}");
    assert_eq!(instances[0].map().nodes().count(), 1);
    assert_eq!(instances[0].ended(), None);
}

#[test]
fn node_that_joins_an_older_one_ends_and_founds_nothing() {
    let first = Spec::lone("a").released(LEVEL_OF_0_6_0);
    let older = [first.start()];
    until_formed(&older);
    let mut spec = Spec::joining("b", &first);
    spec.config.expect = Some(1);
    let newer = spec.start();
    assert_ends_unregistered(&newer);
    assert_eq!(newer.map().vbucket_count(), None);
    assert_eq!(older[0].map().nodes().count(), 1);
}

#[test]
fn call_of_an_older_cluster_ends_only_its_own_node() {
    let specs = Spec::many(3);
    let mut instances = form(&specs, [LEVEL_OF_0_6_0; 3]);
    drop(instances.remove(2));
    let lone = |name: &str| {
        let config =
            ControlConfig { addresses: specs[2].config.addresses.clone(), awaits_call: true, ..lone_config(name) };
        Spec { config, address: specs[2].address }.start()
    };
    assert_ends_unregistered(&lone("n2"));
    let stranger = [lone("stranger")];
    assert_ne!(until_formed(&stranger), instances[0].map().cluster());
    assert_eq!(stranger[0].ended(), None);
}

#[test]
fn node_founds_no_cluster_with_an_older_one() {
    let specs = Spec::many(2);
    let older = specs[0].released(LEVEL_OF_0_6_0).start();
    let newer = specs[1].start();
    assert_ends_unregistered(&newer);
    pass(Duration::from_secs(1));
    assert_eq!([older, newer].map(|instance| instance.map().vbucket_count()), [None; 2]);
}

#[test]
fn upgraded_node_of_an_older_cluster_ends_and_can_go_back() {
    let scratch = Scratch::new();
    let specs = three_with_data(&scratch);
    let mut instances = form(&specs, [LEVEL_OF_0_6_0; 3]);
    // The former raft leader is the hard case, because it leads again as soon as it starts.
    let at = leader(&instances);
    drop(instances.remove(at));
    assert_ends_unregistered(&specs[at].start());
    instances.push(specs[at].released(LEVEL_OF_0_6_0).start());
    until_formed(&instances);
    assert!(instances.iter().all(|instance| instance.map().level() == LEVEL_OF_0_6_0));
}

#[test]
fn node_that_finds_an_older_one_behind_0_7_0_ends() {
    let specs = Spec::many(3);
    let _instances = form(&specs, [Level::OLDEST, Level::OLDEST, LEVEL_OF_0_6_0]);
    assert_ends_unregistered(&Spec::joining("late", &specs[0]).start());
}

#[test]
fn node_waits_until_0_7_0_has_forgotten_a_dead_older_node() {
    let specs = Spec::many(3);
    let mut instances = form(&specs, [Level::OLDEST, Level::OLDEST, LEVEL_OF_0_6_0]);
    let dead = instances.remove(2).me().node;
    let late = Spec::joining("late", &specs[0]).start();
    until("it names the dead node", || late.not_ready().filter(|reason| reason.contains("`broky forget n2`")));
    pass(Duration::from_secs(1));
    assert_eq!(late.control().me(), None);
    until("the dead node is forgotten", || {
        matches!(instances[0].propose(Command::Forget { node: dead }), Ok(Outcome::Node(Ok(_)))).then_some(())
    });
    instances.push(late);
    until_formed(&instances);
}

#[test]
fn majority_on_folders_of_0_1_0_continues_records_its_loss_and_keeps_that_release_out() {
    let scratch = Scratch::new();
    let specs = three_with_data(&scratch);
    let older = form(&specs, [LEVEL_OF_0_1_0; 3]);
    until("everything is led", || older[0].map().vbuckets().all(|(_, it)| it.leader.is_some()).then_some(()));
    let cluster = older[0].map().cluster();
    drop(older);

    let mut instances = start_all(&specs[..2]);
    assert_eq!(until_formed(&instances), cluster);
    assert_eq!(instances[0].map().level(), Level::OLDEST);

    let forgotten_upgrade = specs[2].released(LEVEL_OF_0_1_0).start();
    assert!(matches!(until("it is refused", || forgotten_upgrade.ended()), End::Refused(_)));
    drop(forgotten_upgrade);

    instances.push(specs[2].start());
    assert_eq!(until_formed(&instances), cluster);
    until("each vbucket has a loss", || (instances[0].map().losses().vbuckets().len() == 16).then_some(()));
}

#[test]
fn lone_node_on_a_folder_of_0_1_0_records_the_loss_of_its_restart() {
    let scratch = Scratch::new();
    let spec = Spec::lone("a").with_data(&scratch.0);
    let older = spec.released(LEVEL_OF_0_1_0).start();
    older.me();
    until("everything is led", || older.map().vbuckets().all(|(_, it)| it.leader.is_some()).then_some(()));
    drop(older);
    let instances = [spec.start()];
    until_formed(&instances);
    assert_eq!(instances[0].map().losses().vbuckets().len(), 16);
}

#[test]
fn founders_of_both_supported_releases_form_one_cluster() {
    let specs = Spec::many(3);
    let instances =
        [specs[0].released(Level::OLDEST).start(), specs[1].released(Level::OLDEST).start(), specs[2].start()];
    until_formed(&instances);
    until("it has its level", || (instances[2].map().level() == Level::OLDEST).then_some(()));
}
