//! A whole coordinator with small steps: callers see the same results as with one large step.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use broky_group::{
    Action, CallId, Clock, Coordinator, Demands, GroupName, GroupShare, Host, Options, Patterns, Settings, ShareRoom,
    Ticket, Weighed,
};
use broky_proto::error::Refusal;
use broky_proto::frame::{self, PREFIX_LEN};
use broky_proto::id::{
    ClusterId, Epoch, Incarnation, Lineage, MapVersion, Member, NodeId, Offset, VBucketCount, VBucketId,
};
use broky_proto::v1::consume_request::Request;
use broky_proto::v1::start::Start;
use broky_proto::v1::{
    ConsumeRequest, ConsumeResponse, Cursor, Delivery, ErrorCode, GroupAction, GroupChange, Heartbeat, JobState,
    JobsAction, JobsRequest, JobsResponse, Join, Message, NewJob, PushRequest, PushResponse, Rights,
};
use broky_records::{Action as Records, Lead, NodeRoom, ShardView, Value, WorkerAddress};
use bytes::Bytes;
use prost::Message as _;

const MEMORY_BYTES: usize = 1 << 30;
/// The share of the groups whose names begin with `own`.
const SHARE_BYTES: usize = 1 << 20;
const JOBS: usize = 50;
const SECOND: Duration = Duration::from_secs(1);

/// A lone node with an empty log.
#[derive(Default)]
struct Node {
    clock: Clock,
    epoch: u64,
    /// By key_partition and key.
    values: BTreeMap<(Bytes, Bytes), Bytes>,
    demands: Demands,
    claims: BTreeMap<GroupName, usize>,
    is_crowded: bool,
    /// The memory of all groups, as the node counts it.
    used_bytes: usize,
    /// The number of patterns for which rights were checked.
    checked_patterns: Cell<usize>,
}

/// Commits each push at once.
struct Driver {
    node: Node,
    coordinator: Coordinator,
    out: Vec<Action>,
    answers: BTreeMap<CallId, Result<JobsResponse, ErrorCode>>,
    /// Whether the latest subscription has not sent its cursor yet.
    owes_cursor: bool,
    /// The offset of the cursors that subscriptions send.
    cursor: u64,
    /// Where the leader's log ends.
    end: u64,
    /// The read that waits for a delivery.
    read: Option<Ticket>,
    /// The patterns and the offset of the latest resume.
    resumed: (Vec<Bytes>, u64),
    heap_bytes: usize,
    saving_bytes: usize,
    /// While this is `Some`, it collects the pushes instead.
    uncommitted: Option<Vec<Action>>,
}

#[test]
fn priority_orders_the_jobs_that_are_due_together() {
    let mut driver = Driver::with_jobs(Message { delay_ms: 500, ..Message::default() });
    driver.enqueue(1, Message { delay_ms: 500, priority: 9, ..Message::default() });
    driver.pass(SECOND);
    assert_eq!(driver.take(1), [9]);
}

#[test]
fn deliveries_wait_for_a_limited_number_of_due_jobs() {
    let delayed = Message { delay_ms: 500, ..Message::default() };
    let mut driver = Driver::with_jobs(delayed.clone());
    (0..5).for_each(|_| driver.enqueue(1_000, delayed.clone()));
    driver.enqueue(1, Message { priority: 9, ..delayed });
    driver.pass(SECOND);
    assert_eq!(driver.take(1), [0]);
}

#[test]
fn priority_orders_the_jobs_whose_leases_end_together() {
    let mut driver = Driver::with_jobs(Message::default());
    driver.enqueue(1, Message { priority: 9, ..Message::default() });
    assert_eq!(driver.take(100).len(), JOBS + 1);
    for _ in 0..39 {
        driver.pass(SECOND / 40);
        driver.run();
    }
    driver.pass(SECOND / 40);
    assert_eq!(driver.take(1), [9]);
}

#[test]
fn take_without_a_wait_finds_the_job_behind_expired_ones() {
    let mut driver = Driver::with_jobs(Message { ttl_ms: 500, priority: 1, ..Message::default() });
    driver.enqueue(1, Message::default());
    driver.pass(SECOND);
    assert_eq!(driver.take(1), [0]);
}

#[test]
fn deletion_lets_none_of_its_jobs_run() {
    let mut driver = Driver::with_jobs(Message::default());
    let state = JobState::Waiting.into();
    let deletion = driver.call(JobsAction::Delete, JobsRequest { state, ..JobsRequest::default() });
    assert!(driver.take(1).is_empty());
    assert_eq!(driver.answer(deletion).unwrap().count, JOBS as u64);
}

