//! Reads the traces that the user's command has left in the cluster: equal messages, and unsettled jobs.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use broky_client::{Client, Start, SubscribeOptions};
use broky_node::json::Groups;
use broky_proto::request::TRACE_HEADERS;
use broky_shell::say;
use serde::Serialize;

/// A report is not worth a long wait.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The report shows so many bytes of a payload.
const SHOWN_BYTES: usize = 60;

#[derive(Default, Serialize)]
pub(super) struct Traces {
    /// The command's messages that are still in memory.
    messages: u64,
    /// Those that equal an earlier one.
    stored_twice: u64,
    /// The key and the payload of the first of these.
    first_stored_twice: Option<String>,
    /// The jobs of each group that are not done. Groups without any are missing.
    unsettled: BTreeMap<String, Unsettled>,
}

#[derive(Serialize)]
struct Unsettled {
    waiting: u64,
    running: u64,
    scheduled: u64,
    dead: u64,
}

impl Traces {
    /// `None` when the cluster does not answer in time.
    pub(super) async fn read(client: &Client, admin: &str) -> Option<Self> {
        let mut traces = Self::default();
        let read = async {
            traces.read_messages(client).await?;
            traces.read_groups(client, admin.to_owned()).await
        };
        tokio::time::timeout(TIMEOUT, read).await.ok()?.ok()?;
        Some(traces)
    }

    pub(super) fn describe(&self) {
        match &self.first_stored_twice {
            Some(first) => {
                say!("  {} of {} pushed messages equal an earlier one, first {first}", self.stored_twice, self.messages)
            }
            None if self.messages > 0 => say!("  no two equal ones among {} pushed messages in memory", self.messages),
            None => {}
        }
        for (group, Unsettled { waiting, running, scheduled, dead }) in &self.unsettled {
            say!(
                "  unsettled jobs of {group}: {waiting} waiting, {running} running, {scheduled} scheduled, {dead} dead"
            );
        }
    }

    async fn read_messages(&mut self, client: &Client) -> anyhow::Result<()> {
        let opener = client.subscription(SubscribeOptions::new(["*"])).start(Start::Earliest);
        let mut subscription = opener.until_now().await?.await?;
        let hasher = RandomState::new();
        let mut seen = HashSet::new();
        while let Some(batch) = subscription.next_batch().await {
            for message in batch?.messages() {
                // A retry can have another trace.
                let headers = message.headers().into_iter().filter(|(name, _)| !TRACE_HEADERS.contains(&name.as_str()));
                let content = (message.key(), message.key_partition(), message.payload(), BTreeMap::from_iter(headers));
                self.messages += 1;
                if !seen.insert(hasher.hash_one(content)) {
                    self.stored_twice += 1;
                    let shown = message.payload().chunks(SHOWN_BYTES).next().unwrap_or_default();
                    let describe = || format!("{} \"{}\"", message.key().escape_ascii(), shown.escape_ascii());
                    self.first_stored_twice.get_or_insert_with(describe);
                }
            }
        }
        Ok(())
    }

    async fn read_groups(&mut self, client: &Client, admin: String) -> anyhow::Result<()> {
        let page = tokio::task::spawn_blocking(move || broky_operate::get(&admin, "/groups")).await??;
        for group in serde_json::from_str::<Groups>(&page)?.groups {
            let name = group.report.name;
            let counts = client.jobs(name.clone()).counts().await?;
            let unsettled = Unsettled {
                waiting: counts.waiting,
                running: counts.running,
                scheduled: counts.scheduled,
                dead: counts.dead,
            };
            if counts.waiting + counts.running + counts.scheduled + counts.dead > 0 {
                self.unsettled.insert(name, unsettled);
            }
        }
        Ok(())
    }
}
