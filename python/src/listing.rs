//! Converts the selections and the pages of a group's jobs.

use std::time::UNIX_EPOCH;

use broky_client::{Job, JobId, JobPage, JobState, Jobs};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::convert::{ToPython, record};
use crate::options::keywords;

pub(crate) const PAGE_JOBS: u32 = 1_000;

pub(crate) fn select(mut jobs: Jobs, options: &Bound<'_, PyDict>) -> PyResult<Jobs> {
    let mut states: Vec<_> = JobState::ALL.iter().map(|state| (state.name(), *state)).collect();
    states.push(("scheduled", JobState::Delayed));
    for option in keywords(options)? {
        jobs = match option.name.as_str() {
            "state" => jobs.state(option.choice(&states)?),
            "id" => jobs.only(job_id(option.text()?)?),
            "stale" if option.flag()? => jobs.stale(),
            "stale" => jobs,
            _ => return Err(option.unexpected()),
        };
    }
    Ok(jobs)
}

pub(crate) fn job_id(text: String) -> PyResult<JobId> {
    text.parse().map_err(|error| PyValueError::new_err(format!("{error}, not {text:?}")))
}

impl ToPython for JobPage {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        (self.jobs.to_python(py)?, self.next.map(|id| id.to_string())).into_py_any(py)
    }
}

impl ToPython for Job {
    fn to_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let Self { id, state, message, attempt, error, due_in, member, failed_by, failed_at, .. } = self;
        let info = record(
            py,
            "JobInfo",
            (
                id.to_string(),
                state.name(),
                message.to_python(py)?,
                attempt,
                error,
                due_in.map(|it| it.as_secs_f64()),
                member,
            ),
        )?;
        if let Some(since) = failed_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok()) {
            info.setattr(py, "failed_by", failed_by)?;
            info.setattr(py, "failed_at", record(py, "utc_time", (since.as_millis(),))?)?;
        }
        Ok(info)
    }
}
