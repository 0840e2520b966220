//! An *instance* is the life of one group at a coordinator. It has the group's phase, and the calls that wait for it.
//!
//! An instance *loads* the group's records, and *creates* the group if there are none. Then the group *runs*. A deletion stops
//! it, and *removes* the records. The instance ends when a turn returns an error, or when the worker loses the lead.

mod change;
mod current;
mod delete;
mod running;
mod start;

use broky_proto::error::Refusal;
use broky_proto::time::Timestamp;
use broky_proto::v1::{ErrorCode, PushResponse};
use broky_records::ShardView;
use bytes::Bytes;

use self::change::Changes;
use self::current::{Currency, Waiting};
use self::delete::Deleting;
pub(super) use self::delete::{Asker, Removal};
pub(super) use self::running::Running;
use self::start::{Creation, Loading, START_TIMEOUT, Started};
use crate::coordinator::calls::member;
use crate::coordinator::driver::{Action, CallId, Context, Deletion, Ends, Host, Settings, Site, Starts, Ticket};
use crate::coordinator::limits::heap_bytes;
use crate::coordinator::requests::{Asked, ChangeKind, check_group_access};
use crate::group::EndedJobs;
use crate::record::BacklogRecord;

/// Each call checks its rights for all patterns of its group. After so many checks, further calls wait for the next turn.
const TURN_PATTERNS_MAX: usize = 4_096;

pub(crate) struct Instance {
    pub(crate) site: Site,
    pub(crate) state: InstanceState,
    /// The instance's entry in the coordinator's timers.
    pub(crate) turn_at: Timestamp,
    /// The group's memory, as the node's budget counts it.
    pub(crate) heap_bytes: usize,
    /// Its part of [`Action::CountSaving`](crate::Action::CountSaving).
    pub(crate) saving_bytes: usize,
}

pub(crate) struct InstanceState {
    phase: Phase,
    /// The calls that wait for the start of the group, or until it can serve them.
    waiting: Vec<Waiting>,
    changes: Changes,
    /// A deletion that waits for the running group's records. No call can begin meanwhile.
    deleting: Option<Deleting>,
    /// The jobs of a large group that has stopped. The coordinator frees them after the end of the instance.
    ended: Option<EndedJobs>,
}

enum Phase {
    Loading(Loading),
    Creating(Box<Running>, Creation),
    Running(Box<Running>),
    Removing(Removal),
}

impl Instance {
    /// The instance of a group that is to run.
    pub(crate) fn loading(host: &dyn Host, site: Site) -> Self {
        Self::new(Phase::Loading(Loading::new(host, &site)), site)
    }

    /// The instance of a group that does not run, and is to be deleted.
    pub(crate) fn removing(removal: Removal, site: Site) -> Self {
        Self::new(Phase::Removing(removal), site)
    }

    fn new(phase: Phase, site: Site) -> Self {
        let state =
            InstanceState { phase, waiting: Vec::new(), changes: Changes::default(), deleting: None, ended: None };
        Self { site, state, turn_at: Timestamp::default(), heap_bytes: 0, saving_bytes: 0 }
    }

    pub(crate) fn running(&self) -> Option<&Running> {
        if let Phase::Running(running) = &self.state.phase { Some(running) } else { None }
    }

    /// Lets the jobs of a running group share the memory of this committed record.
    pub(crate) fn share_record(&mut self, record: &BacklogRecord) {
        if let Phase::Running(running) = &mut self.state.phase {
            running.group.share_record(record);
        }
    }

    /// Makes the next turn store the group's changes without the usual interval. Returns whether there are any.
    pub(crate) fn hasten_records(&mut self) -> bool {
        let Phase::Running(running) = &mut self.state.phase else { return false };
        // A saved file can lack the log, but never the records.
        running.group.store_now()
    }

    pub(crate) fn grant_permit(&mut self) {
        if let Phase::Running(running) = &mut self.state.phase {
            running.reader.grant_permit();
        }
    }

    /// Whether the instance must end, because its epoch is over. A removal that is under way waits for its outcome.
    pub(crate) fn is_deposed(&self, shard: &dyn ShardView) -> bool {
        let is_pushed = matches!(&self.state.phase, Phase::Removing(removal) if removal.is_pushed());
        !is_pushed && shard.lead(self.site.vbucket).is_none_or(|lead| lead.epoch != self.site.epoch)
    }
}

impl InstanceState {
    pub(crate) fn heap_bytes(&self, settings: &Settings) -> usize {
        match &self.phase {
            Phase::Loading(loading) => loading.heap_bytes(),
            Phase::Creating(..) => 0,
            Phase::Running(running) => heap_bytes(settings, &running.group) + running.jobs.trail.heap_bytes(),
            Phase::Removing(_) => self.ended.as_ref().map_or(0, |ended| ended.heap_bytes),
        }
    }

    pub(crate) fn is_removing(&self) -> bool {
        matches!(self.phase, Phase::Removing(_))
    }