#[test]
fn jobs_release_the_old_memory_of_a_moved_record() {
    let mut driver = Driver::with_jobs(Message::default());
    let ((_, key), stored) = driver.node.values.iter_mut().find(|((_, key), _)| key.ends_with(b"/jobs/0")).unwrap();
    let key = key.clone();
    let old = std::mem::replace(stored, Bytes::copy_from_slice(stored));
    assert!(!old.is_unique());
    driver.coordinator.handle_moved(&driver.node, &key);
    assert!(old.is_unique());
    assert_eq!(driver.take(100).len(), JOBS);
}

#[test]
fn crowded_node_delays_a_take_and_does_not_answer_that_no_job_waits() {
    let mut driver = Driver::with_jobs(Message { payload: vec![0; 20_000].into(), ..Message::default() });
    driver.node.is_crowded = true;
    assert_eq!(driver.take(40).len(), 40);
    let take = driver.call(JobsAction::Take, JobsRequest { max: 1, ..JobsRequest::default() });
    driver.pass(SECOND / 20);
    driver.run();
    assert!(!driver.answers.contains_key(&take));
    driver.pass(SECOND / 20);
    assert_eq!(driver.answer(take).unwrap().jobs.len(), 1);
    driver.node.is_crowded = false;
    assert_eq!([driver.take(1).len(), driver.take(1).len()], [1, 1]);
}

#[test]
fn slow_commit_does_not_collect_a_copy_of_the_jobs_for_each_taker() {
    let mut driver = Driver::with_jobs(Message { payload: vec![0; 80_000].into(), ..Message::default() });
    driver.uncommitted = Some(Vec::new());
    let request = JobsRequest { max: 100, wait_ms: 60_000, ..JobsRequest::default() };
    let takes = [(); 100].map(|()| driver.call(JobsAction::Take, request.clone()));
    for _ in 0..90 {
        driver.run();
        driver.pass(SECOND / 10);
    }
    driver.uncommitted.take().unwrap().into_iter().for_each(|push| driver.carry_out(push));
    driver.run();
    let jobs: usize = takes.iter().filter_map(|take| Some(driver.answers.get(take)?.as_ref().ok()?.jobs.len())).sum();
    assert!((JOBS..=4 * JOBS).contains(&jobs), "{jobs}");
}

#[test]
fn jobs_that_wait_for_their_commit_do_not_raise_the_limit_of_their_queue() {
    let mut driver = Driver::with_jobs(Message::default());
    driver.uncommitted = Some(Vec::new());
    let others_bytes = 3 * (MEMORY_BYTES / 3) / 20 * 9 - 10_000_000;
    let message = Message { key: "q".into(), payload: vec![0; 900_000].into(), ..Message::default() };
    let job = NewJob { message: Some(message), ..NewJob::default() };
    let limits = [(); 2].map(|()| {
        driver.call(JobsAction::Enqueue, JobsRequest { new_jobs: vec![job.clone()], ..JobsRequest::default() });
        driver.run();
        driver.node.used_bytes = others_bytes + driver.heap_bytes + driver.saving_bytes;
        driver.pass(SECOND);
        driver.run();
        driver.coordinator.report_running(0, |_| 0)[0].backlog_max_bytes
    });
    assert!(limits.iter().all(|limit| (9_900_000..10_100_000).contains(limit)), "{limits:?}");
    assert!(driver.saving_bytes > 800_000, "the other groups of the node can take the room of these jobs");
    driver.uncommitted.take().unwrap().into_iter().for_each(|push| driver.carry_out(push));
    driver.run();
    assert_eq!(driver.saving_bytes, 0);
}

#[test]
fn long_list_finishes_before_the_next_one_begins() {
    let mut driver = Driver::with_jobs(Message::default());
    (0..9).for_each(|_| driver.enqueue(1_000, Message::default()));
    let lists = [(); 5].map(|()| driver.call(JobsAction::List, JobsRequest { max: 10_000, ..JobsRequest::default() }));
    (0..2).for_each(|_| driver.step());
    assert_eq!(lists.map(|list| driver.answers.contains_key(&list)), [true, false, false, false, false]);
}

