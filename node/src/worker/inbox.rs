//! The messages that a worker gets from other threads.

use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

use broky_control::DataConnection;
use broky_delivery::DeliveryStats;
use broky_group::{Deletion, First, GroupName, GroupReport, Options};
use broky_host::group::limits_in_shares;
use broky_host::shard_view::MappedShard;
use broky_net::port::Permit;
use broky_proto::error::Refusal;
use broky_proto::id::{Lineage, Offset, ProducerId, VBucketId};
use broky_proto::v1::{ConsumeResponse, CopiesResponse};
use broky_records::NodeRoom;
use broky_ring::map::ClusterMap;
use broky_ring::reach::Reach;
use broky_shard::{DepartureReason, Gate, GroupOffsets, Outbox, Post, Shard, ShardStats, Urgency};
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::mqtt::Mqtt;
use super::progress::{PartReports, Question};
use super::publish::publish;
use super::search::{Search, Searched};
use super::session::CopiesAsked;
use super::slice::TimeSlice;
use super::{
    Connection, Gateway, Groups, Lag, LatestCalls, LoadReport, MemberCall, PublicId, ReaderReport, Recovery, Selection,
    Sought, StreamProgress, Worker,
};
use crate::helpers::latency::Timings;
use crate::helpers::words::shutting_down;
use crate::threads::{Turns, give_way, mailbox, spawn, turns};

/// A worker's inbox. It is unbounded, but its senders limit their requests in flight: a worker stops reading push
/// streams when too many bytes wait for outcomes.
pub(crate) type Inbox = mailbox::Sender<ToWorker>;

/// A message from another thread.
pub(crate) enum ToWorker {
    /// Serve this client connection.
    Connection { stream: TcpStream, permit: Permit },
    /// Pass these messages of another worker to this worker's shard.
    Post(Post),
    /// Drop this sender. Its receiver then knows that this worker has handled the earlier messages.
    Marker(mpsc::UnboundedSender<()>),
    /// A newer cluster map.
    Map(Arc<ClusterMap>),
    /// The reach of this node while it is cut off, and otherwise `None`.
    CutOff(Option<Arc<Reach>>),
    /// Serve a connection that another node has opened to this worker, for example to replicate blocks or forward
    /// pushes.
    Peer(DataConnection),
    /// Serve this member of a consumer group. This worker coordinates the group.
    Member(MemberCall),
    /// Serve this link from the MQTT clients of a worker.
    MqttLink(MemberCall),
    /// Count the selected MQTT sessions, and report at most this many, the largest first.
    MqttSessions(Arc<broky_mqtt::Selection>, usize, oneshot::Sender<(usize, Vec<broky_mqtt::SessionReport>)>),
    /// Disconnect or delete the selected MQTT sessions, and report their number.
    EndMqttSessions(Arc<broky_mqtt::Selection>, broky_mqtt::Remedy, oneshot::Sender<usize>),
    /// Report the selected connections, and the busiest users and keys.
    Load(Arc<Selection>, oneshot::Sender<LoadReport>),
    /// Close a connection, and report whether this worker has it.
    CloseConnection(PublicId, oneshot::Sender<bool>),
    /// Record the progress of this worker's event streams.
    StreamProgress(Vec<StreamProgress>),
    /// Forget the earlier calls of these subscribers.
    LatestCalls(Arc<LatestCalls>),
    /// Report the parts that another worker's subscriptions have at this worker's shard.
    Parts(Question, oneshot::Sender<PartReports>),
    /// Report the counters of this worker.
    Stats(oneshot::Sender<WorkerStats>),
    /// Report only the counters that need no scan of the vbuckets or readers.
    Counts(oneshot::Sender<Counts>),
    /// Report the running and the finished recoveries.
    Recovery(oneshot::Sender<Recovery>),
    /// Report the logs that this worker holds.
    Logs(oneshot::Sender<Vec<HeldLog>>),
    /// Find the newest messages of a pattern in the vbuckets that this worker leads.
    Search(Search, oneshot::Sender<Searched>),
    /// Read a page of this worker's copies.
    Copies(CopiesAsked, oneshot::Sender<Result<CopiesResponse, Refusal>>),
    /// Report all subscribers, or only those that get messages with this key and key_partition.
    Readers(Option<(Bytes, Bytes)>, oneshot::Sender<Vec<ReaderReport>>),
    /// Report the consumer groups that this worker coordinates. With `is_running`, omit the groups that are not
    /// running.
    Groups { is_running: bool, answer: oneshot::Sender<Vec<GroupReport>> },
    /// Delete a group that this worker coordinates.
    DeleteGroup { group: GroupName, answer: oneshot::Sender<Deletion> },
    /// Report for how long a request has had no responder at this worker.
    Responders(Sought, oneshot::Sender<Duration>),
    /// Pass a change or a request for jobs to the coordinator of its group.
    AskGroup { request: Box<First>, answer: oneshot::Sender<Result<ConsumeResponse, Refusal>> },
    /// Report the node's memory for groups.
    GroupRoom(oneshot::Sender<(NodeRoom, Vec<broky_group::ShareRoom>)>),
    /// Asks how far the shard's groups may grow in their shares.
    LimitsInShares(oneshot::Sender<Vec<(String, usize)>>),
    /// The least `--memory` among the living nodes.
    SmallestMemory(usize),
    /// Report the options of the groups whose records this worker holds, each with the lineage of their vbucket.
    Definitions(oneshot::Sender<Vec<(GroupName, Lineage, Options)>>),
    /// Limit pushes by these gates from now on.
    Gates(Vec<Arc<Gate>>),
    /// The shard has had the gates of all stored groups.
    AllGates,
    /// Report the gates of the groups whose records the shard leads.
    StoredGates(oneshot::Sender<broky_group::StoredGates>),
    /// Report the floors that the shard needs to remove pins.
    Pinned(oneshot::Sender<(GroupOffsets, Urgency)>),
    /// Report the floors of the groups whose records the shard holds. The flag says whether they must raise them at once.
    AskFloors(Arc<GroupOffsets>, bool, oneshot::Sender<GroupOffsets>),
    /// Remove the pins below these floors.
    Floors(Arc<GroupOffsets>),
    /// Store the messages of this encoded `PushRequest`, which comes from the node itself. No client waits for the
    /// outcome.
    Publish(Bytes),
    /// Let the router forget the failed messages of this producer.
    ForgetFailures(ProducerId),
    /// Stop the worker.
    Stop,
}

