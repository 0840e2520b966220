//! The memory and the stored form of sessions. All clients speak MQTT 3.1.1.

#![cfg(test)]

mod stub;

use self::stub::{World, end, play, run};

const CLEAN: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01a";
const PERSISTENT: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x00\0\0\0\x01a";

/// The script in which the first client sends these packets.
fn sends(packets: &[&[u8]]) -> Vec<u8> {
    let step = |bytes: &[u8]| [&[0, bytes.len().try_into().unwrap()], bytes].concat();
    packets.iter().flat_map(|packet| packet.chunks(255)).flat_map(step).collect()
}

/// Publishes with QoS 2, each with its own packet id.
fn exact_publishes(count: u16) -> Vec<u8> {
    (1..=count).flat_map(|id| [&b"\x34\x05\0\x01t"[..], &id.to_be_bytes()].concat()).collect()
}

fn pubrecs([received, ..]: [Vec<u8>; 4]) -> usize {
    received.chunks(4).filter(|packet| packet[0] == 0x50).count()
}

#[test]
fn withheld_pubrels_count_as_memory() {
    for connect in [CLEAN, PERSISTENT] {
        let mut world = World::new(b"");
        run(&mut world, &sends(&[connect, &exact_publishes(1_000)]));
        assert!(world.broker.stats().heap_bytes > 8_000, "{:?}", world.broker.stats());
    }
}

#[test]
fn only_a_full_node_limits_withheld_pubrels_to_the_window() {
    for connect in [CLEAN, PERSISTENT] {
        let publishes = sends(&[&exact_publishes(256), &exact_publishes(1_000)[7 * 256..]]);
        assert_eq!(pubrecs(play(&[&*sends(&[connect]), &publishes].concat())), 1_000);
        let mut world = World::new(b"");
        run(&mut world, &sends(&[connect]));
        world.node.used_bytes = 1 << 30;
        run(&mut world, &publishes);
        assert_eq!(pubrecs(end(world)), 256);
    }
}

#[test]
fn new_host_resends_only_the_unacknowledged_messages_of_a_record() {
    let publishes =
        |first, ids: std::ops::Range<u8>| -> Vec<u8> { ids.flat_map(|id| [first, 6, 0, 1, b't', 0, id, id]).collect() };
    let before =
        sends(&[PERSISTENT, b"\x82\x06\0\x01\0\x01t\x01", &publishes(0x32, 1..9), b"\x40\x02\0\x01\x40\x02\0\x03"]);
    let [received, ..] = play(&[&*before, &[4, 0, 12, 0], &sends(&[PERSISTENT])].concat());
    let expected = [vec![0x20, 2, 1, 0], publishes(0x3a, 2..3), publishes(0x3a, 4..9)].concat();
    assert!(received.ends_with(&expected), "{received:02x?}");
}

/// The file must never change. Its client has subscribed to `t`, and has published `one` with QoS 2 and `two` with QoS 1. It
/// has answered nothing, and its connection has broken with a will.
#[test]
fn session_continues_from_records_of_version_1() {
    let mut world = World::new(include_bytes!("records-1.bin"));
    world.node.log.resize(3, bytes::Bytes::new());
    // The stub always has the same incarnation, so the host would take its first connection for the stored one.
    run(&mut world, b"\x01\x0f\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01b");
    run(&mut world, &sends(&[PERSISTENT, b"\x3c\x08\0\x01t\0\x07one", b"\x30\x06\0\x01tnew"]));
    let expected: [&[u8]; 6] = [
        b"\x20\x02\x01\0",
        b"\x3c\x08\0\x01t\0\x01one",
        b"\x3a\x08\0\x01t\0\x02two",
        b"\x32\x09\0\x01t\0\x03will",
        b"\x50\x02\0\x07",
        b"\x30\x06\0\x01tnew",
    ];
    assert_eq!(end(world)[0], expected.concat());
}
