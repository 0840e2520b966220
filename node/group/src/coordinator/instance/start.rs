//! Starts a consumer group. An existing group continues from its records. A new group first stores its start positions, so
//! that the next coordinator starts at the same offsets.

use std::time::Duration;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, PushResponse};
use broky_records::Loader;
use bytes::Bytes;

use super::current::Waiting;
use super::running::Running;
use crate::coordinator::driver::{Action, Context, Host, Note, Site, Step, Ticket};
use crate::coordinator::storage::{ENDED, Positions, Records, Resumption, records_of, removal_of};
use crate::group::{EndedJobs, Group};
use crate::options::{Options, Start};
use crate::record::BacklogRecord;

/// The timeout for starting a group.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until the records of a group are readable, and then loads them in steps.
pub(super) struct Loading {
    loader: Loader,
    until: Timestamp,
    /// Between two steps: the incomplete group, and its records.
    begun: Option<(Box<Resumption>, Vec<BacklogRecord>)>,
}

pub(super) enum Started {
    Stored(Box<Running>),
    New(Box<Running>, Creation),
}

/// Stores the start of a new group. No member can join before that.
pub(super) struct Creation {
    until: Timestamp,
    /// Whether the first member gets a gap notice.
    reports_loss: bool,
    /// The names of the records that an interrupted deletion or creation has left.
    remains: Vec<String>,
    /// `None` until the start is stored, or has failed.
    result: Option<Result<(), Refusal>>,
}

impl Loading {
    pub(super) fn new(host: &dyn Host, site: &Site) -> Self {
        Self {
            loader: Loader::new(host.shard(), site.vbucket),
            until: host.clock().now.plus(START_TIMEOUT),
            begun: None,
        }
    }

    pub(super) fn next_turn(&self, cx: &Context<'_>) -> Timestamp {
        if self.begun.is_some() { cx.now() } else { cx.next_poll() }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.begun.as_ref().map_or(0, |(resumption, _)| resumption.load.heap_bytes())
    }

    /// Ends the load. Returns its jobs, if it has begun.
    pub(super) fn abandon(self) -> Option<EndedJobs> {
        self.begun.map(|(resumption, _)| resumption.load.abandon())
    }

    /// Starts the group. `None` while it must wait.
    ///
    /// # Errors
    /// The records are invalid, the group does not exist and no call creates it, or the time is up.
    pub(super) fn turn(
        &mut self,
        cx: &mut Context<'_>,
        waiting: &mut Vec<Waiting>,
    ) -> Result<Option<Started>, Refusal> {
        if let Some((resumption, found)) = self.begun.take() {
            // A call waits for a limited time until the group has read the log. The load must not use that time up.
            waiting.iter_mut().for_each(|call| call.since = cx.now());
            return self.load(cx, resumption, found);
        }
        check_time(cx, self.until)?;
        if !self.loader.is_ready(cx.host.shard()) {
            return Ok(None);
        }
        let found = records_of(cx.host.shard(), &cx.site.name);
        if let Some(records) = Records::decode(&cx.site.name, cx.host.shard().vbuckets(), &found)? {
            return self.load(cx, Box::new(records.resume(cx.clock, cx.site.epoch)), found);
        }
        // A group that has lost its position must not skip the messages since the loss.
        if let Some(options) = cx.host.lost_options(&cx.site.name) {
            cx.note(Note::PositionLost);
            return Ok(Some(self.create(cx, options, Start::Earliest, true, found)));
        }
        let definition = first_definition(cx, waiting);
        let (options, is_lost) = definition.ok_or_else(|| cx.no_such_group())?;
        let start = if is_lost { Start::Earliest } else { options.start() };
        Ok(Some(self.create(cx, options, start, false, found)))
    }