/// One log that a worker holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLog {
    /// The vbucket of the log.
    pub vbucket: VBucketId,
    /// The lineage of the log.
    pub lineage: Lineage,
    /// The offset of the oldest message that is not evicted.
    pub start: Offset,
    /// The offset of the next message.
    pub end: Offset,
    /// All messages below this offset are on every in-sync replica.
    pub committed: Offset,
}

/// The answer to [`ToWorker::Counts`].
pub(crate) struct Counts {
    pub shard: ShardStats,
    pub delivery: DeliveryStats,
    pub mqtt: broky_mqtt::Stats,
    pub saved_size: broky_ring::disk::Size,
    pub stuck_vbuckets: Vec<broky_proto::id::VBucketId>,
    pub silent_leaders: Vec<broky_proto::id::Member>,
}

/// The counters of a worker.
#[derive(Clone, Default, Debug)]
pub(crate) struct WorkerStats {
    /// The counters of the shard.
    pub shard: ShardStats,
    /// The counters of deliveries and gaps.
    pub delivery: DeliveryStats,
    /// The number of vbuckets that this worker leads.
    pub led: usize,
    /// The number of vbuckets that this worker follows.
    pub followed: usize,
    /// The number of client connections.
    pub connections: usize,
    /// The number of open subscriptions.
    pub subscriptions: usize,
    /// The number of interests. Equal subscriptions share one.
    pub interests: usize,
    /// The number of push requests that wait for their outcome.
    pub requests_waiting: usize,
    /// The number of blocks in memory.
    pub blocks: usize,
    /// The memory that counts towards the node's budget.
    pub memory_used_bytes: usize,
    /// The limits of the whole node, by their names in the manual.
    pub memory_limits: Vec<(&'static str, usize)>,
    /// The memory of evicted blocks that a connection still holds.
    pub memory_pinned_bytes: usize,
    /// The bytes of requests that have arrived only in part, at all workers of the node.
    pub inbound_bytes: usize,
    /// The bytes by which the windows of the whole node have grown.
    pub window_bytes: usize,
    /// How often the shard has removed a follower from ISRs, for each of [`DepartureReason::ALL`].
    pub departures: [u64; DepartureReason::ALL.len()],
    /// The largest lags of the readers.
    pub lag: Lag,
    /// The times from push requests to their outcomes.
    pub pushes: Timings,
    pub turns: Turns,
    /// The number of messages above the high watermark, summed over the vbuckets that this worker leads.
    pub uncommitted_messages: u64,
    /// When the oldest message in this shard's logs was stored, in Unix nanoseconds. `None` when the logs are empty.
    pub oldest_stored_at: Option<i64>,
    /// The memory of this shard's retained values, without evictable ones and the records of groups.
    pub retained_bytes: usize,
    pub evictable_bytes: usize,
    /// The limit for the sum of `retained_bytes` over the node. Every worker reports the same number.
    pub retained_max_bytes: usize,
    /// The memory of this shard's groups: their records, and the heap of their coordinators.
    pub group_bytes: usize,
    /// The limit for the sum of `group_bytes` over the node.
    pub group_max_bytes: usize,
    /// The running and the finished recoveries.
    pub recovery: Recovery,
    /// The counters of MQTT.
    pub mqtt: broky_mqtt::Stats,
}

impl Worker {
    /// Handles messages until [`ToWorker::Stop`] arrives.
    pub(super) async fn keep_receiving(
        self: &Arc<Self>,
        inbox: &mut mailbox::Receiver<ToWorker>,
        gateway: &Arc<impl Gateway>,
    ) {
        let mut slice = TimeSlice::default();
        loop {
            match inbox.next().await {
                ToWorker::Connection { stream, permit } => {
                    Connection::open(self, stream.peer_addr().ok()).serve(gateway.clone(), stream, permit)
                }
                ToWorker::Post(post) => self.take_post(post),
                ToWorker::Map(map) => self.take_map(map),
                ToWorker::CutOff(reach) => self.note_cut_off(reach),
                ToWorker::Marker(marker) => drop(marker),
                ToWorker::Peer(connection) => self.serve_peer(connection),
                ToWorker::Member(call) => Groups::of(self).serve(call),
                ToWorker::MqttLink(call) => Mqtt::of(self).accept(call),
                ToWorker::StreamProgress(reports) => StreamProgress::record(reports, &self.shard.read(), &self.readers),
                ToWorker::LatestCalls(latest) => self.resumes.handle_calls(&latest),
                // Sending an answer fails only when the asking task has timed out.
                ToWorker::Parts(question, answer) => drop(answer.send(question.answer(&self.shard.read()))),
                ToWorker::Stats(answer) => reply(answer, self.clone().stats()),
                ToWorker::Counts(answer) => {
                    let shard = self.shard.read();
                    let mqtt = self.mqtt.broker().counters();
                    let saved_size = shard.saved_size();
                    let _ = answer.send(Counts {
                        shard: shard.stats(),
                        delivery: shard.delivery_stats(),
                        mqtt,
                        saved_size,
                        stuck_vbuckets: shard.stuck_vbuckets(),
                        silent_leaders: self.silent_leaders(),
                    });
                }
                ToWorker::Recovery(answer) => {
                    drop(answer.send(self.recoveries.report(&self.shard.read(), &self.peers.map())))
                }
                ToWorker::Logs(answer) => drop(answer.send(self.logs())),
                ToWorker::Copies(asked, answer) => {
                    let mapped = MappedShard(&self.shard.read(), &self.peers.map());
                    let _ = answer.send(asked.answer(&mapped, &self.clients.access, self.cluster_time.now_ns()));
                }
                ToWorker::Load(selection, answer) => reply(answer, self.clone().report_load(selection)),
                ToWorker::CloseConnection(id, answer) => {
                    let worker = self.clone();
                    reply(answer, async move { worker.clients.close(id).await });
                }
                ToWorker::Search(search, answer) => {
                    let worker = self.clone();
                    reply(answer, async move { search.run(&worker.shard, worker.cluster_time.now_ns()).await });
                }
                ToWorker::Readers(asked, answer) => {
                    let worker = self.clone();
                    reply(answer, async move { worker.survey().report_readers(&worker.clients, asked).await });
                }
                ToWorker::Groups { is_running, answer } => reply(answer, Groups::of(self).report(is_running)),
                ToWorker::DeleteGroup { group, answer } => Groups::of(self).delete(&group, answer),
                ToWorker::AskGroup { request, answer } => reply(answer, Groups::of(self).ask(*request)),
                ToWorker::Responders(sought, answer) => {
                    let _ = answer.send(sought.time_without_responder(
                        &self.shard.read(),
                        &self.peers.map(),
                        &self.departed,
                    ));
                }
                ToWorker::MqttSessions(selection, max, answer) => {
                    reply(answer, Mqtt::of(self).sessions(selection, max))
                }
                ToWorker::EndMqttSessions(selection, remedy, answer) => {
                    let _ =
                        answer.send(Mqtt::of(self).tell(|broker, node| broker.end_sessions(node, &selection, remedy)));
                }
                ToWorker::LimitsInShares(answer) => drop(answer.send(limits_in_shares(&self.shard.read()))),
                ToWorker::GroupRoom(answer) => drop(answer.send(Groups::of(self).room())),
                ToWorker::Definitions(answer) => drop(answer.send(Groups::of(self).definitions())),
                ToWorker::SmallestMemory(bytes) => self.shard.read().set_smallest_memory(bytes),
                ToWorker::Gates(gates) => self.shard.write().set_gates(gates),
                ToWorker::AllGates => self.act(|shard, out| shard.handle_all_gates(out)),
                ToWorker::StoredGates(answer) => drop(answer.send(Groups::of(self).stored_gates())),
                ToWorker::Pinned(answer) => drop(answer.send(self.shard.write().ask_floors())),
                ToWorker::AskFloors(ends, is_urgent, answer) => {
                    drop(answer.send(Groups::of(self).floors(&ends, is_urgent)))
                }
                ToWorker::Floors(floors) => self.act(|shard, out| shard.handle_floors(&floors, out)),
                ToWorker::Publish(request) => {
                    let worker = self.clone();
                    spawn(publish(request, move |request| worker.push(request)));
                }
                ToWorker::ForgetFailures(producer) => self.shard.core_mut().forget_failures(producer),
                ToWorker::Stop => return,
            }
            if inbox.is_empty() { slice.end() } else { slice.yield_if_over().await }
        }
    }

