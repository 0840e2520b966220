//! Tests the views and the readers of a cluster with zones.

use crate::admin::report;
use crate::cluster::{Cluster, founders};
use crate::node::ServedNode;
use crate::process::{run, until};

fn cluster_in(zones: [&str; 3]) -> Cluster {
    let mut specs = founders(&["a", "b", "c"], &[]);
    for (spec, zone) in specs.iter_mut().zip(zones) {
        spec.zone = Some(zone.to_owned());
    }
    let cluster = Cluster::start_from(&specs, ServedNode::spawn);
    cluster.until_replicated();
    cluster
}

fn until_risks(cluster: &Cluster, expected: &str) {
    until(expected, || {
        let status = run(&["status", "--admin", cluster.admin(0)]).text();
        let risks: Vec<_> = status.lines().filter_map(|line| line.strip_prefix("risk")).map(str::trim).collect();
        (risks == [expected]).then_some(())
    });
}

#[test]
fn status_names_the_zone_with_most_voters_until_a_third_zone_joins() {
    let mut cluster = cluster_in(["east", "east", "west"]);
    until_risks(&cluster, "the loss of zone east would stop the cluster: no majority of the voters would remain");
    cluster.join_with("d", &["--zone", "north"]);
    until_risks(&cluster, "none: pushes continue after the loss of any one node or zone");
}

#[test]
fn subscriber_reads_in_its_zone_and_warns_of_an_unknown_one() {
    let cluster = cluster_in(["east", "", "west"]);
    let _near = cluster.nodes[0].run(&["sub", "x", "--zone", "west"]);
    until("the subscriber reads in its zone", || {
        cluster.nodes[0].push_lines("x", b"x\n");
        (report(cluster.admin(2), "/status")?["subscriptions"] == 1).then_some(())
    });
    let lost = cluster.nodes[0].run(&["sub", "x", "--zone", "south"]);
    lost.until_said("known zones: east, west");
}
