//! Tests of the tools that broky replaces.

mod fanout;
mod filebus;
mod kafka;
mod lbroker;
mod pubsub;
mod version;
