//! Lets nodes ask one another for reports, for example about their subscribers. This module only carries the bytes. The
//! crate `node` defines the questions and the reports.

use broky_proto::peer_v1 as pb;
use bytes::Bytes;

use crate::host::BoxFuture;
use crate::parts::{Control, Reporter};
use crate::peer::Client;
use crate::timing;

impl Control {
    /// Sets the handler that answers when a peer calls [`Control::ask_report`]. Once a handler is set, later calls have
    /// no effect.
    pub fn answer_reports(&self, reporter: Reporter) {
        let _ = self.0.reporter.set(reporter);
    }

    /// Asks the node at `address` for a report, such as a list of its subscribers. `question` is the encoded request.
    /// Returns the encoded report, or `None` when the node does not answer.
    pub fn ask_report<'a>(&'a self, address: &'a str, question: Bytes) -> BoxFuture<'a, Option<Bytes>> {
        Box::pin(async move {
            let request = pb::ReportRequest { question };
            let call = |mut client: Client| async move { client.report(request).await };
            match self.0.peers.ask(address, timing::CALL, call).await {
                Ok(answer) => Some(answer.report).filter(|report| !report.is_empty()),
                Err(error) => {
                    tracing::debug!(address, %error, "a node does not report");
                    None
                }
            }
        })
    }
}
