//! `pubmsg` and `submsg`: publish and receive lines of text by topic. They replace programs with the same names that
//! use the devices in `/dev/baf`.
//!
//! Each line is a broky message, and the topic determines its key: the topic `news` has the key `baf.news`
//! ([`topics`]). So other broky clients can read and write a topic too. `pubmsg` locks its topic, so that each topic
//! has one publisher in the whole cluster ([`lock`]).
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