    /// Handles only the messages that open calls may wait for, while the node stops. Drops all other messages.
    pub(super) async fn keep_serving_calls(self: &Arc<Self>, inbox: &mut mailbox::Receiver<ToWorker>) {
        loop {
            match inbox.next().await {
                ToWorker::Post(post) => self.take_post(post),
                // A push that a former leader has rejected waits for the map with the new leader.
                ToWorker::Map(map) => self.take_map(map),
                ToWorker::CutOff(reach) => self.note_cut_off(reach),
                // A dropped call would end with OK, and its member would not join again.
                ToWorker::Member(call) => call.responses.end(shutting_down()),
                _ => {}
            }
        }
    }

    fn take_post(self: &Arc<Self>, post: Post) {
        if !post.is_bulk() {
            return self.pass_to_shard(post);
        }
        let worker = self.clone();
        spawn(async move {
            give_way().await;
            // Without the way through the inbox, the chores get their share of a busy worker.
            while worker.act(|shard, out| shard.step_chores(&|| worker.cluster_time.now_ns(), out)) {
                give_way().await;
            }
            worker.pass_to_shard(post);
        });
    }

    fn pass_to_shard(self: &Arc<Self>, post: Post) {
        let is_traffic = post.is_traffic();
        let pass = |shard: &mut Shard, out: &mut Outbox| shard.handle_post(&|| self.cluster_time.now_ns(), post, out);
        if is_traffic { self.pass_on(|core, node, out| core.act(node, out, pass)) } else { self.act(pass) }
    }

