//! [`Opener`] prepares a subscription, with settings that few programs need.

use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;

use broky_proto::v1;

use super::error::SubscribeError;
use super::options::{ResumeToken, SubscribeOptions};
use super::{Start, Subscription};
use crate::client::Shared;
use crate::transport::{ConnectError, Dialing};

/// The builder that `Client::subscription` returns. Await the builder to open the subscription.
///
/// ```no_run
/// # async fn example(client: broky_client::Client) -> Result<(), broky_client::SubscribeError> {
/// use broky_client::SubscribeOptions;
/// let orders = client.subscription(SubscribeOptions::new(["orders.*"])).name("billing").await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is opened before it is awaited"]
pub struct Opener {
    pub(super) shared: Arc<Shared>,
    pub(super) options: SubscribeOptions,
    pub(super) name: String,
    pub(super) until: Option<ResumeToken>,
    /// `None` unless the subscription starts with the retained values.
    pub(super) latest: Option<v1::Latest>,
    pub(super) freshness: Freshness,
    pub(super) dialing: Dialing,
}

/// Whether a node must have all acknowledged messages before it begins a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Freshness {
    /// Only for [`Opener::all_values`].
    ByStart,
    Current,
    Stale,
}

impl Opener {
    pub(crate) fn new(shared: Arc<Shared>, options: SubscribeOptions) -> Self {
        Self {
            name: shared.pool.name().as_str().to_owned(),
            shared,
            options,
            until: None,
            latest: None,
            freshness: Freshness::ByStart,
            dialing: Dialing::Shared,
        }
    }

    /// Selects the connections that may carry the subscription.
    pub(crate) fn dialing(self, dialing: Dialing) -> Self {
        Self { dialing, ..self }
    }

    /// Sets the name that `broky subscribers` shows to operators. Default: the client's name. The name has no other
    /// effect, and several subscriptions may have the same name.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets where the subscription starts.
    pub fn start(mut self, start: Start) -> Self {
        self.options.start = start;
        self
    }

    /// Starts with the retained value of each matching key: the last message that was pushed with `retain`. The
    /// subscription then continues with live messages. No message is skipped or repeated at the switch. The start
    /// position in the options is ignored.
    ///
    /// `MessageView::is_retained` distinguishes retained values from live messages, and `Batch::has_latest` marks the
    /// end of the values. When the stream breaks before that end, the subscription delivers all retained values again.
    pub fn latest(mut self) -> Self {
        self.latest = Some(v1::Latest::default());
        self
    }

    /// Like [`Opener::latest`], for a program that reads only up to `Batch::has_latest`. Every key comes before that
    /// end, also when its value is replaced meanwhile. Such a key can come more than once.
    ///
    /// The values include every write that was acknowledged before the subscription was opened. A node that cannot confirm
    /// that refuses the subscription: see [`Opener::stale`].
    pub fn all_values(mut self) -> Self {
        self.latest = Some(v1::Latest { all_keys: true, only_values: false });
        self
    }

    /// Like [`Opener::all_values`], but the subscription ends with the last value, and has no resume token. A short list then
    /// takes a fraction of the time.
    pub fn only_values(mut self) -> Self {
        self.latest = Some(v1::Latest { all_keys: true, only_values: true });
        self
    }

    /// Accepts values that may be old, for [`Opener::all_values`] and [`Opener::until_now`]. Any in-sync copy then answers,
    /// also at a node that is cut off from the cluster.
    pub fn stale(mut self) -> Self {
        self.freshness = Freshness::Stale;
        self
    }

    /// Lets the subscription begin only when the node has every message that was acknowledged before.
    #[doc(hidden)]
    pub fn current(mut self) -> Self {
        self.freshness = Freshness::Current;
        self
    }

    /// Makes the subscription end after the last message before the position `end`. The token may come from any
    /// subscription. If the token has no position for a vbucket, the subscription skips that vbucket.
    pub fn until(mut self, end: ResumeToken) -> Self {
        self.until = Some(end);
        self
    }

    /// Makes the subscription end at the current high watermark of each vbucket. It then delivers only messages that
    /// are already committed. If none of them matches, the subscription ends without a message.
    ///
    /// After [`Opener::latest`], that includes every write that was acknowledged before this call, unless [`Opener::stale`] is set.
    pub async fn until_now(self) -> Result<Self, SubscribeError> {
        let options = self.options.clone().start(Start::Live).credit(1);
        let is_current = self.latest.is_some() && self.freshness != Freshness::Stale;
        let freshness = if is_current { Freshness::Current } else { Freshness::Stale };
        let live = Self { freshness, ..Self::new(Arc::clone(&self.shared), options).name(self.name.clone()) }.await?;
        let end = live.resume_token();
        Ok(Self { until: end, ..self })
    }
}

impl IntoFuture for Opener {
    type Output = Result<Subscription, SubscribeError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if self.shared.is_closed() {
                return Err(SubscribeError::Connect(ConnectError::Closed));
            }
            Subscription::open(self).await
        })
    }
}