#[test]
fn list_is_one_snapshot_of_8192_jobs() {
    let mut driver = Driver::with_jobs(Message::default());
    (0..8).for_each(|_| driver.enqueue(1_000, Message { delay_ms: 60_000, ..Message::default() }));
    driver.enqueue(192 - JOBS, Message { priority: 9, ..Message::default() });
    let state = JobState::Waiting.into();
    let list = driver.call(JobsAction::List, JobsRequest { state, max: 1_000, ..JobsRequest::default() });
    assert_eq!(driver.take(100).len(), 100);
    assert_eq!(driver.answer(list).unwrap().jobs.len(), 192);
}

#[test]
fn list_sees_no_half_of_a_deletion() {
    let mut driver = Driver::with_jobs(Message::default());
    driver.call(JobsAction::Delete, JobsRequest { state: JobState::Waiting.into(), ..JobsRequest::default() });
    let list = driver.call(JobsAction::List, JobsRequest { max: 100, ..JobsRequest::default() });
    assert_eq!(driver.answer(list).unwrap().jobs.len(), 0);
}

#[test]
fn call_during_a_load_sees_all_jobs() {
    let mut driver = Driver::with_jobs(Message::default());
    driver.enqueue(1, Message { priority: 9, ..Message::default() });
    driver.change_epoch();
    assert_eq!(driver.take(1), [9]);
    assert_eq!(driver.take(100).len(), JOBS);
}

#[test]
fn new_map_during_a_load_ends_its_calls_and_keeps_the_jobs() {
    for steps in [1, 20, 50] {
        let mut driver = Driver::with_jobs(Message::default());
        driver.change_epoch();
        let call = driver.call(JobsAction::Count, JobsRequest::default());
        (0..steps).for_each(|_| driver.step());
        driver.change_epoch();
        assert_eq!(driver.answer(call), Err(ErrorCode::NotLeader));
        assert_eq!(driver.take(100).len(), JOBS);
    }
}

#[test]
fn deleted_group_returns_all_its_memory() {
    let mut driver = Driver::with_jobs(Message::default());
    assert!(driver.heap_bytes > 0);
    driver.coordinator.delete(&mut driver.node, &GroupName::new("q").unwrap(), &mut driver.out).unwrap();
    driver.run();
    assert_eq!(driver.heap_bytes, 0);
    assert!(driver.node.values.is_empty());
}

#[test]
fn simultaneous_enqueues_fill_a_share_once() {
    let mut driver = Driver::with_jobs(Message::default());
    let queues = ["own1", "own2", "own3", "own4"];
    for queue in queues {
        driver.offer(queue, 1).unwrap();
        driver.run();
    }
    for queue in queues {
        driver.offer(queue, 80).unwrap();
    }
    driver.run();
    let used: usize = driver.node.claims.values().sum();
    assert!(used.abs_diff(SHARE_BYTES) < 20_000, "{used}");
}

#[test]
fn queue_of_a_share_starts_at_a_full_coordinator() {
    let mut driver = Driver::with_jobs(Message::default());
    driver.coordinator =
        Coordinator::new(Settings { groups_max: 1, ..Settings::new(MEMORY_BYTES, MEMORY_BYTES, 3_600 * SECOND) });
    driver.enqueue(1, Message::default());
    assert_eq!(driver.offer("other", 1).unwrap_err().code, ErrorCode::Overloaded);
    let call = driver.offer("own", 1).unwrap();
    driver.answer(call).unwrap();
}

#[test]
fn new_patterns_wait_until_the_group_has_passed_all_earlier_messages() {
    let mut driver = Driver::with_jobs(Message::default());
    // Messages of other keys have arrived, and the subscription is too slow to report that.
    driver.end = 7;
    let call = driver.update_patterns("new");
    for _ in 0..50 {
        driver.run();
        driver.pass(SECOND / 10);
    }
    assert_eq!(driver.answer(call).unwrap_err(), ErrorCode::NotReady);
    assert_ne!(driver.resumed.0, ["new"]);

    driver.cursor = 7;
    let call = driver.update_patterns("new");
    for _ in 0..10 {
        driver.run();
        driver.pass(SECOND / 100);
    }
    driver.answer(call).unwrap();
    assert_eq!(driver.resumed, (vec!["new".into()], 7));

    driver.resumed = Default::default();
    driver.change_epoch();
    driver.pass(SECOND);
    driver.run();
    assert_eq!(driver.resumed, (vec!["new".into()], 7), "the next coordinator has the same position");
}

