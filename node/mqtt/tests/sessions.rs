//! Sessions: their memory, their stored form, packets out of order, and takeovers. Clients speak MQTT 3.1.1, unless a
//! test needs reason codes.

#![cfg(test)]

mod stub;

use broky_mqtt::codec::decode_connect;
use broky_mqtt::{Action, Loss, Note, Selection};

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

/// Clients with a Receive Maximum of 1.
const TAKES_ONE: &[u8] = b"\x10\x11\0\x04MQTT\x05\x02\0\0\x03\x21\0\x01\0\x01a";
const STAYS_AND_TAKES_ONE: &[u8] = b"\x10\x16\0\x04MQTT\x05\x00\0\0\x08\x11\0\0\0\x64\x21\0\x01\0\x01a";
const SUBSCRIBE_TO_ALL: &[u8] = b"\x82\x07\0\x01\0\0\x01+\x01";
const THREE_SECONDS: &[u8] = &[8, 1, 8, 1, 8, 1];
const FAILOVER: &[u8] = &[12, 0, 8, 1];
/// The first bytes of a PUBLISH with QoS 1.
const LIVE: u8 = 0x32;
const RETAINED: u8 = 0x33;

/// A PUBLISH of about 500 bytes, whose topic and packet id follow from its number. The stub delivers values by their topics.
fn numbered(first: u8, number: u8) -> Vec<u8> {
    [&[first, 0xf7, 0x03, 0, 2, b't', b'A' + number, 0, number, 0][..], &[number; 496]].concat()
}

/// The numbers of such packets in the bytes that a client has received.
fn numbers_in(received: &[u8]) -> Vec<u8> {
    let heads = received.windows(7).filter(|head| head[1..6] == [0xf7, 0x03, 0, 2, b't']);
    heads.map(|head| head[6] - b'A').collect()
}

fn publish_numbered(world: &mut World, first: u8, count: u8) {
    (1..=count).for_each(|number| run(world, &sends(&[&numbered(first, number)])));
}

fn acknowledge(world: &mut World, count: u8) {
    (1..=count).for_each(|id| run(world, &sends(&[&[0x40, 2, 0, id]])));
}

/// A client that has subscribed to 40 values, and has not acknowledged the first one.
fn stalled_in_values(connect: &[u8]) -> World {
    let mut world = World::new(b"");
    run(&mut world, &sends(&[connect]));
    publish_numbered(&mut world, RETAINED, 40);
    run(&mut world, &sends(&[SUBSCRIBE_TO_ALL]));
    assert!(world.broker.stats().heap_bytes > 20_000);
    world
}

/// Fills the memory, and returns the numbers of the values that the client then has received.
fn values_after_full_memory(mut world: World) -> Vec<u8> {
    world.node.used_bytes = 1 << 30;
    run(&mut world, THREE_SECONDS);
    assert!(world.broker.stats().heap_bytes < 15_000, "{:?}", world.broker.stats());
    acknowledge(&mut world, 41);
    assert!(world.broker.stats().lost_messages.iter().all(|count| *count == 0), "{:?}", world.broker.stats());
    numbers_in(&end(world)[0])
}

#[test]
fn full_memory_costs_a_slow_client_no_retained_value() {
    for connect in [TAKES_ONE, STAYS_AND_TAKES_ONE] {
        assert_eq!(values_after_full_memory(stalled_in_values(connect)), Vec::from_iter(1..=40));
    }
}

#[test]
fn full_memory_after_a_failover_costs_no_retained_value() {
    let mut world = stalled_in_values(STAYS_AND_TAKES_ONE);
    run(&mut world, FAILOVER);
    let first_twice: Vec<u8> = [1].into_iter().chain(1..=40).collect();
    assert_eq!(values_after_full_memory(world), first_twice);
}

#[test]
fn full_memory_after_a_second_subscribe_costs_no_retained_value() {
    for connect in [TAKES_ONE, STAYS_AND_TAKES_ONE] {
        let mut world = stalled_in_values(connect);
        let asks_for_no_values = b"\x82\x07\0\x02\0\0\x01+\x21";
        run(&mut world, &[&*sends(&[asks_for_no_values]), &[8, 6]].concat());
        let first_twice: Vec<u8> = [1].into_iter().chain(1..=40).collect();
        assert_eq!(values_after_full_memory(world), first_twice);
    }
}

