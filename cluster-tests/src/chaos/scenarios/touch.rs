//! Checks that a cluster of five nodes stores each message only on the three replicas of the message's vbucket.

use std::time::Duration;

use crate::chaos::{Arena, Scenario, without_gaps};
use crate::error::HarnessError;
use crate::observer::metrics;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "touch",
    about: "five nodes without a fault: each one stores the messages of the vbuckets that it leads or follows, and no others",
    setup: |setup| {
        setup.cluster.is_direct = true;
        setup.cluster.nodes = 5;
        setup.judge = without_gaps;
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    while arena.goes_on()? {
        arena.pass(Duration::from_secs(1)).await;
    }
    let (acked, map) = (arena.settle().await?, arena.map().await?);
    for (_, node) in arena.cluster.running() {
        let id = map.nodes().find(|(_, other)| other.name == node.name).map(|(id, _)| id);
        let (mut led, mut followed) = (0, 0);
        for (vbucket, vb) in map.vbuckets() {
            let messages = acked.get(&vbucket).copied().unwrap_or_default();
            if vb.leader.map(|leader| leader.node) == id {
                led += messages;
            } else if vb.replicas.iter().any(|replica| Some(*replica) == id) {
                followed += messages;
            }
        }
        let metrics = metrics(node.spec.admin).await?;
        let stored = ["broky_push_messages_total", "broky_replication_messages_total"].map(|name| metrics.get(name));
        let measured = format!("{stored:?} stored as leader and as follower, of {led} and {followed}");
        #[expect(clippy::cast_precision_loss, reason = "far fewer messages than a float counts exactly")]
        let is_kept = stored == [led as f64, followed as f64];
        arena.verdict.rule(format!("{} stores its own messages only", node.name), measured, is_kept);
    }
    Ok(())
}
