//! The link from a leader to one follower, for all vbuckets that the two share.
//!
//! - [`Session`] numbers the frames, and knows the stage of each vbucket on the link.
//! - `flow` measures the link, and sets its window.
//! - [`Strain`] decides whether a follower is too slow.
//! - [`PathChoice`] and [`PathMerge`] keep the order when small frames take the connection that all shards share.
//! - [`Followers`] outlives the links. It finds the followers that are out of sync.
//!
//! The crate `shard` builds the frames, because they hold the bytes of messages.

mod flow;
mod followers;
mod notice;
mod paths;
mod sessions;
mod strain;

pub use self::followers::{Followers, LAG_MAX, PING_PERIOD, PROPOSE_AGAIN, Round};
pub use self::notice::{DepartureReason, LinkNotice};
pub use self::paths::{Path, PathChoice, PathMerge};
pub use self::sessions::{CHUNK_BYTES_MAX, Ends, Lacking, Notices, Pass, Session, Stage, Turn};
pub use self::strain::{SLOW_RATE, STRAIN_PERIOD, Strain};
