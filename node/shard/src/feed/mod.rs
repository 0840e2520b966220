//! The turnover of the feed.

pub(crate) mod copied;
mod rounds;