#[test]
fn member_without_rights_joins_only_with_the_present_patterns() {
    let mut driver = Driver::with_jobs(Message::default());
    assert_eq!(driver.join_without_rights(&[]), Err(ErrorCode::BadPattern));
    assert_eq!(driver.join_without_rights(&["q"]), Ok(()));

    let call = driver.update_patterns("new");
    for _ in 0..10 {
        driver.run();
        driver.pass(SECOND / 100);
    }
    driver.answer(call).unwrap();
    assert_eq!(driver.join_without_rights(&["q"]), Err(ErrorCode::GroupMismatch));
}

#[test]
fn crowd_of_calls_for_a_group_with_many_patterns_takes_many_steps() {
    let mut driver = Driver::with_jobs(Message::default());
    let patterns = (0..1_024).map(|number| format!("a.{number}").into()).collect();
    let first = driver.change("wide", GroupAction::Create, patterns);
    for _ in 0..10 {
        driver.run();
        driver.pass(SECOND / 100);
    }
    driver.answer(first).unwrap();

    let calls = [(); 28].map(|()| driver.change("wide", GroupAction::Create, Vec::new()));
    driver.node.checked_patterns.set(0);
    driver.step();
    assert_eq!(driver.node.checked_patterns.get(), 4 * 1_024);
    driver.run();
    driver.pass(SECOND);
    for call in calls {
        driver.answer(call).unwrap();
    }
}

#[test]
fn next_coordinator_repeats_the_lost_answer_to_a_take() {
    let mut driver = Driver::with_jobs(Message::default());
    let take = |driver: &mut Driver, member_id, sequence| loop {
        let call = driver.call(JobsAction::Take, JobsRequest { max: 3, member_id, sequence, ..JobsRequest::default() });
        match driver.answer(call) {
            Err(ErrorCode::NotReady) => driver.pass(SECOND / 100),
            answer => break Vec::from_iter(answer.unwrap().jobs.into_iter().map(|job| (job.receipt, job.attempts))),
        }
    };
    let [arrived, lost, other] = [(1, 1), (1, 2), (2, 2)].map(|(member, sequence)| take(&mut driver, member, sequence));
    driver.change_epoch();
    assert_eq!(take(&mut driver, 1, 2), lost);
    assert_eq!(take(&mut driver, 1, 2), lost);
    let fresh = take(&mut driver, 1, 3);
    assert!(fresh.len() == 3 && fresh.iter().all(|job| ![&arrived, &lost, &other].iter().any(|it| it.contains(job))));
}

