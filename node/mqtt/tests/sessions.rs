//! Sessions: their memory, their stored form, packets out of order, and takeovers. Clients speak MQTT 3.1.1, unless a
//! test needs reason codes.

#![cfg(test)]

mod stub;

use broky_mqtt::codec::decode_connect;
use broky_mqtt::{Action, Note};

use self::stub::{Anyone, World, end, play, run};

const CLEAN: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01a";
const PERSISTENT: &[u8] = b"\x10\x0d\0\x04MQTT\x04\x00\0\0\0\x01a";
const CLEAN_V5: &[u8] = b"\x10\x0e\0\x04MQTT\x05\x02\0\0\0\0\x01a";
const PERSISTENT_V5: &[u8] = b"\x10\x13\0\x04MQTT\x05\x00\0\0\x05\x11\0\0\0\x64\0\x01a";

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
fn full_memory_costs_a_slow_client_no_retained_value() {
    let takes_one = b"\x10\x11\0\x04MQTT\x05\x02\0\0\x03\x21\0\x01\0\x01a";
    let stays_and_takes_one = b"\x10\x16\0\x04MQTT\x05\x00\0\0\x08\x11\0\0\0\x64\x21\0\x01\0\x01a";
    // The stub delivers its values in the order of their keys.
    let value = |first: u8, number: u8| {
        [&[first, 0xf7, 0x03, 0, 2, b't', b'A' + number, 0, number, 0][..], &[number; 496]].concat()
    };
    for connect in [&takes_one[..], stays_and_takes_one] {
        let mut world = World::new(b"");
        run(&mut world, &sends(&[connect]));
        (1..=40).for_each(|number| run(&mut world, &sends(&[&value(0x33, number)])));
        run(&mut world, &sends(&[b"\x82\x07\0\x01\0\0\x01+\x01"]));
        assert!(world.broker.stats().heap_bytes > 20_000);
        world.node.used_bytes = 1 << 30;
        run(&mut world, &[8, 1, 8, 1, 8, 1]);
        assert!(world.broker.stats().heap_bytes < 15_000, "{:?}", world.broker.stats());
        (1..=40).for_each(|id| run(&mut world, &sends(&[&[0x40, 2, 0, id]])));
        let expected: Vec<u8> = (2..=40).flat_map(|number| value(0x33, number)).collect();
        assert!(world.broker.stats().lost_messages.iter().all(|count| *count == 0), "{:?}", world.broker.stats());
        assert!(end(world)[0].ends_with(&expected));
    }
}

#[test]
fn publish_beyond_the_receive_maximum_ends_the_connection() {
    let publishes: Vec<_> =
        (1..=257_u16).map(|id| [&b"\x34\x06\0\x01t"[..], &id.to_be_bytes(), &[0]].concat()).collect();
    let pubrecs = (1..=256_u16).flat_map(|id| [[0x50, 2], id.to_be_bytes()]).flatten();
    let expected: Vec<u8> = pubrecs.chain(*b"\xe0\x01\x93").collect();
    for connect in [CLEAN_V5, PERSISTENT_V5] {
        let [received, ..] = play(&sends(&[connect, &publishes[..256].concat(), &publishes[256]]));
        assert!(received.ends_with(&expected), "{received:02x?}");
    }
}

#[test]
fn steps_with_an_unknown_id_do_not_end_the_connection() {
    // For a persistent session, the node itself repeats a PUBREL after a failover. So an unknown id is no error.
    for (connect, pubcomp) in [(CLEAN_V5, &b"\x70\x03\0\x09\x92"[..]), (PERSISTENT_V5, b"\x70\x02\0\x09")] {
        let [received, ..] = play(&sends(&[connect, b"\x40\x02\0\x09", b"\x50\x02\0\x09", b"\x62\x02\0\x09"]));
        let after_connack = &received[2 + usize::from(received[1])..];
        assert_eq!(after_connack, [b"\x62\x03\0\x09\x92", pubcomp].concat());
    }
}

#[test]
fn pubcomp_for_a_delivery_with_qos_1_ends_the_connection() {
    for connect in [CLEAN_V5, PERSISTENT_V5] {
        let subscribe = b"\x82\x07\0\x01\0\0\x01t\x01";
        let [received, ..] = play(&sends(&[connect, subscribe, b"\x32\x06\0\x01t\0\x07\0", b"\x70\x02\0\x01"]));
        assert!(received.ends_with(b"\xe0\x01\x82"), "{received:02x?}");
    }
}

