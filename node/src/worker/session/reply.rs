//! A client's wait for the reply to its request.

use std::future::poll_fn;
use std::pin::pin;

use broky_proto::error::Refusal;
use broky_proto::request::{CORRELATION_ID, REPLY_TO};
use bytes::Bytes;

use super::subscribe::{READY_TIMEOUT, not_begun};
use super::{CallEnd, Session};
use crate::worker::replies::{Awaited, Replies, Reply};
use crate::worker::service::cut_off;

/// The place of one request in the worker's inbox.
pub(crate) struct ReplyCall {
    session: Session,
    end: CallEnd,
    awaited: Awaited,
}

impl Session {
    /// Prepares for the reply to a request. Push that request afterwards, with [`ReplyCall::headers`].
    ///
    /// # Errors
    /// The node stops, has no room, or cannot get replies now. The client can retry.
    pub(crate) async fn await_reply(&self) -> Result<ReplyCall, Refusal> {
        let mut end = self.call_end();
        let mut awaited = Replies::await_one(&self.worker)?;
        if self.is_cut_from(awaited.vbucket()) {
            return Err(self.dismiss(cut_off()));
        }
        if !awaited.has_begun() {
            let begun = tokio::time::timeout(READY_TIMEOUT, self.unless_ended(&mut end, awaited.begin()));
            Box::pin(begun).await.map_err(|_| not_begun())??;
        }
        Ok(ReplyCall { session: self.clone(), end, awaited })
    }

    async fn unless_ended<T>(
        &self,
        end: &mut CallEnd,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let mut work = pin!(work);
        let ended = poll_fn(|cx| {
            let done = work.as_mut().poll(cx);
            if done.is_pending() {
                end.check(cx)?;
            }
            done
        });
        ended.await.map_err(|refusal| self.dismiss(refusal))
    }
}

impl ReplyCall {
    /// The headers that lead the reply to this call.
    pub(crate) fn headers(&self) -> [(String, Bytes); 2] {
        let key = self.awaited.key().clone();
        let id = Bytes::from(self.awaited.id.to_string());
        [(REPLY_TO.to_owned(), key), (CORRELATION_ID.to_owned(), id)]
    }

    /// Waits for the first reply.
    ///
    /// # Errors
    /// The call has [ended](CallEnd), or the node has no room for the reply. A responder may have processed the request.
    pub(crate) async fn reply(&mut self) -> Result<Reply, Refusal> {
        self.session.unless_ended(&mut self.end, self.awaited.reply()).await
    }
}
