//! Notes on stderr when a message has a delay, a due time or a priority, and no group reads its key.
//!
//! Only groups act on these terms. Without a group, the push succeeds, and the job never runs.

use std::time::Duration;

use broky_client::{AsMessage, Client};
use broky_proto::v1::Message;
use broky_shell::printable::printable;
use broky_shell::say;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The command asks about this many keys, because each question goes to all nodes.
const KEYS_MAX: usize = 16;
/// After the last outcome, the command waits at most this long for the answers.
const PATIENCE: Duration = Duration::from_secs(2);

/// Asks about the keys in the background, until one has no group.
pub(super) struct Unread {
    /// The keys and key_partitions that it has asked about.
    known: Vec<(Bytes, Bytes)>,
    /// [`KEYS_MAX`] bounds this queue.
    questions: Option<mpsc::UnboundedSender<(Bytes, Bytes)>>,
    task: JoinHandle<()>,
}

impl Unread {
    pub(super) fn start(client: Client) -> Self {
        let (questions, mut asked) = mpsc::unbounded_channel::<(Bytes, Bytes)>();
        let task = tokio::spawn(async move {
            while let Some((key, key_partition)) = asked.recv().await {
                if client.lacks_group(key.clone(), key_partition).await {
                    return say!(
                        "broky: note: no group reads the key {}, so its delay or priority has no effect, and no worker \
                         gets the message; create the group first, or use `broky enqueue`",
                        printable(&key)
                    );
                }
            }
        });
        Self { known: Vec::new(), questions: Some(questions), task }
    }

    pub(super) fn check(&mut self, message: &impl AsMessage) {
        let terms = message.terms();
        let message = message.as_message();
        let is_known =
            |(key, key_partition): &(Bytes, Bytes)| key == message.key && key_partition == message.key_partition;
        if terms.is_empty() || self.known.len() >= KEYS_MAX || self.known.iter().any(is_known) {
            return;
        }
        if Message::decode(terms).is_ok_and(|it| it.delay_ms > 0 || it.due_ms > 0 || it.priority > 0) {
            let keys = (Bytes::copy_from_slice(message.key), Bytes::copy_from_slice(message.key_partition));
            self.known.push(keys.clone());
            // The send fails after the note.
            let _ = self.questions.as_ref().map(|questions| questions.send(keys));
        }
    }

    /// Waits a moment for the open questions.
    pub(super) async fn finish(&mut self) {
        self.questions = None;
        let _ = tokio::time::timeout(PATIENCE, &mut self.task).await;
    }
}
