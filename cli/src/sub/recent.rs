//! `sub --last N`: the newest messages in memory.
//!
//! The nodes have no index to find them. So the command reads all matching messages that the nodes have in memory, up
//! to the message that is the newest when the command starts. It keeps the last N of them, in their output format.

use std::collections::VecDeque;

use broky_client::{Opener, ResumeToken, Start, SubscribeError};

use super::args::Format;
use super::format::write_message;

/// The last messages, each in its output format, and the position after them.
pub(super) struct Recent {
    pub(super) messages: VecDeque<Vec<u8>>,
    pub(super) end: Option<ResumeToken>,
}

impl Recent {
    /// Reads all matching messages that the nodes hold, and keeps the last `count`. Ignores the start position of
    /// `opener`.
    pub(super) async fn read(opener: Opener, count: u32, format: &Format) -> Result<Self, SubscribeError> {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let mut subscription = opener.start(Start::Earliest).until_now().await?.await?;
        let mut messages = VecDeque::new();
        while let Some(batch) = subscription.next_batch().await {
            let batch = batch?;
            let skipped = batch.len().saturating_sub(count);
            for message in batch.messages().skip(skipped) {
                if messages.len() >= count {
                    messages.pop_front();
                }
                let mut text = Vec::new();
                // Writing to a vector cannot fail.
                let _ = write_message(&mut text, format, &message, None);
                messages.push_back(text);
            }
        }
        messages.truncate(count);
        Ok(Self { messages, end: subscription.resume_token() })
    }
}