    /// Reports the load, and starts or prolongs its measurement.
    pub(super) async fn report_load(self: Arc<Self>, selection: Arc<Selection>) -> LoadReport {
        if self.clients.load.ask() {
            let worker = self.clone();
            spawn(async move { worker.clients.load.measure(&worker.shard, &worker.clients.access).await });
        }
        self.clients.load.report(&self.clients, &selection).await
    }

    /// Like [`Survey::lag`](super::progress::Survey::lag), but returns the previous result after a second. Its steps wait behind those of resuming readers, and
    /// the metrics must still answer.
    async fn recent_lag(self: &Arc<Self>) -> Lag {
        let (guard, done) = oneshot::channel::<()>();
        let worker = self.clone();
        spawn(async move {
            worker.readers.lag.set(worker.survey().lag().await);
            drop(guard);
        });
        let _ = tokio::time::timeout(Duration::from_secs(1), done).await;
        self.readers.lag.get()
    }

    fn logs(&self) -> Vec<HeldLog> {
        let shard = self.shard.read();
        let held = |vbucket| {
            let log = shard.log(vbucket)?;
            let (start, end, committed) = (log.start(), log.end(), log.high_watermark());
            Some(HeldLog { vbucket, lineage: log.lineage(), start, end, committed })
        };
        shard.config().vbuckets.iter().filter_map(held).collect()
    }

