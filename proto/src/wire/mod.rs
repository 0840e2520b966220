//! Reads encoded messages and appends fields to them, without decoding them.
//!
//! The broker validates each pushed message in place ([`Fields::scan`]). It copies the client's bytes once into a
//! block, and appends its own fields, such as the offset ([`append_stored`]). When the client has set such a field too,
//! the broker's value wins, because decoders use the last value of a field.
//!
//! In a block, each message follows a tag and a length. That is also protobuf's encoding of a repeated field. So the
//! same bytes serve as the log, the replication payload and the body of a `Delivery`.
//!
//! If the scan accepts a message, a standard generated client in any language can decode it. So a faulty publisher
//! cannot break subscribers. For this reason the scan rejects protobuf groups, field numbers out of range, and known
//! fields with a wrong wire type. It also rejects overlong tags and lengths, and header names that are not UTF-8.
//! Unknown fields are kept unchanged.
//!
//! Source: <https://protobuf.dev/programming-guides/encoding/>.

mod count;
mod headers;
mod message;
mod push;
mod reader;
mod replicated;
mod stored;
mod terms;

pub use count::Shape;
pub use headers::find_headers;
pub use message::{Fields, Span};
pub use push::{Entry, Push, Rejected, scan_push};
pub use reader::{WireError, delimited_fields};
pub use replicated::EncodedHeader;
pub(crate) use replicated::{TAG_BLOCK, scan_ack, scan_block};
pub use stored::{
    Part, Stored, TS_CLUSTER_LEN, append_moved, append_stored, delivered_messages, scan_delivery, stored_len,
    stored_len_max, stored_messages, stored_position,
};
pub use terms::Terms;