impl Driver {
    fn join_without_rights(&mut self, patterns: &[&'static str]) -> Result<(), ErrorCode> {
        let patterns = patterns.iter().copied().map(Bytes::from).collect();
        let join = Join { group: "q".to_owned(), member_id: 1, credit: 1, patterns, ..Join::default() };
        let first = ConsumeRequest { request: Some(Request::Join(join)) }.encode_to_vec();
        let call = self.coordinator.open_call(&mut self.node, Weighed::new(first.into()).unwrap(), &mut self.out);
        self.answer(call.unwrap()).map(drop)
    }

    fn update_patterns(&mut self, pattern: &'static str) -> CallId {
        self.change("q", GroupAction::Update, vec![pattern.into()])
    }

    fn change(&mut self, group: &str, action: GroupAction, patterns: Vec<Bytes>) -> CallId {
        let change = GroupChange {
            group: group.to_owned(),
            action: action.into(),
            patterns,
            rights: Some(Rights::default()),
            ..GroupChange::default()
        };
        let first = ConsumeRequest { request: Some(Request::Change(change)) }.encode_to_vec();
        self.coordinator.open_call(&mut self.node, Weighed::new(first.into()).unwrap(), &mut self.out).unwrap()
    }

    /// Begins to enqueue jobs of 10 KB. The `backlog_max` exceeds the share, as after a change of the access file.
    fn offer(&mut self, queue: &'static str, count: usize) -> Result<CallId, Refusal> {
        let message = Some(Message { payload: vec![0; 10_000].into(), ..Message::default() });
        let request = JobsRequest {
            group: queue.to_owned(),
            action: JobsAction::Enqueue.into(),
            patterns: vec![queue.into()],
            options: [("backlog_max".to_owned(), (2 * SHARE_BYTES).to_string())].into(),
            new_jobs: vec![NewJob { message, ..NewJob::default() }; count],
            ..JobsRequest::default()
        };
        let first = ConsumeRequest { request: Some(Request::Jobs(request)) }.encode_to_vec();
        self.coordinator.open_call(&mut self.node, Weighed::new(first.into())?, &mut self.out)
    }

    fn with_jobs(message: Message) -> Self {
        let settings = Settings { step_jobs: 4, ..Settings::new(MEMORY_BYTES, MEMORY_BYTES, 3_600 * SECOND) };
        let mut driver = Self {
            node: Node { epoch: 1, ..Node::default() },
            coordinator: Coordinator::new(settings),
            out: Vec::new(),
            answers: BTreeMap::new(),
            owes_cursor: false,
            cursor: 0,
            end: 0,
            read: None,
            resumed: Default::default(),
            heap_bytes: 0,
            saving_bytes: 0,
            uncommitted: None,
        };
        driver.pass(SECOND);
        driver.enqueue(JOBS, message);
        driver
    }

    fn enqueue(&mut self, count: usize, message: Message) {
        let new_jobs =
            vec![NewJob { message: Some(Message { key: "q".into(), ..message }), ..NewJob::default() }; count];
        let options = [("ack_deadline_ms".to_owned(), "1000".to_owned())].into();
        let request = JobsRequest { new_jobs, options, patterns: vec!["q".into()], ..JobsRequest::default() };
        let call = self.call(JobsAction::Enqueue, request);
        self.answer(call).unwrap();
    }

    /// Returns the priorities of the taken jobs.
    fn take(&mut self, max: u32) -> Vec<u32> {
        let call = self.call(JobsAction::Take, JobsRequest { max, ..JobsRequest::default() });
        self.answer(call).unwrap().jobs.into_iter().map(|job| job.message.unwrap().priority).collect()
    }

    fn call(&mut self, action: JobsAction, request: JobsRequest) -> CallId {
        let request = JobsRequest { group: "q".to_owned(), action: action.into(), stale: true, ..request };
        let first = ConsumeRequest { request: Some(Request::Jobs(request)) }.encode_to_vec();
        self.coordinator.open_call(&mut self.node, Weighed::new(first.into()).unwrap(), &mut self.out).unwrap()
    }

    fn answer(&mut self, call: CallId) -> Result<JobsResponse, ErrorCode> {
        self.run();
        if !self.answers.contains_key(&call) {
            // A new group looks for its gates again after this time.
            self.pass(Duration::from_millis(2));
            self.run();
        }
        self.answers.remove(&call).unwrap()
    }

    fn change_epoch(&mut self) {
        self.node.epoch += 1;
        self.coordinator.handle_map(&mut self.node, &mut self.out);
    }

    fn pass(&mut self, time: Duration) {
        let now = self.node.clock.now.plus(time);
        let unix_ns = 1_700_000_000_000_000_000 + i64::try_from(now.0).unwrap();
        self.node.clock = Clock { now, unix_ns, cluster_ns: unix_ns, calendar_ns: unix_ns };
    }

    fn run(&mut self) {
        for _ in 0..10_000 {
            self.step();
            if self.coordinator.next_timeout().unwrap() > self.node.clock.now {
                return;
            }
        }
        panic!("the timeout stays due");
    }

    fn step(&mut self) {
        self.coordinator.handle_timeout(&mut self.node, &mut self.out);
        self.coordinator.check_invariants(2 * JOBS);
        for action in std::mem::take(&mut self.out) {
            self.carry_out(action);
        }
    }

    fn carry_out(&mut self, action: Action) {
        if let (Some(uncommitted), Action::Records(Records::Push(..))) = (&mut self.uncommitted, &action) {
            return uncommitted.push(action);
        }
        match action {
            Action::Respond(call, frame) | Action::Show(call, frame) => {
                let response = ConsumeResponse::decode(&frame[PREFIX_LEN..]).unwrap();
                self.answers.insert(call, Ok(response.jobs.unwrap_or_default()));
            }
            Action::End(call, Some(refusal)) => _ = self.answers.insert(call, Err(refusal.code)),
            Action::Records(Records::Push(push, _, request)) => {
                PushRequest::decode(request).unwrap().messages.into_iter().for_each(|record| self.node.store(record));
                self.coordinator.handle_pushed(&mut self.node, push, Ok(PushResponse::default()), &mut self.out);
            }
            Action::Records(Records::Open(_, open)) => {
                if let Some(Start::Resume(resume)) = open.start.and_then(|it| it.start) {
                    self.resumed = (open.patterns, resume.cursors[0].offset);
                }
                self.read = None;
                self.owes_cursor = true;
            }
            Action::Records(Records::Read(source)) => self.read = Some(source),
            Action::Records(Records::AskCursors(_)) => self.owes_cursor = true,
            Action::AskEnds(call, _) => {
                let ends = vec![(VBucketId(0), Offset(self.end))];
                self.coordinator.handle_ends(&mut self.node, call, Ok(ends), &mut self.out);
            }
            Action::Records(Records::CountHeap(bytes)) => self.heap_bytes = bytes,
            Action::CountSaving(bytes) => self.saving_bytes = bytes,
            Action::Claim(group, bytes) => _ = self.node.claims.insert(group, bytes),
            _ => {}
        }
        if let Some(source) = self.read.take_if(|_| self.owes_cursor) {
            self.owes_cursor = false;
            let cursors = vec![Cursor { lineage: 1, offset: self.cursor, ..Cursor::default() }];
            let delivery = Delivery { cursors, heartbeat: Some(Heartbeat::default()), ..Delivery::default() };
            self.coordinator.handle_delivery(&mut self.node, source, Ok(frame::encode(&delivery)), &mut self.out);
        }
    }
}

impl Node {
    fn store(&mut self, record: Message) {
        let name = (record.key_partition.clone(), record.key.clone());
        if record.payload.is_empty() {
            self.values.remove(&name);
        } else {
            self.values.insert(name, Delivery { messages: vec![record], ..Delivery::default() }.encode_to_vec().into());
        }
    }
}

impl Host for Node {
    fn clock(&self) -> Clock {
        self.clock
    }
    fn shard(&self) -> &dyn ShardView {
        self
    }
    fn share_of(&self, group: &GroupName) -> Option<GroupShare<'_>> {
        let room = ShareRoom { user: 1, limit_bytes: SHARE_BYTES, used_bytes: self.claims.values().sum() };
        let own_bytes = self.claims.get(group).copied().unwrap_or_default();
        group.as_str().starts_with("own").then_some(GroupShare { name: "ann", bytes_max: SHARE_BYTES, room, own_bytes })
    }
    fn is_crowded(&self) -> bool {
        self.is_crowded
    }
    fn patterns(&self) -> &dyn Patterns {
        self
    }
    fn lost_groups(&self) -> Vec<GroupName> {
        Vec::new()
    }
    fn lost_options(&self, _: &GroupName) -> Option<Options> {
        None
    }
    fn change_demands(&mut self, change: &mut dyn FnMut(&mut Demands)) {
        change(&mut self.demands);
    }
}