#[test]
fn sixth_quick_takeover_waits_a_second_and_is_logged() {
    let with_will = b"\x10\x14\0\x04MQTT\x05\x06\0\0\0\0\x01a\0\0\x01t\0\0";
    let mut world = World::new(b"");
    for client in [0, 1, 0, 1, 0, 1, 0] {
        assert!(!world.notes.iter().any(|note| matches!(note, Note::SameId(_))));
        run(&mut world, &[&[client, with_will.len().try_into().unwrap()], &with_will[..]].concat());
    }
    assert_eq!(world.broker.stats().wills, 5);
    assert!(world.notes.iter().any(|note| matches!(note, Note::SameId(id) if id == "a")), "{:?}", world.notes);
    run(&mut world, &[8, 1]);
    assert_eq!(world.broker.stats().wills, 6);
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

#[test]
fn hosts_share_one_body_through_a_failover_until_the_last_acknowledgement() {
    let of = |client: u8, bytes: &[u8]| [&[client, bytes.len().try_into().unwrap()], bytes].concat();
    let connect = |client: u8| of(client, &[&PERSISTENT[..14], &[b'a' + client]].concat());
    let mut world = World::new(b"");
    for client in 1..4 {
        run(&mut world, &[connect(client), of(client, b"\x82\x06\0\x01\0\x01t\x01"), vec![4 + client, 0]].concat());
    }
    let publish = [&b"\x32\xfc\x07\0\x01t\0\x01"[..], &[7; 1_015]].concat();
    // The pause empties the cache, so the hosts of the next epoch must fetch the body.
    run(&mut world, &[&*sends(&[CLEAN, &publish]), &[8, 3, 12, 0, 8, 1]].concat());
    assert!(world.broker.stats().body_references > 1);
    for client in 1..4 {
        assert_eq!(world.broker.stats().stored_bodies, 1);
        run(&mut world, &[connect(client), vec![8, 1], of(client, b"\x40\x02\0\x01"), vec![8, 1]].concat());
    }
    assert_eq!(world.broker.stats().stored_bodies, 0);
    assert!(end(world)[1..].iter().all(|received| received.ends_with(&publish)));
}

/// A world with this many connections, each with a will.
fn crowd(count: u64) -> World {
    let mut world = World::new(b"");
    for number in 0..count {
        let packet = format!("\x10\x15\0\x04MQTT\x04\x06\0\0\0\x04{number:04}\0\x01t\0\0");
        let (connect, _) = decode_connect(packet.as_bytes()).unwrap().unwrap();
        world.broker.connect(&world.node, &connect, Box::new(Anyone), [number.into(); 2]);
    }
    run(&mut world, &[8, 0]);
    world
}

#[test]
fn map_checks_each_process_once_for_a_host_and_finds_all_its_clients() {
    for count in [100, 1_000] {
        let mut world = crowd(count);
        world.node.liveness_checks.set(0);
        world.broker.handle_map(&world.node);
        assert!(world.node.liveness_checks.get() <= 65, "64 hosts and one link");
        world.node.is_fenced = true;
        world.broker.handle_map(&world.node);
        run(&mut world, &[8, 0]);
        assert_eq!(world.broker.stats().wills, count);
    }
}

#[test]
fn connections_follow_their_hosts_in_steps() {
    let [usual, tenfold] = [100, 1_000].map(|count| {
        let mut world = crowd(count);
        world.node.epoch.0 += 1;
        world.broker.handle_map(&world.node);
        world.broker.turn(&world.node);
        let link =
            world.broker.actions().iter().find_map(|it| if let Action::Flush(link) = it { Some(*link) } else { None });
        world.broker.next_frame(link.unwrap()).unwrap().len()
    });
    assert!(tenfold < 2 * usual, "the first turn sends {usual} and {tenfold} bytes");
}

#[test]
fn all_connections_survive_the_move_of_their_hosts() {
    let mut world = crowd(300);
    run(&mut world, &[12, 0, 8, 1, 8, 10]);
    assert_eq!((world.broker.stats().faults, world.broker.stats().wills), (0, 0));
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
