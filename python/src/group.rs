//! [`Member`] of a consumer group, and the calls that change a group.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use broky_client::{
    GroupChangeBuilder, GroupDefinition, GroupError, GroupEvent, GroupMember, GroupMode, GroupSeek, GroupStart, Loss,
    WhenFull,
};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDateTime, PyDict, PyString};

use crate::client::Connection;
use crate::convert::{ToPython as _, timeout, to_python_as_is, wrong_type};
use crate::failure::Failure;
use crate::job::{Jobs, Taken};
use crate::operation::Operation;
use crate::options::{Keyword, keywords};
use crate::runtime::{Guarded, lock};
use crate::source::Source;

/// Running jobs are extended at least this often, because an update of the group can shorten the ack deadline.
pub(crate) const EXTEND_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// A member of the Rust client.
#[pyclass(frozen, module = "broky._native")]
pub(crate) struct Member(Guarded<Arc<Membership>>);

/// The state that a member shares with its unsettled jobs. When all of them are dropped, the member leaves.
pub(crate) struct Membership {
    pub(crate) jobs: Mutex<Jobs>,
    source: Source<GroupMember>,
    /// Whether each job is kept alive from the moment at which Python takes it.
    pub(crate) keeps_alive: bool,
    pub(crate) connection: Arc<Connection>,
}

to_python_as_is!(Member);

/// Applies an option of a group to a builder. The builders have the same setters, but no common trait.
macro_rules! with_group_option {
    ($builder:ident, $option:ident) => {
        match $option.name.as_str() {
            "partitions" => $builder.key_partitions($option.data_list()?),
            "mode" => $builder.mode($option.choice(&[
                ("round_robin", GroupMode::RoundRobin),
                ("key_affinity", GroupMode::KeyAffinity),
                ("exclusive", GroupMode::Exclusive),
            ])?),
            "start" => {
                $builder.start($option.choice(&[("live", GroupStart::Live), ("earliest", GroupStart::Earliest)])?)
            }
            "ack_deadline" => $builder.ack_deadline($option.duration()?),
            "time_limit" => $builder.time_limit($option.duration()?),
            "max_attempts" => $builder.max_attempts($option.number()?),
            "dead_letter_key" => $builder.dead_letter_key($option.text()?),
            "backoff" => $builder.backoff($option.duration()?),
            "backoff_max" => $builder.backoff_max($option.duration()?),
            "backlog_max" => $builder.backlog_max($option.number()?),
            "fair" if $option.value.is_instance_of::<PyBool>() => $builder.fair($option.flag()?),
            "fair" => $builder.fair_at_most($option.number()?),
            "rate" => $builder.rate(rate(&$option)?),
            "idle" => $builder.idle($option.duration()?),
            "when_full" => $builder
                .when_full($option.choice(&[("drop_oldest", WhenFull::DropOldest), ("reject", WhenFull::Reject)])?),
            _ => return Err($option.unexpected()),
        }
    };
}

impl Member {
    pub(crate) fn join(
        connection: Arc<Connection>,
        mut builder: broky_client::GroupBuilder,
        options: &Bound<'_, PyDict>,
    ) -> PyResult<Operation> {
        let mut keeps_alive = false;
        for option in keywords(options)? {
            builder = match option.name.as_str() {
                "keep_alive" => {
                    keeps_alive = option.flag()?;
                    builder
                }
                "credit" => builder.credit(option.number()?),
                "weight" => builder.weight(option.number()?),
                "name" => builder.name(option.text()?),
                "silence_timeout" => builder.silence_timeout(option.duration()?),
                _ => with_group_option!(builder, option),
            };
        }
        let runtime = connection.runtime;
        Ok(Operation::spawn(runtime, async move {
            let source = Source::new("group member", builder.await?);
            let membership = Arc::new(Membership { jobs: Mutex::default(), source, keeps_alive, connection });
            tokio::spawn(extend_running_jobs(Arc::downgrade(&membership)));
            Ok(Self(Guarded::new(runtime, membership)))
        }))
    }

    /// Reads from the member. `None` once it is closed.
    fn read<T>(&self, read: impl FnOnce(&GroupMember) -> T) -> Result<Option<T>, Failure> {
        self.0.with(|membership| membership.source.stream().as_ref().map(read))
    }
}

