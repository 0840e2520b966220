//! The reason why a process is not in a cluster yet, as text for the log, `/readyz` and `broky status`.
//!
//! The text lists each unusable address and says why it is unusable. So users notice a mistyped `--join`, and a node that
//! publishes an address which the others cannot reach.

use std::sync::Mutex;
use std::time::Duration;

use broky_proto::peer::{PeerError, Reply};
use broky_proto::peer_v1 as pb;
use tokio::time::Instant;

use crate::peer::DialError;
use crate::peer::links::CallError;
use crate::shared::{Shared, lock};

/// The shortest time between two log lines that say why this process is in no cluster yet. When nodes start together,
/// the reason changes with each node that answers, and the log should not show every step.
const LOG_EVERY: Duration = Duration::from_secs(1);

/// The current reason why this process is in no cluster yet.
#[derive(Default)]
pub(crate) struct Waiting(Mutex<Reason>);

impl Waiting {
    /// Sets the reason why this process is in no cluster yet. Callers repeat this call, so that the reason stays
    /// current.
    pub(crate) fn set(&self, reason: impl Into<String>) {
        let reason = reason.into();
        if lock(&self.0).set(reason.clone(), Instant::now()) {
            tracing::info!(reason, "waiting");
        }
    }

    /// Sets a reason that usually ends within milliseconds. The log shows it only after [`repeat`](Self::repeat).
    pub(crate) fn set_silently(&self, reason: String) {
        lock(&self.0).text = reason;
    }

    /// Logs the current reason, unless the log already has it.
    pub(crate) fn repeat(&self) {
        self.set(self.reason());
    }

    pub(crate) fn reason(&self) -> String {
        lock(&self.0).text.clone()
    }
}

#[derive(Debug)]
struct Reason {
    text: String,
    logged: Option<(String, Instant)>,
}

impl Default for Reason {
    fn default() -> Self {
        Self { text: "starting".to_owned(), logged: None }
    }
}

impl Reason {
    /// Sets the reason. Returns whether the caller should log the reason.
    fn set(&mut self, text: String, now: Instant) -> bool {
        self.text = text;
        let is_news = self
            .logged
            .as_ref()
            .is_none_or(|(logged, at)| *logged != self.text && now.duration_since(*at) >= LOG_EVERY);
        if is_news {
            self.logged = Some((self.text.clone(), now));
        }
        is_news
    }
}

impl Shared {
    /// Describes why an address is unusable: the call failed, or another process there has this node's name. `None` if
    /// the address is usable, or if neither `--join` nor a living process names it.
    pub(crate) fn fault_of(&self, address: &str, answer: &Result<pb::MeetResponse, CallError>) -> Option<String> {
        let is_given = self.config.join.iter().any(|given| given == address);
        match answer {
            Ok(answer) => {
                let process = answer.me.as_ref().filter(|_| is_given)?;
                if !self.config.matches_name(process) {
                    return Some(other_name(address, &process.cluster_name));
                }
                let is_namesake = process.name == self.config.name && process.boot.as_ref() != self.node.boot.0;
                is_namesake.then(|| format!("{address} is another node named {:?}: names must differ", process.name))
            }
            Err(error) if is_given => Some(format!("{address} {}", describe(error))),
            Err(error) => {
                let process = self.known_peers.recent().into_iter().find(|process| process.address == address)?;
                Some(unreachable_address(&format!("node {}", process.name), address, error))
            }
        }
    }
}

/// Describes that `node` lives, but cannot be reached at its published address.
pub(crate) fn unreachable_address(node: &str, address: &str, error: &CallError) -> String {
    format!("{node} publishes {address}, which {} (if it runs, check its --advertise)", describe(error))
}

/// Describes that the process at `address` has another `--cluster`.
pub(crate) fn other_name(address: &str, name: &str) -> String {
    format!("{address} belongs to the cluster {name:?}, and this node has another --cluster")
}

pub(crate) fn for_raft_leader(address: &str) -> String {
    format!("a connection from the raft leader to {address}; if it cannot resolve or reach that, change --advertise")
}

fn describe(error: &CallError) -> String {
    match error {
        CallError::Dial(DialError::Refused) => "refuses connections".to_owned(),
        CallError::Dial(DialError::Silent(_)) | CallError::Silent(_) => "does not answer".to_owned(),
        CallError::Dial(DialError::Stranger(PeerError::Magic)) => {
            "is not the peer port (--peer-listen) of a broky node".to_owned()
        }
        CallError::Dial(DialError::Reply(Reply::OtherCluster)) => "belongs to another cluster".to_owned(),
        CallError::Dial(DialError::Reply(Reply::Version(version))) => {
            format!("speaks version {version} of the peer protocol, this node another one")
        }
        CallError::Dial(DialError::Reply(Reply::Encrypted)) => "requires TLS, and this node has no --tls".to_owned(),
        CallError::Dial(DialError::Tls(error)) => format!("accepts no TLS connection from this node: {error}"),
        CallError::Dial(error) => format!("cannot be reached: {error}"),
        CallError::Status(status) => format!("refuses the call: {}", status.message()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reason_is_logged_once_and_not_while_it_flickers() {
        let (mut waiting, start) = (Reason::default(), Instant::now());
        assert!(waiting.set("a".to_owned(), start));
        assert!(!waiting.set("b".to_owned(), start + LOG_EVERY / 2));
        assert_eq!(waiting.text, "b");
        assert!(!waiting.set("a".to_owned(), start + LOG_EVERY * 2), "it is what was logged last");
        assert!(waiting.set("b".to_owned(), start + LOG_EVERY * 2));
    }
}