    pub(crate) fn open_call(&mut self, cx: &mut Context<'_>, asked: Asked) -> Result<CallId, Refusal> {
        if self.deleting.is_some() || self.is_removing() {
            return Err(Refusal::new(ErrorCode::NotReady, format!("group {} is being deleted", cx.site.name)));
        }
        let call = CallId(cx.next_id());
        self.waiting.push(Waiting { call, since: cx.now(), asked, currency: Currency::Unasked });
        Ok(call)
    }

    pub(crate) fn delete(&mut self, cx: &mut Context<'_>, asker: Asker) -> Result<CallId, Deletion> {
        let (Phase::Running(running), None) = (&self.phase, &self.deleting) else {
            return Err(Deletion::failed("the group is starting, or is being deleted already"));
        };
        let call = CallId(cx.next_id());
        self.deleting = Some(Deleting::new(cx.now(), call, asker, &running.group));
        Ok(call)
    }

    pub(crate) fn handle_request(&mut self, cx: &mut Context<'_>, call: CallId, request: Bytes) {
        if let Phase::Running(running) = &mut self.phase {
            running.handle_request(cx, call, request);
        }
    }

    pub(crate) fn end_call(&mut self, cx: &mut Context<'_>, call: CallId, refusal: Option<Refusal>) {
        if let Some(index) = self.waiting.iter().position(|waiting| waiting.call == call) {
            self.waiting.remove(index);
            cx.out.push(Action::End(call, refusal));
        } else if let Phase::Running(running) = &mut self.phase {
            running.end_call(cx, call, refusal);
        }
    }

    pub(crate) fn handle_delivery(&mut self, cx: &mut Context<'_>, id: Ticket, delivery: Result<Bytes, Refusal>) {
        match &mut self.phase {
            Phase::Creating(running, creation) => creation.handle_delivery(cx, running, delivery),
            Phase::Running(running) if running.reader.id() == Some(id) => running.handle_delivery(cx, delivery),
            Phase::Running(running) => self.changes.handle_delivery(cx, running, id, delivery),
            Phase::Loading(_) | Phase::Removing(_) => {}
        }
    }

    pub(crate) fn handle_pushed(&mut self, cx: &mut Context<'_>, id: Ticket, outcome: &Result<PushResponse, Refusal>) {
        match &mut self.phase {
            Phase::Creating(running, creation) => creation.handle_pushed(cx, running, id, outcome),
            Phase::Running(running) => running.handle_pushed(cx, id, outcome),
            Phase::Removing(removal) => removal.handle_pushed(cx.now(), id, outcome),
            Phase::Loading(_) => {}
        }
    }

    /// Makes the group store higher floors soon.
    pub(crate) fn raise_floors(&mut self, cx: &mut Context<'_>) {
        let Phase::Running(running) = &mut self.phase else { return };
        if running.group.jobs().unsaved().jobs > 0 {
            running.group.save_soon();
        } else if running.group.is_stored() {
            // Only a cursor passes a pinned message that the group skips.
            running.reader.ask_cursors(cx);
        }
    }

    pub(crate) fn handle_starts(&mut self, cx: &mut Context<'_>, call: CallId, starts: Option<Starts>) {
        if let Phase::Running(running) = &mut self.phase {
            self.changes.handle_starts(cx, running, call, starts);
        }
    }

    pub(crate) fn handle_ends(&mut self, cx: &Context<'_>, call: CallId, ends: Result<Ends, Refusal>) {
        if let Some(waiting) = self.waiting.iter_mut().find(|waiting| waiting.call == call) {
            waiting.currency.handle_ends(cx.now(), ends);
        }
    }

    /// Does everything that the group can do now. Returns the time of its next turn.
    ///
    /// # Errors
    /// The instance must end, and its calls get this refusal.
    pub(crate) fn turn(&mut self, cx: &mut Context<'_>) -> Result<Timestamp, Refusal> {
        self.phase = match &mut self.phase {
            Phase::Loading(loading) => match loading.turn(cx, &mut self.waiting)? {
                None => return Ok(loading.next_turn(cx)),
                Some(Started::Stored(running)) => Phase::Running(running),
                Some(Started::New(running, creation)) => Phase::Creating(running, creation),
            },
            Phase::Creating(running, creation) => match creation.turn(cx, running)? {
                Some(next) => return Ok(next),
                None => self.take_created(cx),
            },
            Phase::Running(running) => {
                let next = run(cx, running, &mut self.waiting, &mut self.changes, &mut self.deleting);
                let Some(deleting) = self.deleting.take_if(|deleting| deleting.is_due(cx.now(), &running.group)) else {
                    return Ok(self.deleting.as_ref().map_or(next, |deleting| next.min(deleting.until)));
                };
                let Some(removal) = deleting.stop_group(cx, running) else { return Ok(next) };
                self.end_calls(cx, &cx.refusal(ErrorCode::NotReady, "the group was deleted"));
                Phase::Removing(removal)
            }
            Phase::Removing(removal) => return removal.turn(cx),
        };
        self.turn(cx)
    }

