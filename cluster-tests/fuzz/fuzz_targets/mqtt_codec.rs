//! One MQTT packet, through the codec alone. This tries far more inputs than the target with a whole broker.

#![no_main]

#[path = "../../../node/mqtt/tests/stub/mod.rs"]
#[expect(dead_code, reason = "this target needs no broker")]
mod stub;

libfuzzer_sys::fuzz_target!(|packet: &[u8]| stub::check_lengths(packet));
