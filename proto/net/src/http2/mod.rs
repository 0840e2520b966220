//! HTTP/2 connections that carry messages, on the library h2.
//!
//! They differ from those of hyper in two ways, which slow and distant links need:
//!
//! - **Each received byte counts as life** ([`KeepAlive`]). hyper counts only the answer to its ping. On a slow link,
//!   that answer can wait behind megabytes of data.
//! - **The window of the streams grows with the link** ([`Window`]), and the window of the connection stays large.
//!   hyper's adaptive window makes both equal, so that one unread stream blocks all others.

mod body;
mod client;
mod keeper;
#[cfg(feature = "node")]
mod server;
#[cfg(test)]
#[cfg(feature = "node")]
mod tests;
mod traffic;
mod window;

pub use self::body::{Chunk, Received, send_body};
pub use self::client::{Caller, connect};
pub use self::keeper::{Broken, KeepAlive};
pub(crate) use self::keeper::{Keeper, Pings};
#[cfg(feature = "node")]
pub use self::server::{Call, Server, respond};
pub use self::traffic::Traffic;
pub use self::window::{Window, WindowBudget};
