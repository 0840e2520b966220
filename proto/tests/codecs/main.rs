//! Tests of the encodings, and of the generated protobuf code.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a failure here fails the test")]

mod frames;
mod generated;
mod peer;
mod wire;
