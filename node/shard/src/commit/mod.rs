//! Committing: sealed blocks wait until the high watermarks of their vbuckets have passed their messages.

pub(crate) mod block;
pub(crate) mod pending;
