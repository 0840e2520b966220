//! The sessions (subscriptions) of readers: the cluster, filter and end of each session.
//!
//! Sessions are few compared to deliveries, and stay in memory. This module verifies that all records of a session come
//! from one process, in order. All other checks of readers rely on that.

use std::collections::BTreeMap;

use broky_proto::id::MapVersion;

use super::error::Fault;
use super::filter::{Filter, Filters};
use super::finding::{Finding, Findings, Origin};
use super::kind::Kind;
use super::names::{ClusterNo, FilterNo, Names, ReaderNo};
use crate::history::{CloseReason, Nanos, ReaderRole, SessionNumber};

/// The largest number of readers in a run.
pub(crate) const READERS_MAX: usize = 1 << 24;

/// The start position of a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Begin {
    /// The session does not resume an earlier one. It starts with new messages only, or with the oldest message.
    Anew,
    /// At the position at which the reader's previous session ended.
    Resume,
}

#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) filter: FilterNo,
    pub(crate) role: ReaderRole,
    pub(crate) begin: Begin,
    /// The node that the reader connects to, if known. For a dump of a node's log, the node that holds the log.
    pub(crate) node: Option<String>,
    /// The cluster that the session reads from. The checker takes the cluster id from the resume position or from the
    /// `confirmed` record. `None` while the session has neither.
    pub(crate) cluster: Option<ClusterNo>,
    pub(crate) subscribed: Nanos,
    pub(crate) closed: Option<(Nanos, CloseReason)>,
    pub(crate) origin: Origin,
    pub(crate) map_version: Option<MapVersion>,
}

/// Every session of a run.
#[derive(Default, Debug)]
pub(crate) struct Sessions {
    pub(crate) readers: Names,
    pub(crate) filters: Filters,
    by_reader: BTreeMap<(ReaderNo, SessionNumber), Session>,
}

impl Sessions {
    pub(crate) fn begin(
        &mut self,
        reader: &str,
        number: SessionNumber,
        filter: Filter,
        session: impl FnOnce(FilterNo) -> Session,
    ) -> Result<(), Fault> {
        let no = self.readers.number(reader, READERS_MAX).ok_or(Fault::TooManyNames(READERS_MAX))?;
        let session = session(self.filters.number(filter));
        match self.by_reader.insert((ReaderNo(no), number), session) {
            None => Ok(()),
            Some(_) => Err(Fault::SecondSubscribe { reader: reader.to_owned(), session: number.0 }),
        }
    }

    /// The session that a record belongs to.
    pub(crate) fn of_record(
        &mut self,
        reader: &str,
        number: SessionNumber,
        origin: Origin,
    ) -> Result<(ReaderNo, &mut Session), Fault> {
        let missing = || Fault::NoSubscribe { reader: reader.to_owned(), session: number.0 };
        let no = self.readers.find(reader).map(ReaderNo).ok_or_else(missing)?;
        let session = self.by_reader.get_mut(&(no, number)).ok_or_else(missing)?;
        if session.origin.source != origin.source {
            return Err(missing());
        }
        Ok((no, session))
    }

    pub(crate) fn session(&self, reader: ReaderNo, number: SessionNumber) -> Option<&Session> {
        self.by_reader.get(&(reader, number))
    }

    pub(crate) fn name(&self, reader: ReaderNo, number: SessionNumber) -> String {
        format!("session {number} of reader {}", self.readers.name(reader.0))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (ReaderNo, SessionNumber, &Session)> {
        self.by_reader.iter().map(|((reader, number), session)| (*reader, *number, session))
    }

    /// When and why a reader stopped reading, ignoring reconnects. For example, if sessions 2 and 3 resumed session 1,
    /// `number` 1 gives the end of session 3. `None` if the last of these sessions is still open.
    pub(crate) fn end_of_stretch(&self, reader: ReaderNo, number: SessionNumber) -> Option<(Nanos, CloseReason)> {
        let mut sessions = self.by_reader.range((reader, number)..=(reader, SessionNumber(u32::MAX)));
        let (_, first) = sessions.next()?;
        let resumed = sessions.map(|(_, session)| session).take_while(|session| session.begin == Begin::Resume);
        resumed.last().unwrap_or(first).closed
    }

    /// The readers with the role `Final` that have read the whole log. Such readers start when all faults are over.
    pub(crate) fn finals(&self) -> Vec<DoneFinal> {
        let finals = self.by_reader.iter().filter(|(_, session)| session.role == ReaderRole::Final);
        let everything = finals.filter(|(_, session)| {
            session.begin == Begin::Anew && self.filters.filter(session.filter).is_some_and(Filter::is_everything)
        });
        let done = everything.filter_map(|((reader, number), session)| {
            let (_, reason) = self.end_of_stretch(*reader, *number)?;
            let (cluster, origin) = (session.cluster?, session.origin);
            let final_reader = DoneFinal { cluster, subscribed: session.subscribed, origin };
            (reason == CloseReason::Done).then_some(final_reader)
        });
        done.collect()
    }
}

/// A reader with the role `Final` that has read the whole log. Such a reader starts when all faults are over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DoneFinal {
    pub(crate) cluster: ClusterNo,
    pub(crate) subscribed: Nanos,
    pub(crate) origin: Origin,
}

impl Session {
    /// Notes the version of the cluster map that the reader's node reported. Reports a violation if the session has
    /// already seen a higher version.
    pub(crate) fn see_map(&mut self, name: &str, version: MapVersion, at: Nanos, origin: Origin, all: &mut Findings) {
        if let Some(before) = self.map_version.filter(|before| *before > version) {
            let words = || format!("{name}: map version {version} after {before}");
            all.add(Kind::WentBack, at, || Finding::new(Kind::WentBack, at, words()).with("older", origin));
        }
        self.map_version = self.map_version.max(Some(version));
    }
}
