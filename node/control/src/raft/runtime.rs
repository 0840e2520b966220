//! The async runtime for openraft. It is tokio with three changes.
//!
//! openraft's periodic timer fires at the same moments as the *pulses*, the one-byte heartbeats of a stable cluster
//! ([`crate::liveness::pulse`]). That timer keeps running even while its ticks are disabled. If it fired between the
//! pulses, it would wake an idle node five more times a second.
//!
//! openraft's own timeouts of requests are so long that [`super::network`] always ends a request first. Only there do
//! the limits follow the peer's delay.
//!
//! The election timeout comes from [`crate::host`], so that a simulation can repeat it.

use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use raft_rand::SeedableRng as _;
use raft_rand::rngs::StdRng;
use tokio::time::{Instant, Sleep, Timeout};

use crate::peer::patience::EXTRA_MAX;
use crate::{host, timing};

#[derive(PartialEq, Eq, Default, Debug)]
pub(crate) struct RaftRuntime;

impl AsyncRuntime for RaftRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = StdRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiver<T: OptionalSend> = tokio::sync::oneshot::Receiver<T>;
    type OneshotReceiverError = tokio::sync::oneshot::error::RecvError;

    /// Sleeps until `deadline`, rounded down to the time of a pulse. So the thread wakes only once for both openraft's
    /// periodic timer and the pulse. In the pinned version of openraft, only that timer calls this function.
    fn sleep_until(deadline: Instant) -> Sleep {
        timing::until_pulse(deadline)
    }

    fn sleep(duration: Duration) -> Sleep {
        TokioRuntime::sleep(duration)
    }

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        // The network's limit applies twice: to the dial, and to the request.
        TokioRuntime::timeout((duration + EXTRA_MAX) * 2, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Instant, future: F) -> Timeout<F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        // A process that gets no random numbers has ended before it starts raft.
        StdRng::from_seed(host::random().unwrap_or_default())
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}
