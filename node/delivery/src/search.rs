//! Finds a reader's messages in a block by checking each message.
//!
//! A block can hold thousands of messages, so a search can take several polls. It collects the wanted messages until
//! the block ends. So a reader that wants all of them still gets the block's own bytes.
//!
//! A search also pauses when it has found more messages than the reader's credit allows. So it reads each message once,
//! and a reader that waits for credit keeps almost no memory.

use broky_proto::frame::PREFIX_LEN;
use broky_proto::wire::{Fields, stored_messages};

use crate::blocks::{Block, BlockSeq};
use crate::interest::Interest;
use crate::matching::Piece;
use crate::subscription::WantsAt;
use crate::work::Work;

/// The progress of one reader in one block.
#[derive(Debug)]
pub(crate) struct BlockSearch {
    pub(crate) seq: BlockSeq,
    /// The number of messages that the block had at the start of the search.
    messages: u32,
    /// The position of the first unchecked message in [`Block::framed`].
    next: usize,
    /// The wanted messages before `next` that the reader has not received.
    found: Vec<Piece>,
}

impl BlockSearch {
    pub(crate) fn new(seq: BlockSeq, block: &Block) -> Self {
        Self { seq, messages: block.messages, next: PREFIX_LEN, found: Vec::new() }
    }

    /// False after an eviction has thinned the block, and so moved its messages.
    pub(crate) fn fits(&self, block: &Block) -> bool {
        self.messages == block.messages
    }

    /// Continues until the block ends, or more than `allowed` messages are found. Returns false if the step ends before.
    pub(crate) fn advance(
        &mut self,
        block: &Block,
        interest: &Interest,
        wants: Option<WantsAt<'_>>,
        allowed: usize,
        work: &mut Work,
    ) -> bool {
        let first = self.next;
        let mut scratch = Vec::new();
        #[expect(clippy::indexing_slicing, reason = "the prefix or a message of this block ends there")]
        for (span, message) in stored_messages(&block.framed[first..]).flatten() {
            if self.found.len() > allowed {
                break;
            }
            if work.is_enough() {
                return false;
            }
            work.count_messages(1);
            let start = self.next;
            self.next = first + (span.start + span.len) as usize;
            // Messages are validated when they are pushed, so this does not fail.
            let Ok(fields) = Fields::scan(message) else { continue };
            if interest.wants(message, &fields, &mut scratch) && wants.is_none_or(|wants| wants.wants(&fields)) {
                #[expect(clippy::cast_possible_truncation, reason = "positions inside a block")]
                self.found.push(Piece { start: start as u32, len: (self.next - start) as u32 });
            }
        }
        true
    }

    pub(crate) fn found(&self) -> &[Piece] {
        &self.found
    }

    /// Forgets the first found messages, and frees their memory.
    pub(crate) fn note_sent(&mut self, messages: u32) {
        self.found = self.found.split_off(messages as usize);
    }
}
