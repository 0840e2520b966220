//! The texts with which a waiting process explains its unusable addresses.
//!
//! So users notice a mistyped `--join`, and a node that publishes an address which the others cannot reach.

use broky_proto::peer::{PeerError, Reply};
use broky_proto::peer_v1 as pb;

use super::Forming;
use crate::peer::DialError;
use crate::peer::links::CallError;

impl Forming {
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
                let process = self.peers.known().recent().into_iter().find(|process| process.address == address)?;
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
        CallError::Dial(error) => error.tls_fault().unwrap_or_else(|| format!("cannot be reached: {error}")),
        CallError::Status(status) => format!("refuses the call: {}", status.message()),
    }
}
