//! The format of a *history*: the actions and observations of all processes in one test run, as readable JSON lines.
//! [`crate::check`] judges the history.
//!
//! The format follows Jepsen: operations have an invocation and one of three outcomes, and readers record their
//! observations without any correction.
//!
//! A history can have several files, for example one for the producers, one for each reader, and one for each process
//! of a node. Another file records the starts and stops of nodes, and the injected faults. All files use one clock
//! (`CLOCK_MONOTONIC`, or the simulator's), so their records can be compared.
//!
//! One file begins with the [`Run`] header, and each other file with a [`FileHead`]. Both name the run, so the checker
//! notices a file that belongs to another run.
//!
//! A line begins with `t_ns` and `event`, in this order. Then the fields of the event follow. An unknown field is an
//! error: a checker that ignores it could pass a broken run.
//!
//! The order of one reader's records does not depend on the clock. The reader's subscriptions (*sessions*) have rising
//! numbers, and one process writes all records of a session, in the order of the events.

mod audit;
mod error;
mod event;
mod group;
mod push;
mod read;
mod reader;
mod run;
mod supervise;
mod unit;
mod writer;

pub use self::audit::{AckSent, Append, ChainHash, HwAdvance, IncarnationStart, Meta, Role, RoleChange, Truncate};
pub use self::error::HistoryError;
pub use self::event::{Event, Record};
pub use self::group::{
    Decision, GroupDeliver, GroupGap, GroupJoin, GroupLeave, GroupSeek, GroupSettle, GroupStart, LeaveReason,
};
pub use self::push::{Position, PushFail, PushInvoke, PushOk, PushUnknown};
pub use self::read::{
    Advance, Close, CloseReason, Confirmed, Cursor, Deliver, Gap, GapReason, Heartbeat, ReaderRole, Start, Subscribe,
};
pub use self::reader::{HistoryReader, Line};
pub use self::run::{Expectations, FileHead, Run};
pub use self::supervise::{Continue, End, Exit, Fault, FaultOutcome, FaultPhase, Heal, Spawn, Stop};
pub use self::unit::{Hash64, HexBytes, Nanos, Pid, SessionNumber};
pub use self::writer::{HistoryWriter, encode};
