//! The flags of the commands in `cli/src` and `cli/tools`, one module for each command.
//!
//! The code that clap derives is large, and runs once in a process. So a release does not optimize this crate. A function
//! that runs for each message needs `#[inline]`: then its caller's crate compiles it.

#![expect(missing_docs, reason = "clap would show the comment of a type as a help text")]

pub mod backup;
pub mod bench;
pub mod chaos;
pub mod demo;
pub mod enqueue;
pub mod fanout;
pub mod filebus;
pub mod kafka;
pub mod lbroker;
pub mod placeholders;
pub mod pubsub;
pub mod push;
pub mod reply;
pub mod request;
pub mod serve;
pub mod sub;
pub mod verify;
pub mod work;

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;

/// Converts command-line arguments, such as patterns, to `Bytes`.
pub fn bytes(texts: &[OsString]) -> Vec<Bytes> {
    texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect()
}
