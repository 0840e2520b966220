//! The command line of broky: the flags of all commands and tools, with their parsers and help texts.
//!
//! [`read`] parses the flags and the environment into [`Args`]. The crates `cli`, `ops` and `tools` run the commands.
//!
//! **Invariant:** no code here runs per message. So a build need not optimize the large code that clap derives.

#![expect(missing_docs, reason = "clap turns doc comments into help text, so items without help text have none")]

pub mod admin;
pub mod bench;
pub mod cert;
mod commands;
pub mod demo;
pub mod fanout;
pub mod filebus;
pub mod kafka;
pub mod lbroker;
pub mod manual;
pub mod pubsub;
pub mod push;
pub mod reply;
pub mod request;
pub mod serve;
mod settings;
pub mod sub;
pub mod template;
mod time;
pub mod tools;

pub use commands::{Args, Command, TlsArgs};
pub use settings::read;
