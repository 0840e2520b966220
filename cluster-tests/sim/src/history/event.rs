//! A record of the history: one JSON line with a time, an event's name, and the fields of that event.
//!
//! A line must begin with `t_ns` (the time) and `event` (the name). The hand-written deserializer then knows the
//! event's type before the other fields arrive, and reads them in one pass. A derived deserializer, with serde's `tag`
//! and `flatten`, would first copy the fields into a map. With `flatten`, it also could not reject unknown fields.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::audit::{AckSent, Append, ChainHash, HwAdvance, IncarnationStart, Meta, RoleChange, Truncate};
use super::group::{GroupDeliver, GroupGap, GroupJoin, GroupLeave, GroupSeek, GroupSettle};
use super::push::{PushFail, PushInvoke, PushOk, PushUnknown};
use super::read::{Advance, Close, Confirmed, Deliver, Gap, Heartbeat, Subscribe};
use super::run::{FileHead, Run};
use super::supervise::{Continue, End, Exit, Fault, Heal, Spawn, Stop};
use super::unit::Nanos;

/// One line of a history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Record<'a> {
    /// The moment of the event.
    pub t_ns: Nanos,
    /// The event and its fields.
    #[serde(flatten)]
    pub event: Event<'a>,
}

macro_rules! events {
    ($($(#[$doc:meta])* $name:ident($body:ty),)*) => {
        /// An event in a run.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize)]
        #[serde(tag = "event", rename_all = "snake_case")]
        pub enum Event<'a> {
            $($(#[$doc])* $name($body),)*
        }

        #[derive(Clone, Copy, Deserialize)]
        #[serde(rename_all = "snake_case")]
        enum EventName {
            $($name,)*
        }

        impl<'a> Event<'a> {
            fn deserialize_fields<'de: 'a, D: Deserializer<'de>>(
                name: EventName,
                fields: D,
            ) -> Result<Self, D::Error> {
                match name {
                    $(EventName::$name => Deserialize::deserialize(fields).map(Self::$name),)*
                }
            }
        }
    };
}

events! {
    /// The header of the run. It is the first record in one of the history files.
    Run(Run),
    /// Names the run that a file belongs to. Every file begins with this record, except the file that begins with
    /// `Run`.
    File(FileHead),
    /// A client pushes a message.
    PushInvoke(PushInvoke<'a>),
    /// A push is committed.
    PushOk(PushOk<'a>),
    /// A push was rejected.
    PushFail(PushFail<'a>),
    /// The outcome of a push is unknown.
    PushUnknown(PushUnknown<'a>),
    /// A reader opens a session.
    Subscribe(Subscribe),
    /// A node accepts a reader's session, and reports the positions at which the session starts.
    Confirmed(Confirmed),
    /// A reader got a message.
    Deliver(Deliver<'a>),
    /// The broker moved a reader's position forward without a delivery or a gap notice, for example past messages that
    /// do not match.
    Advance(Advance<'a>),
    /// A reader got a gap notice.
    Gap(Gap<'a>),
    /// A reader got a heartbeat from its node.
    Heartbeat(Heartbeat<'a>),
    /// A session ends.
    Close(Close),
    /// A client has joined a consumer group.
    GroupJoin(GroupJoin),
    /// A member of a group got a message.
    GroupDeliver(GroupDeliver<'a>),
    /// A member of a group settles a message.
    GroupSettle(GroupSettle<'a>),
    /// A member of a group got a gap notice.
    GroupGap(GroupGap<'a>),
    /// A membership in a group ends.
    GroupLeave(GroupLeave),
    /// An operator has moved the position of a group.
    GroupSeek(GroupSeek),
    /// A cluster registered a process.
    IncarnationStart(IncarnationStart),
    /// An entry of the control plane's raft log changed the state of a vbucket.
    Meta(Meta),
    /// A replica appended messages.
    Append(Append),
    /// A replica's high watermark rose.
    HwAdvance(HwAdvance),
    /// A replica truncated its log.
    Truncate(Truncate),
    /// A leader acknowledged a message.
    AckSent(AckSent),
    /// A replica changed its role.
    RoleChange(RoleChange),
    /// The hash of a replica's log.
    ChainHash(ChainHash),
    /// A process was started.
    Spawn(Spawn),
    /// A process ended.
    Exit(Exit),
    /// A process was paused.
    Stop(Stop),
    /// A paused process continues.
    Continue(Continue),
    /// The nemesis (the fault injector) started or ended a fault.
    Fault(Fault),
    /// All faults are over.
    Heal(Heal),
    /// The run is over.
    End(End),
}

impl<'de: 'a, 'a> Deserialize<'de> for Record<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Fields(PhantomData))
    }
}

struct Fields<'a>(PhantomData<&'a ()>);

impl<'de: 'a, 'a> Visitor<'de> for Fields<'a> {
    type Value = Record<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a record that begins with t_ns and event")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Record<'a>, A::Error> {
        expect_key(&mut map, "t_ns")?;
        let t_ns = map.next_value()?;
        expect_key(&mut map, "event")?;
        let name = map.next_value()?;
        let event = Event::deserialize_fields(name, MapAccessDeserializer::new(map))?;
        Ok(Record { t_ns, event })
    }
}

fn expect_key<'de, A: MapAccess<'de>>(map: &mut A, expected: &str) -> Result<(), A::Error> {
    match map.next_key::<&str>()? {
        Some(key) if key == expected => Ok(()),
        Some(key) => Err(A::Error::custom(format_args!("field {key:?} where {expected:?} has to be"))),
        None => Err(A::Error::custom(format_args!("field {expected:?} is missing"))),
    }
}

#[cfg(test)]
#[path = "event_tests.rs"]
mod tests;
