//! `pubmsg` and `submsg`: lines of text by topic, as with the `/dev/baf` devices that they replace.
//!
//! A topic is a key: the topic `news` has the key `baf.news` ([`topics`]). So every other client can read and write it
//! too. `pubmsg` locks its topic, so that each topic has one publisher in the whole cluster ([`lock`]).
//!
//! `submsg` writes whole lines, and a slow reader delays no other process. When lines are lost, `submsg` reports their
//! number on stderr and continues ([`backlog`], [`notices`]).

mod backlog;
mod lines;
mod lock;
mod notices;
mod publish;
mod subscribe;
mod topics;

pub(crate) use self::publish::publish;
pub(crate) use self::subscribe::subscribe;