#[pymethods]
impl Member {
    /// The next job. Returns `None` if the caller must use `receive`.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let job = self.0.with(|membership| membership.source.take()?.map(|event| job(membership, event)).transpose());
        job??.to_python(py)
    }

    fn receive(&self, limit: Option<&Bound<'_, PyAny>>) -> PyResult<Operation> {
        let (membership, limit) = (self.0.with(Arc::clone)?, timeout(limit)?);
        Ok(Operation::local(self.0.runtime, async move { job(&membership, membership.source.next(limit).await?) }))
    }

    fn close(&self, release: bool) -> PyResult<Operation> {
        let member = self.0.with(|membership| membership.source.close())?;
        Ok(Operation::closing(self.0.runtime, async move {
            match member {
                Some(member) if release => member.release().await,
                Some(member) => member.leave().await,
                None => {}
            }
        }))
    }

    fn drain(&self) -> PyResult<()> {
        Ok(self.read(GroupMember::drain).map(drop)?)
    }

    fn set_credit(&self, credit: &Bound<'_, PyAny>) -> PyResult<()> {
        let option = Keyword::new("credit", credit);
        let credit = Some(option.number()?).filter(|it| *it > 0).ok_or_else(|| option.invalid("must be at least 1"))?;
        Ok(self.read(|member| member.set_credit(credit)).map(drop)?)
    }

    fn stop_credit(&self) -> PyResult<()> {
        Ok(self.read(GroupMember::stop_credit).map(drop)?)
    }

    fn use_reservations(&self) -> PyResult<()> {
        Ok(self.read(GroupMember::use_reservations).map(drop)?)
    }

    fn has_rate(&self) -> PyResult<bool> {
        Ok(self.read(GroupMember::has_rate)? == Some(true))
    }

    fn definition(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.read(GroupMember::definition)?.ok_or_else(|| Failure::closed("group member"))?.to_python(py)
    }

    fn address(&self) -> PyResult<Option<String>> {
        Ok(self.read(GroupMember::address)?.flatten())
    }

    fn outage(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.read(GroupMember::outage)?.flatten().to_python(py)
    }
}

impl Membership {
    pub(crate) fn has_ended(&self) -> bool {
        self.source.stream().as_ref().is_none_or(GroupMember::has_ended)
    }
}

/// Creates or updates a group.
pub(crate) fn change(
    connection: Arc<Connection>,
    mut builder: GroupChangeBuilder,
    options: &Bound<'_, PyDict>,
) -> PyResult<Operation> {
    for option in keywords(options)? {
        builder = with_group_option!(builder, option);
    }
    Ok(Operation::spawn(connection.runtime, async move {
        let _keeps_client_open = connection;
        Ok(builder.await?)
    }))
}

/// Reads the argument `to` of `seek_group`.
pub(crate) fn seek_target(to: &Bound<'_, PyAny>) -> PyResult<GroupSeek> {
    let option = Keyword::new("to", to);
    if to.is_instance_of::<PyString>() {
        return option.choice(&[("earliest", GroupSeek::Earliest), ("live", GroupSeek::Live)]);
    }
    if to.is_instance_of::<PyDateTime>() {
        return option.time().map(GroupSeek::Since);
    }
    option.duration().map(GroupSeek::Ago)
}

/// Reads the option `rate`. Infinity means no limit.
fn rate(option: &Keyword<'_>) -> PyResult<f64> {
    match option.value.extract::<f64>() {
        Ok(rate) if rate.is_nan() || rate < 0.0 => Err(option.invalid(&format!("must be zero or more, not {rate}"))),
        Ok(rate) if !option.value.is_instance_of::<PyBool>() => Ok(rate),
        Err(_) if option.text().is_ok_and(|text| text == "none") => Ok(f64::INFINITY),
        Ok(_) | Err(_) => Err(wrong_type("rate", "a number of jobs a second, or \"none\"", &option.value)),
    }
}

fn job(membership: &Arc<Membership>, event: Result<GroupEvent, GroupError>) -> Result<Taken, Failure> {
    match event? {
        GroupEvent::Message(message) => Ok(Taken::new(membership, message)),
        GroupEvent::Gap(gap) => {
            Err(membership.source.stream().as_mut().map_or_else(|| Loss::new(gap, []), |it| it.loss(gap)).into())
        }
    }
}

/// Extends the deadlines of the jobs that are kept alive, until the membership ends. This task needs no GIL, so it also
/// runs while a handler blocks the interpreter.
async fn extend_running_jobs(membership: Weak<Membership>) {
    while let Some(definition) = membership.upgrade().as_deref().and_then(extend_once) {
        tokio::time::sleep(EXTEND_INTERVAL_MAX.min(definition.ack_deadline() / 3)).await;
    }
}

fn extend_once(membership: &Membership) -> Option<GroupDefinition> {
    lock(&membership.jobs).extend_running();
    membership.source.stream().as_ref().filter(|member| !member.has_ended()).map(GroupMember::definition)
}
