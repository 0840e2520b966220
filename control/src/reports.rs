//! Lets nodes ask one another for reports, for example about their subscribers. This module only carries the bytes. The
//! crate `node` defines the questions and the reports.

use broky_proto::peer_v1 as pb;
use bytes::Bytes;

use super::{Client, Control, Pending, timing};

/// Answers a peer's question about this node. Returns `None` when there is no answer.
pub type Reporter = Box<dyn Fn(Bytes) -> Pending<'static, Option<Bytes>> + Send + Sync>;

impl Control {
    /// Sets the handler for questions of peers. Only the first call has an effect.
    pub fn answer_reports(&self, reporter: Reporter) {
        let _ = self.0.reporter.set(reporter);
    }

    /// Sends `question` to the node at `address`, and returns that node's report. `None` when the node does not answer.
    pub fn ask_report<'a>(&'a self, address: &'a str, question: Bytes) -> Pending<'a, Option<Bytes>> {
        Box::pin(async move {
            let request = pb::ReportRequest { question };
            let call = |mut client: Client| async move { client.report(request).await };
            match self.0.ask(address, timing::CALL, call).await {
                Ok(answer) => Some(answer.report).filter(|report| !report.is_empty()),
                Err(error) => {
                    tracing::debug!(address, %error, "a node does not report");
                    None
                }
            }
        })
    }
}
