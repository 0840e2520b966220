//! Reports on stderr about the connection: `subscribed to 'log.*' at n1`, `no node answers, retrying`, `reconnected
//! after 12 s at n1`.
//!
//! Programs may wait for the line `broky: subscribed to ..`. Once this line is printed, the command receives every
//! newly committed message that matches.

use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broky_client::{Client, ConnectError, GroupMember, Outage, SubscribeError, Subscription, Topology, TopologyWatch};
use broky_shell::say;
use futures_util::FutureExt as _;

/// Outages shorter than this are not reported, because the subscription continues at its position and loses nothing.
const OUTAGE_MIN: Duration = Duration::from_secs(1);
/// How long to wait for the names of the nodes. Without the names, the command shows the nodes' addresses.
const NAMES_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of patterns to show.
const PATTERNS_SHOWN: usize = 3;

/// A subscription, or a member of a group.
pub(crate) trait Connected {
    /// The address of the node that serves the subscription or the member. `None` during an outage.
    fn address(&self) -> Option<String>;
    fn outage(&self) -> Option<Outage>;
}

impl Connected for Subscription {
    fn address(&self) -> Option<String> {
        self.address().map(str::to_owned)
    }

    fn outage(&self) -> Option<Outage> {
        self.outage()
    }
}

impl Connected for GroupMember {
    fn address(&self) -> Option<String> {
        self.address()
    }

    fn outage(&self) -> Option<Outage> {
        self.outage()
    }
}

/// Reports the state of a subscription's connection.
pub(crate) struct Notices {
    is_quiet: bool,
    names: Names,
    /// When the connection was lost. Set only if a "reconnected" line must follow: the outage was reported, or the
    /// cluster has restarted with a new cluster id.
    lost_since: Option<Instant>,
    /// Whether a report of the current outage has named a certificate as the cause.
    has_named_certificate: bool,
}

impl Notices {
    /// Reports that the subscription to these patterns is active. `group` names the consumer group, if the command has
    /// joined one.
    pub(crate) async fn start(
        client: &Client,
        subscription: &impl Connected,
        is_quiet: bool,
        patterns: &[OsString],
        group: Option<&str>,
    ) -> anyhow::Result<Self> {
        let mut names = Names::new(client).await?;
        if !is_quiet {
            let node = names.at(&subscription.address().unwrap_or_default());
            let group = group.map(|group| format!(", as a member of group {group}")).unwrap_or_default();
            say!("broky: subscribed to {} at {node}{group}", show_patterns(patterns));
        }
        Ok(Self { is_quiet, names, lost_since: None, has_named_certificate: false })
    }

    /// Reports an outage once it has lasted for [`OUTAGE_MIN`], and reports its end. Call this method regularly.
    pub(crate) fn look(&mut self, subscription: &impl Connected) {
        if self.is_quiet {
            return;
        }
        match (subscription.outage(), self.lost_since) {
            (Some(outage), reported) if outage.since.elapsed() >= OUTAGE_MIN => {
                // Report an outage once, and a second time if its cause changes to a certificate error, which the user
                // must fix. Such an error may appear only late, when a node answers again.
                let text = show_outage(&outage);
                let names_certificate = text.to_ascii_lowercase().contains("certificate");
                if reported.is_none() || (names_certificate && !self.has_named_certificate) {
                    say!("broky: {text}");
                    self.has_named_certificate = names_certificate;
                }
                self.lost_since.get_or_insert(outage.since);
            }
            (Some(_), _) | (None, None) => {}
            (None, Some(since)) => {
                let Some(address) = subscription.address() else { return };
                say!("broky: reconnected after {} at {}", show_time(since.elapsed()), self.names.at(&address));
                (self.lost_since, self.has_named_certificate) = (None, false);
            }
        }
    }

    /// Call this when the cluster has restarted with a new cluster id. The command then reports the reconnect, even
    /// after a short outage.
    pub(super) fn handle_new_cluster(&mut self, subscription: &impl Connected) {
        let since = subscription.outage().map_or_else(Instant::now, |outage| outage.since);
        self.lost_since.get_or_insert(since);
    }
}

fn show_patterns(patterns: &[OsString]) -> String {
    let shown = patterns.iter().take(PATTERNS_SHOWN).map(|pattern| format!("'{}'", pattern.to_string_lossy()));
    let shown: Vec<_> = shown.collect();
    let more = patterns.len() - shown.len();
    let shown = shown.join(", ");
    if more == 0 { shown } else { format!("{shown} and {more} more") }
}

fn show_outage(outage: &Outage) -> String {
    match &outage.error {
        None => "no node answers, retrying".to_owned(),
        Some(SubscribeError::Connect(ConnectError::Unreachable { attempts })) => {
            let attempts: Vec<_> = attempts.iter().map(ToString::to_string).collect();
            format!("no node answers, retrying ({})", attempts.join("; "))
        }
        Some(error) => format!("no node serves the subscription, retrying ({error})"),
    }
}

/// Formats a time for people: `3.1 s`, `12 s`.
fn show_time(time: Duration) -> String {
    let digits = if time < Duration::from_secs(10) { 1 } else { 0 };
    format!("{:.digits$} s", time.as_secs_f64())
}

/// The names of the cluster's nodes.
struct Names {
    watch: TopologyWatch,
    latest: Option<Arc<Topology>>,
}

impl Names {
    async fn new(client: &Client) -> anyhow::Result<Self> {
        let mut watch = client.watch_topology()?;
        let latest = tokio::time::timeout(NAMES_WAIT, watch.next()).await.ok().flatten();
        Ok(Self { watch, latest })
    }

    /// Returns the name of the node at `address`, from the cluster map. In a cluster of one node, any address matches.
    /// Without a match, returns `address` itself.
    fn at(&mut self, address: &str) -> String {
        while let Some(Some(newer)) = self.watch.next().now_or_never() {
            self.latest = Some(newer);
        }
        let nodes = self.latest.as_ref().map_or(&[][..], |map| &map.nodes);
        let node = nodes.iter().find(|node| node.address == address || nodes.len() == 1);
        node.map_or_else(|| address.to_owned(), |node| node.name.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_patterns_are_shown_and_the_others_counted() {
        let patterns = |count: usize| (0..count).map(|n| format!("p{n}").into()).collect::<Vec<_>>();
        assert_eq!(show_patterns(&patterns(1)), "'p0'");
        assert_eq!(show_patterns(&patterns(3)), "'p0', 'p1', 'p2'");
        assert_eq!(show_patterns(&patterns(5)), "'p0', 'p1', 'p2' and 2 more");
    }

    #[test]
    fn time_has_two_digits_or_more() {
        assert_eq!(show_time(Duration::from_millis(1_300)), "1.3 s");
        assert_eq!(show_time(Duration::from_millis(12_300)), "12 s");
    }
}