    /// Makes one step of a load. `None` when more must follow.
    fn load(
        &mut self,
        cx: &mut Context<'_>,
        mut resumption: Box<Resumption>,
        found: Vec<BacklogRecord>,
    ) -> Result<Option<Started>, Refusal> {
        let is_complete = resumption.load.step(cx.clock, cx.settings.step_jobs).map_err(|error| {
            let reason = format!("its backlog cannot be read, so the group cannot continue: {error}");
            cx.refusal(ErrorCode::Unspecified, reason)
        })?;
        if !is_complete {
            self.begun = Some((resumption, found));
            return Ok(None);
        }
        let (mut group, positions) = resumption.finish(cx.clock);
        group.set_zones(cx.host.zones());
        cx.observe(Step::Started(&found), &group);
        cx.save_definition();
        Ok(Some(Started::Stored(Box::new(Running::new(group, positions)))))
    }

    fn create(
        &self,
        cx: &mut Context<'_>,
        options: Options,
        start: Start,
        reports_loss: bool,
        found: Vec<BacklogRecord>,
    ) -> Started {
        let mut running = Box::new(Running::new(Group::new(cx.clock, cx.site.epoch, options), Positions::default()));
        running.group.set_zones(cx.host.zones());
        cx.observe(Step::Started(&found), &running.group);
        running.reader.open_at(cx, running.group.options(), start);
        let remains = found.into_iter().map(|record| record.name).collect();
        Started::New(running, Creation { until: self.until, reports_loss, remains, result: None })
    }
}

/// The options of the first call that can create the group, and whether that call knows an earlier group of this name. Ends
/// the calls before it that cannot.
fn first_definition(cx: &mut Context<'_>, waiting: &mut Vec<Waiting>) -> Option<(Options, bool)> {
    let mut found = None;
    waiting.retain(|Waiting { call, asked, .. }| {
        if found.is_some() {
            return true;
        }
        match asked.define(cx) {
            Ok(options) => found = Some((options, asked.is_rejoin())),
            Err(refusal) => cx.out.push(Action::End(*call, Some(refusal))),
        }
        found.is_some()
    });
    found
}

impl Creation {
    /// Takes the start positions from the first delivery, and stores them.
    pub(super) fn handle_delivery(
        &mut self,
        cx: &mut Context<'_>,
        running: &mut Running,
        first: Result<Bytes, Refusal>,
    ) {
        if let Err(refusal) = first.and_then(|first| running.take_delivery(cx, first)) {
            self.result = Some(Err(refusal));
            return;
        }
        // The record `ended` stays until the gap is stored.
        let ended = self.remains.extract_if(.., |name| name == ENDED).last();
        running.is_new = !self.reports_loss && ended.is_none();
        if !running.is_new {
            running.group.report_lost_position();
        } else if cx.host.may_have_lost(&cx.site.name) {
            cx.note(Note::MayBeLost);
            running.group.report_lost_position();
        }
        running.store_start(cx, removal_of(&cx.site.name, &self.remains), ended);
    }

    pub(super) fn handle_pushed(
        &mut self,
        cx: &mut Context<'_>,
        running: &mut Running,
        id: Ticket,
        outcome: &Result<PushResponse, Refusal>,
    ) {
        self.result = match running.store.handle_pushed(cx, &mut running.group, id, outcome) {
            Ok(()) => running.store.is_idle().then_some(Ok(())),
            Err(error) => Some(Err(cx.refusal(error.code, format!("its start is not stored: {}", error.reason)))),
        };
    }

    /// Returns the time of the next turn. `None` when the start is stored.
    ///
    /// # Errors
    /// The start has failed.
    pub(super) fn turn(&mut self, cx: &mut Context<'_>, running: &mut Running) -> Result<Option<Timestamp>, Refusal> {
        if self.result.take().transpose()?.is_some() {
            cx.save_definition();
            return Ok(None);
        }
        check_time(cx, self.until)?;
        running.store.turn(cx, true);
        Ok(Some(self.until))
    }
}

fn check_time(cx: &Context<'_>, until: Timestamp) -> Result<(), Refusal> {
    if cx.now() < until {
        return Ok(());
    }
    Err(Refusal::new(ErrorCode::NotReady, format!("group {} did not start within {START_TIMEOUT:?}", cx.site.name)))
}
