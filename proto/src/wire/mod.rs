//! Reads and extends encoded messages without decoding them.
//!
//! In protobuf, a repeated field is a sequence of tag, length and bytes. The broker scans each pushed message in place
//! ([`Fields::scan`]). It copies the client's bytes once into a block and appends the broker-assigned fields
//! ([`append_stored`]). That block *is* the log, the replication payload and the body of a `Delivery`. When a client
//! has set such a field too, the broker's value overrides it, because decoders use the last value of a field.
//!
//! If the scan accepts a message, a standard generated client in any language can decode it. So a faulty publisher
//! cannot break subscribers. For this reason the scan rejects protobuf groups, field numbers out of range, and known
//! fields with a wrong wire type. It also rejects overlong tags and lengths, and header names that are not UTF-8.
//! Unknown fields are kept unchanged.
//!
//! Source: <https://protobuf.dev/programming-guides/encoding/>.

mod message;
mod push;
mod reader;
mod stored;

pub use message::{Fields, Span};
pub use push::{Entry, Push, Rejected, scan_push};
pub use reader::WireError;
pub use stored::{
    Part, Stored, append_stored, delivered_messages, scan_delivery, stored_len, stored_len_max, stored_messages,
};
