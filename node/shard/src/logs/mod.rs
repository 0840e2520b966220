//! Committing: sealed blocks wait until the high watermarks of their vbuckets have passed their messages.

pub(crate) mod block;
pub(crate) mod kept;
pub(crate) mod open_block;
pub(crate) mod pending;
pub(crate) mod replies;
pub(crate) mod reserved;
pub(crate) mod writers;
