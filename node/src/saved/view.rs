//! Serves any saved file from a temporary lone node, so that a client can read its values and jobs.
//!
//! The node founds a cluster with the id of the file's cluster, and with higher lineages and epochs. So each copy in the file is the
//! best one that a loss has left, and the usual recovery continues from it. The file stays unchanged.
//!
//! **Invariant:** other users of the machine cannot read the node. It demands certificates of clients and peers, and has no admin port.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use broky_net::tls::NodeTls;
use broky_proto::id::VBucketCount;
use broky_proto::limits::MESSAGE_BYTES_HARD_MAX;

use super::file::{SavedFile, has_magic};
use super::start::Saved;
use crate::config::{NodeConfig, StartError};

/// Whether a regular file begins as the files of `--save-on-stop` do.
#[must_use]
pub fn is_saved_file(path: &Path) -> bool {
    path.is_file() && has_magic(path)
}

/// The settings and the copies of a node that serves a file.
pub(crate) fn prepare_view(path: &Path, tls: NodeTls) -> Result<(NodeConfig, Saved), StartError> {
    let failed = |source| StartError::Saved { path: path.to_owned(), source };
    let file = SavedFile::check(path).map_err(failed)?;
    let config = config_for(&file, tls).ok_or_else(|| failed(io::Error::other("its header is invalid")))?;
    Ok((config, Saved::view(file)))
}

fn config_for(file: &SavedFile, tls: NodeTls) -> Option<NodeConfig> {
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let shards = NonZeroU16::new(file.header.sections.try_into().ok()?)?;
    // The copies of a node are spread over the whole ring, so the highest one is in its upper half.
    let vbuckets = file.header.vbuckets.unwrap_or(file.survey.vbuckets_min().next_power_of_two());
    Some(NodeConfig {
        listen: any_port,
        peer_listen: any_port,
        admin_listen: any_port,
        memory_bytes: file.header.memory_bytes,
        message_bytes_max: MESSAGE_BYTES_HARD_MAX,
        vbuckets: VBucketCount::new(vbuckets)?,
        workers: Some(shards),
        shards: Some(shards),
        stop_timeout: Duration::ZERO,
        publishes_events: false,
        tls: Some(Arc::new(tls)),
        ..NodeConfig::new("saved")
    })
}
