//! The wishes of an operator: to find, disconnect and delete sessions, and to remove users.

use std::time::Duration;

use broky_proto::id::UserId;

use super::Host;
use super::clients::Client;
use crate::codec::Reason;
use crate::driver::{Context, Settings};
use crate::records::{ClientName, Number};
use crate::report::{Remedy, Selection, SessionReport};

/// The sessions of a removed user last this long, because a node can have read half a file.
pub(super) const REMOVAL_GRACE: Duration = Duration::from_secs(5);

impl Host {
    /// The number of each client from `first` on, with a report if it has a selected persistent session.
    pub(crate) fn reports(
        &self,
        first: Number,
        settings: &Settings,
        cluster_ns: i64,
        selection: &Selection,
    ) -> impl Iterator<Item = (Number, Option<SessionReport>)> {
        let report = move |client: &Client| {
            let offline = client.offline_for(cluster_ns);
            let key = client.session.filter(|_| selection.has(&client.record.name, offline))?;
            Some(SessionReport {
                offline_seconds: offline.map(|time| time.as_secs()),
                expires_in_seconds: offline.map(|time| client.expiry(settings).saturating_sub(time).as_secs()),
                ..self.hub.report(key, selection)
            })
        };
        self.clients.all.range(first..).map(move |(number, client)| (*number, report(client)))
    }

    /// Returns the number of sessions for which the remedy has an effect.
    pub(super) fn end_sessions(&mut self, cx: &mut Context<'_>, selection: &Selection, remedy: Remedy) -> usize {
        let cluster_ns = cx.node.cluster_ns();
        let selected = self.numbers_of(|client| {
            let offline = client.offline_for(cluster_ns);
            selection.has(&client.record.name, offline) && (remedy == Remedy::Delete || offline.is_none())
        });
        for number in &selected {
            self.end_session(cx, *number, remedy);
        }
        selected.len()
    }

    /// Starts the end of the sessions whose user is removed.
    pub(super) fn handle_users(&mut self, cx: &mut Context<'_>) {
        for number in self.numbers_of(|client| removed_for(cx, &client.record.name).is_some()) {
            self.review(cx, number);
        }
    }

    fn end_session(&mut self, cx: &mut Context<'_>, number: Number, remedy: Remedy) {
        let client = self.clients.at(number);
        if client.record.closed_ns.is_none() {
            client.end = Some((cx.now, Reason::ADMINISTRATIVE_ACTION));
            client.is_dismissed = true;
        }
        if remedy == Remedy::Delete {
            client.record.session_expiry_s = 0;
            self.store_client(number);
        }
        self.review(cx, number);
    }

    fn numbers_of(&self, is_meant: impl Fn(&Client) -> bool) -> Vec<Number> {
        self.clients.all.iter().filter(|(_, client)| is_meant(client)).map(|(number, _)| *number).collect()
    }
}

/// How long ago this node has seen the removal of a client's user.
pub(super) fn removed_for(cx: &Context<'_>, name: &ClientName) -> Option<Duration> {
    cx.node.cluster().removed_for((UserId(name.user_id), &name.user))
}