    fn memory_limits(&self) -> Vec<(&'static str, usize)> {
        let shard = self.shard.read();
        let budget = &shard.config().memory;
        let mut limits = budget.limits();
        limits.extend([
            ("process", crate::memory::limits::process_limit_bytes(budget.limit_bytes(), 0) - budget.limit_bytes()),
            ("arriving", self.clients.account.request_bytes_max()),
            ("waiting", self.clients.account.waiting_bytes_max()),
            ("windows", self.peers.windows.bytes_max()),
        ]);
        limits
    }

    async fn stats(self: Arc<Self>) -> WorkerStats {
        let lag = self.recent_lag().await;
        let shard = self.shard.read();
        let recovery = self.recoveries.report(&shard, &self.peers.map());
        WorkerStats {
            shard: shard.stats(),
            delivery: shard.delivery_stats(),
            led: shard.led(),
            followed: shard.followed(),
            connections: self.clients.connections(),
            subscriptions: shard.subscriptions(),
            interests: shard.delivery().interests(),
            requests_waiting: self.shard.core().requests.count(),
            blocks: shard.delivery().blocks(),
            memory_used_bytes: shard.memory_used(),
            memory_limits: self.memory_limits(),
            memory_pinned_bytes: shard.pinned_bytes(),
            inbound_bytes: self.clients.account.request_bytes(),
            window_bytes: self.peers.windows.used_bytes(),
            departures: self.peers.notices.departures(),
            lag,
            pushes: self.pushes.timer.timings(),
            turns: turns(),
            uncommitted_messages: shard.uncommitted_messages(),
            oldest_stored_at: shard.delivery().oldest_stored_at(),
            retained_bytes: shard.delivery().retained().value_bytes(),
            evictable_bytes: shard.delivery().retained().evictable().bytes(),
            group_max_bytes: shard.config().memory.backlog_share_bytes(),
            retained_max_bytes: shard.config().memory.retained_bytes_max(),
            group_bytes: shard.group_bytes(),
            recovery,
            mqtt: self.mqtt.broker().stats(),
        }
    }
}

/// Computes an answer in a task of its own, so that the inbox does not wait for it.
fn reply<T: Send + 'static>(answer: oneshot::Sender<T>, result: impl Future<Output = T> + Send + 'static) {
    spawn(async move { drop(answer.send(result.await)) });
}
