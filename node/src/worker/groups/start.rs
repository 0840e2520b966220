//! Starts a consumer group when its first member joins. An existing group continues from its *records*, the messages
//! that store its options, members and progress.

use std::rc::Rc;
use std::time::Duration;

use broky_group::{Group, Outbox, Start};
use broky_proto::error::Refusal;
use broky_proto::id::VBucketId;
use broky_proto::v1::{Earliest, ErrorCode, Live, start};
use broky_shard::ValueLimit;
use tokio::task::spawn_local;

use super::deliveries::{Source, take_delivery};
use super::join::{Joining, refusal};
use super::records::Positions;
use super::running::Running;
use crate::worker::Worker;

/// How often [`Worker::until_readable`] checks its condition.
const PERIOD: Duration = Duration::from_millis(2);

impl Worker {
    /// Starts the group that a member wants to join.
    ///
    /// # Errors
    /// When this worker does not coordinate the group, or the group's records cannot be read or stored.
    pub(super) async fn start_group(self: &Rc<Self>, joining: &Joining) -> Result<Rc<Running>, Refusal> {
        let name = &joining.group;
        let vbucket = self.vbucket_of_group(name);
        let not_leader = || {
            let reason = format!("this node does not lead vbucket {vbucket}, which has the group's records");
            refusal(ErrorCode::NotLeader, name, reason)
        };
        let epoch = self.led_epoch(vbucket).ok_or_else(not_leader)?;
        self.until_readable(vbucket).await;
        let (group, positions, source) = match self.group_records(name, vbucket)? {
            Some((roster, positions)) => {
                (Group::take_over(self.peers.now(), epoch, roster, positions.0.clone()), positions, None)
            }
            None => {
                let mut group = Group::new(epoch, joining.join.options.clone());
                let (source, positions) = self.begin_group(joining, &mut group).await?;
                (group, positions, Some(source))
            }
        };
        if self.led_epoch(vbucket) != Some(epoch) {
            return Err(not_leader());
        }
        let running = Rc::new(Running::new(name.clone(), vbucket, group, positions));
        spawn_local(self.clone().run_group(running.clone(), source));
        Ok(running)
    }

    /// Waits until readers can see all messages that are now in the vbucket's log. Call this before reading a group's
    /// records.
    ///
    /// A new leader may not know yet that the former leader's last messages are committed, so it still hides them from
    /// readers. Without this wait, it could miss the group's newest records, and load an outdated state.
    pub(super) async fn until_readable(&self, vbucket: VBucketId) {
        let Some(end) = self.shard.read().log(vbucket).map(|log| log.end()) else { return };
        while self.shard.read().delivery().feed().view(vbucket).log().end() < end {
            tokio::time::sleep(PERIOD).await;
        }
    }

    /// Determines the offsets at which a new group starts, and stores them. So after a failover, the next coordinator
    /// starts at the same offsets.
    async fn begin_group(
        self: &Rc<Self>,
        joining: &Joining,
        group: &mut Group,
    ) -> Result<(Source, Positions), Refusal> {
        let name = &joining.group;
        let start = match group.options().start() {
            Start::Live => start::Start::Live(Live {}),
            Start::Earliest => start::Start::Earliest(Earliest {}),
        };
        let source = Source::open(self, name, group.options(), start)?;
        let confirmation = source.next().await?;
        take_delivery(group, confirmation)?;
        let (mut out, mut positions) = (Outbox::default(), Positions::default());
        group.flush(self.peers.now(), &mut out);
        if let Some(request) = positions.take_request(name, &mut out) {
            let stored = self.store_records(request, group.epoch(), ValueLimit::Enforced).await;
            stored.map_err(|error| refusal(error.code, name, format!("its start is not stored: {}", error.reason)))?;
        }
        group.handle_stored();
        Ok((source, positions))
    }
}
