//! The link between two nodes is cut, while both reach the third node. Each of the two must still serve every vbucket.

use std::time::Duration;

use broky_client::{Client, SubscribeOptions};

use crate::chaos::{Arena, Scenario};
use crate::error::HarnessError;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "cut-link",
    about: "only the link between two nodes is cut; both still serve subscribers; interruption p99 <= 3 s",
    setup: |setup| {
        setup.plan(&["cut"]);
        setup.interruption_p99_max = Some(Duration::from_secs(3));
    },
    run: |arena| Box::pin(run(arena)),
};

async fn run(arena: &mut Arena) -> Result<(), HarnessError> {
    let mut served = Vec::new();
    while arena.goes_on()? {
        let third = arena.any();
        let [one, other] = arena.others(third)[..] else { unreachable!("the scenario has three nodes") };
        arena.sever(one, other);
        arena.pass(Duration::from_secs(6)).await;
        for at in [one, other] {
            served.push(serves_all_vbuckets(arena.cluster.node(at)?.spec.client.to_string()).await);
        }
        arena.mend_network()?;
        arena.until_full(Duration::from_secs(60)).await?;
        arena.pass_some(Duration::from_secs(2), Duration::from_secs(4)).await;
    }
    arena.verdict.rule("both nodes serve all vbuckets", format!("{served:?}"), !served.contains(&false));
    Ok(())
}

/// A node confirms a subscription only when it gets the messages of all vbuckets. A lazy client learns no other address.
async fn serves_all_vbuckets(address: String) -> bool {
    let builder = Client::builder().address(address).connect_timeout(Duration::from_secs(20));
    let Ok(client) = builder.connect_lazily() else { return false };
    client.subscribe(SubscribeOptions::new(["*"])).await.is_ok()
}
