//! Starts a consumer group. An existing group continues from its *records*, the messages that store its options, members,
//! progress and backlog.

use std::rc::Rc;
use std::time::Duration;

use broky_group::{Group, GroupName, Options, Outbox, Start};
use broky_proto::error::Refusal;
use broky_proto::id::{Epoch, VBucketId};
use broky_proto::v1::{Earliest, ErrorCode, Live, start};
use broky_shard::ValueLimit;
use tokio::task::spawn_local;

use super::deliveries::{Source, take_delivery};
use super::join::refusal;
use super::records::{Positions, Records, removal_of};
use super::running::Running;
use crate::worker::Worker;

/// How often [`Worker::until_readable`] checks its condition.
const PERIOD: Duration = Duration::from_millis(2);
/// The reason of the refusal for a group that does not exist.
pub(crate) const NO_SUCH_GROUP: &str = "no group has this name";

pub(super) fn no_such_group(name: &GroupName) -> Refusal {
    refusal(ErrorCode::GroupMismatch, name, NO_SUCH_GROUP.to_owned())
}

impl Worker {
    /// Starts a group: see [`Worker::group_of`].
    ///
    /// # Errors
    /// When this worker does not coordinate the group, or the group's records cannot be read or stored.
    pub(super) async fn start_group(
        self: &Rc<Self>,
        name: &GroupName,
        new: impl AsyncFnOnce() -> Result<Options, Refusal>,
        is_lost: bool,
    ) -> Result<Rc<Running>, Refusal> {
        let vbucket = self.vbucket_of_group(name);
        let not_leader = || {
            let reason = format!("this node does not lead vbucket {vbucket}, which has the group's records");
            refusal(ErrorCode::NotLeader, name, reason)
        };
        let epoch = self.led_epoch(vbucket).ok_or_else(not_leader)?;
        self.until_readable(vbucket).await;
        let (group, positions, source) = match self.group_records(name)? {
            Some(Records { roster, positions, backlog }) => {
                let group = Group::take_over(self.clock(), epoch, roster, positions.0.clone(), &backlog);
                let reason = |error| format!("its backlog cannot be read, so the group cannot continue: {error}");
                (group.map_err(|error| refusal(ErrorCode::Unspecified, name, reason(error)))?, positions, None)
            }
            None => {
                let defined = self.groups.hub.definitions.lost(name, &self.peers.map());
                let is_restored = defined.is_some();
                let options = if let Some(options) = defined { options } else { new().await? };
                // A group that has lost its position must not skip the messages since the loss.
                let start = if is_lost || is_restored { Start::Earliest } else { options.start() };
                let mut group = Group::new(self.clock(), epoch, options);
                let (source, positions) = self.begin_group(name, &mut group, start, is_restored).await?;
                (group, positions, Some(source))
            }
        };
        if self.led_epoch(vbucket) != Some(epoch) {
            return Err(not_leader());
        }
        self.groups.hub.definitions.note_changed(name);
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
    /// starts at the same offsets. With `reports_loss`, the next member gets a gap notice.
    async fn begin_group(
        self: &Rc<Self>,
        name: &GroupName,
        group: &mut Group,
        start: Start,
        reports_loss: bool,
    ) -> Result<(Source, Positions), Refusal> {
        let start = match start {
            Start::Live => start::Start::Live(Live {}),
            Start::Earliest => start::Start::Earliest(Earliest {}),
        };
        let source = Source::open(self, name, group.options(), start)?;
        take_delivery(group, source.next().await?)?;
        if reports_loss {
            tracing::warn!(group = %name, "a group has lost its position and its backlog, and starts with the oldest messages");
            group.report_lost_position();
        }
        let (mut out, mut positions) = (Outbox::default(), Positions::default());
        group.flush(self.peers.now(), &mut out);
        self.store_start(name, positions.take_requests(name, &mut out), group.epoch()).await?;
        group.handle_stored();
        Ok((source, positions))
    }

    async fn store_start(
        self: &Rc<Self>,
        name: &GroupName,
        requests: Vec<bytes::Bytes>,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        // A deletion that was cut short can have left records.
        let remains = self.record_names(name);
        for request in (!remains.is_empty()).then(|| removal_of(name, &remains)).into_iter().chain(requests) {
            let stored = self.store_records(request, epoch, ValueLimit::Enforced).await;
            stored.map_err(|error| refusal(error.code, name, format!("its start is not stored: {}", error.reason)))?;
        }
        Ok(())
    }
}
