//! The reason why a process is not in a cluster yet, as text for the log, `/readyz` and `broky status`.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::sync::lock;

/// The shortest time between two log lines that say why this process is in no cluster yet. When nodes start together,
/// the reason changes with each node that answers, and the log should not show every step.
const LOG_EVERY: Duration = Duration::from_secs(1);

/// The current reason why this process is in no cluster yet.
#[derive(Default)]
pub(crate) struct Waiting(Mutex<Reason>);

impl Waiting {
    /// Sets the reason why this process is in no cluster yet. Callers repeat this call, so that the reason stays
    /// current.
    pub(crate) fn set(&self, reason: impl Into<String>) {
        let reason = reason.into();
        if lock(&self.0).set(reason.clone(), Instant::now()) {
            tracing::info!(reason, "waiting");
        }
    }

    /// Sets a reason that usually ends within milliseconds. The log shows it only after [`repeat`](Self::repeat).
    pub(crate) fn set_silently(&self, reason: String) {
        lock(&self.0).text = reason;
    }

    /// Logs the current reason, unless the log already has it.
    pub(crate) fn repeat(&self) {
        self.set(self.reason());
    }

    pub(crate) fn reason(&self) -> String {
        lock(&self.0).text.clone()
    }
}

#[derive(Debug)]
struct Reason {
    text: String,
    logged: Option<(String, Instant)>,
}

impl Default for Reason {
    fn default() -> Self {
        Self { text: "starting".to_owned(), logged: None }
    }
}

impl Reason {
    /// Sets the reason. Returns whether the caller should log the reason.
    fn set(&mut self, text: String, now: Instant) -> bool {
        self.text = text;
        let is_news = self
            .logged
            .as_ref()
            .is_none_or(|(logged, at)| *logged != self.text && now.duration_since(*at) >= LOG_EVERY);
        if is_news {
            self.logged = Some((self.text.clone(), now));
        }
        is_news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reason_is_logged_once_and_not_while_it_flickers() {
        let (mut waiting, start) = (Reason::default(), Instant::now());
        assert!(waiting.set("a".to_owned(), start));
        assert!(!waiting.set("b".to_owned(), start + LOG_EVERY / 2));
        assert_eq!(waiting.text, "b");
        assert!(!waiting.set("a".to_owned(), start + LOG_EVERY * 2), "it is what was logged last");
        assert!(waiting.set("b".to_owned(), start + LOG_EVERY * 2));
    }
}