    /// The phase of a group whose start is stored.
    fn take_created(&mut self, cx: &Context<'_>) -> Phase {
        match std::mem::replace(&mut self.phase, Phase::Loading(Loading::new(cx.host, cx.site))) {
            Phase::Creating(running, _) => Phase::Running(running),
            Phase::Loading(_) | Phase::Running(_) | Phase::Removing(_) => unreachable!("the group is being created"),
        }
    }

    pub(crate) fn end(mut self, cx: &mut Context<'_>, refusal: &Refusal) -> Option<EndedJobs> {
        self.end_calls(cx, refusal);
        if let Some(deleting) = self.deleting {
            deleting.abandon(cx);
        }
        match self.phase {
            Phase::Loading(loading) => return loading.abandon(),
            Phase::Removing(removal) => removal.report(cx),
            Phase::Creating(..) | Phase::Running(_) => {}
        }
        self.ended
    }

    /// Ends the calls and the subscriptions. The group cannot run afterwards.
    fn end_calls(&mut self, cx: &mut Context<'_>, refusal: &Refusal) {
        cx.out.extend(self.waiting.drain(..).map(|waiting| Action::End(waiting.call, Some(refusal.clone()))));
        self.changes.end(cx, refusal);
        if let Phase::Creating(running, _) | Phase::Running(running) = &mut self.phase {
            running.end(cx, refusal);
            self.ended = running.group.take_ended_jobs();
        }
    }
}

/// One turn of a running group. Returns the time of the next one.
fn run(
    cx: &mut Context<'_>,
    running: &mut Running,
    waiting: &mut Vec<Waiting>,
    changes: &mut Changes,
    deleting: &mut Option<Deleting>,
) -> Timestamp {
    if !waiting.is_empty() {
        running.refresh(cx);
    }
    let mut is_new = std::mem::take(&mut running.is_new);
    let mut checked_patterns = 0;
    let mut calls = std::mem::take(waiting).into_iter();
    while checked_patterns < TURN_PATTERNS_MAX
        && let Some(Waiting { call, since, mut asked, mut currency }) = calls.next()
    {
        if running.awaits_gates(&asked) {
            running.is_new |= std::mem::take(&mut is_new);
            if cx.now().since(since) < START_TIMEOUT {
                waiting.push(Waiting { call, since, asked, currency });
            } else {
                let reason = "a node has not confirmed the new group; retry, and see `broky status`";
                cx.out.push(Action::End(call, Some(cx.refusal(ErrorCode::NotReady, reason))));
            }
            continue;
        }
        let creates_group = std::mem::take(&mut is_new);
        if let Asked::Join(joining) = &mut asked {
            if member::subscribe(&mut running.group, joining, creates_group) {
                waiting.push(Waiting { call, since, asked, currency });
                continue;
            }
            if joining.subscription.as_ref().is_some_and(|it| it.has_ended) {
                cx.out.push(Action::End(call, None));
                continue;
            }
        }
        let is_delayed = running.delays(&asked, cx.now().since(since));
        let allowed = if is_delayed { None } else { currency.check(cx, running, call, &asked) };
        let Some(allowed) = allowed else {
            waiting.push(Waiting { call, since, asked, currency });
            continue;
        };
        checked_patterns += patterns_to_check(&asked, running);
        let served = allowed.and_then(|()| match asked {
            Asked::Join(joining) => member::join(cx, &mut running.group, &mut running.seats, call, joining),
            Asked::Change(change) if change.kind == ChangeKind::Delete => {
                check_group_access(cx, change.rights.as_ref(), &mut running.group)?;
                if deleting.is_some() {
                    return Err(cx.refusal(ErrorCode::NotReady, "the group is being deleted already"));
                }
                *deleting = Some(Deleting::new(cx.now(), call, Asker::Client, &running.group));
                Ok(())
            }
            Asked::Change(change) => changes.begin(cx, running, call, since, change),
            Asked::Jobs(jobs) => running.jobs.begin(cx, &mut running.group, call, jobs),
        });
        cx.out.extend(served.err().map(|refusal| Action::End(call, Some(refusal))));
    }
    let rest = (calls.len() > 0).then(|| cx.now());
    waiting.extend(calls);
    let next = running.turn(cx);
    let change = changes.turn(cx, running);
    change.into_iter().chain(rest).chain((!waiting.is_empty()).then(|| cx.next_poll())).fold(next, Timestamp::min)
}

fn patterns_to_check(asked: &Asked, running: &Running) -> usize {
    let options = running.group.options();
    let stated = match asked {
        Asked::Change(change) => change.stated.patterns().len(),
        Asked::Join(_) | Asked::Jobs(_) => 0,
    };
    options.patterns().len() + options.earlier_patterns.len() + stated
}
