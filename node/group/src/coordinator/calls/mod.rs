//! Serves the calls of members, and the calls on jobs. Each function borrows only the parts of a running group that it needs.

mod absences;
mod jobs;
pub(super) mod member;
mod notices;
mod orders;
mod pauses;
mod response;
mod seats;
mod trail;

pub(super) use self::absences::Absences;
pub(super) use self::jobs::JobCalls;
pub use self::member::farewell;
pub(super) use self::pauses::Pauses;
pub(super) use self::seats::Seats;