#[test]
fn full_memory_after_an_unsubscribe_costs_the_other_filters_no_retained_value() {
    for connect in [TAKES_ONE, STAYS_AND_TAKES_ONE] {
        let mut world = World::new(b"");
        run(&mut world, &sends(&[connect]));
        publish_numbered(&mut world, RETAINED, 40);
        run(&mut world, &sends(&[b"\x82\x0b\0\x01\0\0\x01+\x01\0\x01u\x01", b"\xa2\x06\0\x02\0\0\x01u"]));
        run(&mut world, &[8, 6]);
        assert_eq!(values_after_full_memory(world), Vec::from_iter(1..=40));
    }
}

#[test]
fn unsubscribe_waits_for_the_values_of_a_slow_client() {
    let mut world = stalled_in_values(TAKES_ONE);
    run(&mut world, &sends(&[b"\xa2\x06\0\x02\0\0\x01+"]));
    for id in 1..=40 {
        run(&mut world, &[&[8, 1], &*sends(&[&[0x40, 2, 0, id]])].concat());
    }
    let [received, ..] = end(world);
    assert_eq!(numbers_in(&received), Vec::from_iter(1..=40));
    assert!(received.ends_with(b"\xb0\x04\0\x02\0\0"));
}

#[test]
fn value_that_an_offline_session_has_missed_keeps_its_place_in_its_topic() {
    let other = |packet: &[u8]| [&[1, packet.len().try_into().unwrap()], packet].concat();
    let mut world = stalled_in_values(STAYS_AND_TAKES_ONE);
    world.node.used_bytes = 1 << 30;
    run(&mut world, &[THREE_SECONDS, &[4, 0]].concat());
    world.node.used_bytes = 0;
    run(&mut world, &other(b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01b"));
    for packet in [&b"\x32\x0a\0\x01z\0\x01<one>"[..], b"\x31\x08\0\x01z<two>", b"\x32\x0a\0\x01z\0\x02<end>"] {
        run(&mut world, &other(packet));
    }
    run(&mut world, &sends(&[STAYS_AND_TAKES_ONE]));
    acknowledge(&mut world, 41);
    // The value has no record, and must not make the next host skip the newer message.
    run(&mut world, FAILOVER);
    let [received, ..] = end(world);
    let payloads: Vec<_> = received.windows(5).filter(|it| it[0] == b'<' && it[4] == b'>').collect();
    assert_eq!(payloads, [b"<one>", b"<two>", b"<end>"]);
}

/// A client without a limit of its own, for which 40 messages wait. They take half of the room for queues.
fn stalled_in_burst(connect: &[u8], used_bytes: usize) -> World {
    let mut world = World::with_queue_max(b"", usize::MAX);
    world.node.used_bytes = used_bytes;
    run(&mut world, &sends(&[connect, SUBSCRIBE_TO_ALL]));
    publish_numbered(&mut world, LIVE, 41);
    world
}

/// Checks that the queue is at its assured size, and has lost only its oldest messages, each with a count.
fn check_shortened(mut world: World) {
    let [session] = &world.broker.sessions(0, &Selection::default())[..] else { panic!("one session") };
    let queued = u8::try_from(session.queued_messages).unwrap();
    assert!((8..=11).contains(&queued), "{session:?}");
    assert_eq!(world.broker.stats().lost_messages[Loss::MemoryFull as usize], u64::from(40 - queued));
    acknowledge(&mut world, 41);
    let newest: Vec<u8> = [1].into_iter().chain(42 - queued..=41).collect();
    assert_eq!(numbers_in(&end(world)[0]), newest);
}

/// Queues may fill 56 KiB of the stub's room, so this leaves a little for other sessions.
const MOST_OF_THE_ROOM: usize = 54 << 10;

#[test]
fn long_queue_loses_nothing_while_the_node_has_room() {
    for connect in [TAKES_ONE, STAYS_AND_TAKES_ONE] {
        let mut world = stalled_in_burst(connect, 32 << 10);
        run(&mut world, THREE_SECONDS);
        acknowledge(&mut world, 41);
        assert_eq!(numbers_in(&end(world)[0]), Vec::from_iter(1..=41));
    }
}

#[test]
fn long_queue_leaves_the_last_room_to_others() {
    for connect in [TAKES_ONE, STAYS_AND_TAKES_ONE] {
        check_shortened(stalled_in_burst(connect, MOST_OF_THE_ROOM));
    }
}

#[test]
fn idle_long_queue_returns_room_when_others_need_it() {
    for connect in [TAKES_ONE, STAYS_AND_TAKES_ONE] {
        let mut world = stalled_in_burst(connect, 0);
        world.node.used_bytes = MOST_OF_THE_ROOM;
        run(&mut world, THREE_SECONDS);
        check_shortened(world);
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