impl Patterns for Node {
    fn canonical(&self, patterns: &[Bytes], key_partitions: &[Bytes]) -> Result<(Vec<Bytes>, Vec<Bytes>), Refusal> {
        Ok((patterns.to_vec(), key_partitions.to_vec()))
    }
    fn matches(&self, pattern: &[u8], key: &[u8]) -> bool {
        pattern == key
    }
    fn may_match_below(&self, _: &[u8], _: &[u8]) -> bool {
        false
    }
    fn check_rights(&self, _: &Rights, patterns: &[Bytes], _: &str) -> Result<(), String> {
        self.checked_patterns.update(|checked| checked + patterns.len());
        Ok(())
    }
}

impl ShardView for Node {
    fn cluster(&self) -> ClusterId {
        ClusterId([1; 16])
    }
    fn vbuckets(&self) -> VBucketCount {
        VBucketCount::new(1).unwrap()
    }
    fn map_version(&self) -> MapVersion {
        MapVersion(self.epoch)
    }
    fn me(&self) -> WorkerAddress {
        WorkerAddress { member: Member { node: NodeId(1), incarnation: Incarnation(1) }, worker: 0 }
    }
    fn leader(&self, _: VBucketId) -> Option<Lead> {
        Some(Lead { leader: self.me(), epoch: Epoch(self.epoch), lineage: Lineage(1) })
    }
    fn log_end(&self, _: VBucketId) -> Offset {
        Offset::ZERO
    }
    fn readable_end(&self, _: VBucketId) -> Offset {
        Offset::ZERO
    }
    fn values<'a>(&'a self, _: VBucketId, prefix: &'a [u8]) -> Box<dyn Iterator<Item = Value<'a>> + 'a> {
        let all = self.values.iter().map(|((key_partition, key), stored)| Value { key_partition, key, stored });
        Box::new(all.filter(move |value| value.key_partition.starts_with(prefix)))
    }
    fn value(&self, _: VBucketId, key_partition: Bytes, key: Bytes) -> Option<&Bytes> {
        self.values.get(&(key_partition, key))
    }
    fn room(&self) -> NodeRoom {
        NodeRoom { memory_bytes: MEMORY_BYTES, share_bytes: MEMORY_BYTES / 3, used_bytes: self.used_bytes, backlogs: 0 }
    }
}
