//! The task that manages a producer's lanes. A lane is a stream to one node. The task applies new cluster maps, and
//! starts a [`Driver`] task for each new lane.

use std::sync::Arc;
use std::time::Duration;

use super::driver::Driver;
use super::lanes::Lanes;
use crate::client::Shared;
use crate::transport::Dialing;

/// Starts the task that manages a producer's lanes. The task runs until the producer is closed and every message is
/// settled.
///
/// `patience` is the shorter of the delivery timeout and the silence timeout. It determines how often each lane's
/// [`Driver`] checks for timeouts.
pub(super) fn start(lanes: Arc<Lanes>, shared: Arc<Shared>, dialing: Dialing, patience: Duration) {
    let mut maps = shared.feed.subscribe();
    // Apply the current cluster map now, not in the task. The application may push before the task first runs, and that
    // message should already go to its vbucket's leader.
    if let Some(map) = maps.borrow_and_update().clone() {
        lanes.handle_map(&map);
    }
    // Moving `shared` into the task keeps the client's subscription to cluster maps alive, even after the application
    // has dropped its `Client`.
    tokio::spawn(async move {
        loop {
            for lane in lanes.take_unattended() {
                tokio::spawn(Driver::new(lane, Arc::clone(&shared.pool), dialing, shared.backoff, patience).run());
            }
            if lanes.is_finished() {
                return;
            }
            tokio::select! {
                () = lanes.keeper.notified() => {}
                // After the client is closed, `changed` fails, which disables this branch. The producer then routes its
                // remaining messages by the last map.
                Ok(()) = maps.changed() => {
                    let Some(map) = maps.borrow_and_update().clone() else { continue };
                    lanes.handle_map(&map);
                }
            }
        }
    });
}
