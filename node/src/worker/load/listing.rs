//! Lists the busiest connections of a worker.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ConnectionReport, LoadReport};
use crate::worker::connection::{Clients, Listed};

/// The connections that an operator asks for.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Debug)]
pub(crate) struct Selection {
    pub(crate) user: Option<String>,
    /// A part of the name or of the address.
    pub(crate) find: Option<String>,
    /// The most connections to list. With zero, the worker does not count them either.
    pub(crate) limit: usize,
}

impl Selection {
    fn contains(&self, connection: &Listed<'_>) -> bool {
        let has_text = |text: &str| {
            connection.label.name().contains(text) || connection.address.is_some_and(|it| it.to_string().contains(text))
        };
        self.user.as_deref().is_none_or(|user| connection.user.is_some_and(|it| it.is_called(user)))
            && self.find.as_deref().is_none_or(has_text)
    }
}

/// A report with only the connections. Among equally busy ones, the oldest come first.
pub(super) async fn list(clients: &Clients, selection: &Selection) -> LoadReport {
    if selection.limit == 0 {
        return LoadReport::default();
    }
    let mut selected = 0;
    let mut busiest = BTreeMap::new();
    let visit = |connection: Listed<'_>| {
        if !selection.contains(&connection) {
            return;
        }
        selected += 1;
        let counts = connection.gauge.recent();
        let rank = (Reverse(counts.received_bytes + counts.sent_bytes), connection.label.opened_at, selected);
        if busiest.len() >= selection.limit {
            let Some(last) = busiest.last_entry().filter(|last| rank < *last.key()) else { return };
            last.remove();
        }
        let seconds = clients.load.seconds();
        let report = ConnectionReport {
            id: connection.label.id.to_string(),
            node: String::new(),
            user: connection.user.map(|user| user.full_name().to_owned()),
            name: connection.label.name().to_owned(),
            address: connection.address,
            protocol: connection.label.protocol.map(|protocol| protocol.name().to_owned()),
            age_seconds: connection.label.opened_at.elapsed().as_secs_f64(),
            pushed_messages_per_second: counts.pushed_messages as f64 / seconds,
            received_bytes_per_second: counts.received_bytes as f64 / seconds,
            sent_bytes_per_second: counts.sent_bytes as f64 / seconds,
        };
        busiest.insert(rank, report);
    };
    clients.visit(visit).await;
    LoadReport { connections: busiest.into_values().collect(), selected, ..LoadReport::default() }
}
