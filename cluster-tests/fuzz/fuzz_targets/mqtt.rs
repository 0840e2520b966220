//! The bytes of MQTT clients, through the codec and a whole broker. `stub::play` describes the input.

#![no_main]

#[path = "../../../node/mqtt/tests/stub/mod.rs"]
mod stub;

libfuzzer_sys::fuzz_target!(|script: &[u8]| drop(stub::play(script)));
