//! Forwards bytes between two nodes that cannot reach each other directly. Such a connection through this node is a
//! *detour*.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::host::{Connection, connect};

/// `Hello::shard` of a detour for the data plane. Such detours have their own limit, so they cannot displace the others.
pub(super) const FOR_DATA: u16 = 1;
/// The most detours that a node carries for the control plane. Each takes two file descriptors and a little memory.
pub(super) const CARRIED_MAX: usize = 64;
/// This node closes a detour when one direction carries nothing for this long. Raft's heartbeats are far more frequent,
/// so a detour in use stays open.
const IDLE: Duration = Duration::from_secs(30);
/// Timeout for connecting to the target of a detour. A longer wait is useless, because the requesting node has given up
/// by then.
const CONNECT: Duration = Duration::from_secs(1);
const BUFFER_BYTES: usize = 16 << 10;

/// Connects to `address`, and forwards bytes between that connection and `near`. Ends when a side closes, fails, or is
/// idle for too long. Increments `count` once the connection to `address` is open.
pub(super) async fn carry(near: Connection, address: &str, count: &AtomicU64) {
    let carried = async {
        let far = tokio::time::timeout(CONNECT, connect(address)).await??;
        count.fetch_add(1, Ordering::Relaxed);
        let (near_reads, near_writes) = tokio::io::split(near);
        let (far_reads, far_writes) = tokio::io::split(far.connection);
        tokio::select! {
            carried = pump(near_reads, far_writes) => carried,
            carried = pump(far_reads, near_writes) => carried,
        }
    };
    if let Err(error) = carried.await {
        tracing::debug!(%error, address, "a detour ended");
    }
}

async fn pump(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = tokio::time::timeout(IDLE, from.read(&mut buffer)).await??;
        if len == 0 {
            return Ok(());
        }
        tokio::time::timeout(IDLE, to.write_all(buffer.get(..len).unwrap_or_default())).await??;
        // TLS keeps bytes back until a flush.
        to.flush().await?;
    }
}
