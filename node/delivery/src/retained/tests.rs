use broky_proto::v1::Message;
use broky_proto::wire::append_stored;
use bytes::BytesMut;
use prost::Message as _;

use super::*;

const VBUCKET: VBucketId = VBucketId(3);

fn stored(offset: u64, key_partition: &'static str, key: &'static str, payload: &'static str) -> Bytes {
    let message = Message {
        key_partition: key_partition.into(),
        key: key.into(),
        payload: payload.into(),
        retain: true,
        ..Message::default()
    };
    stored_at(offset, 0, &message)
}

fn stored_at(offset: u64, ts_broker: i64, message: &Message) -> Bytes {
    let assigned =
        Stored { crc32: 0, ts_broker, ts_cluster: None, epoch: Epoch(1), vbucket: VBUCKET, offset: Offset(offset) };
    let mut block = BytesMut::new();
    append_stored(&mut block, &message.encode_to_vec(), &assigned);
    block.freeze()
}

fn key_entries(retained: &Retained) -> Vec<Location> {
    let all = KeyRange { first: KeyPlace::before(b""), end: None };
    retained.by_key(&all).map(|(_, location)| location).collect()
}

fn offsets(retained: &Retained) -> Vec<u64> {
    retained.from(VBUCKET, Offset(0)).map(|(offset, _)| offset.0).collect()
}

#[test]
fn compaction_moves_each_unshared_value_after_many_were_freed() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    for offset in 0..2_000 {
        let ttl_ms = u32::from(offset % 20 != 0);
        let message =
            Message { key: offset.to_string().into(), payload: vec![1; 1_000].into(), ttl_ms, ..Message::default() };
        retained.take(VBUCKET, &stored_at(offset, 0, &message));
    }
    assert!(!retained.compact(&mut Vec::new()), "no value was freed");
    while retained.next_expiry().is_some() {
        retained.expire(i64::MAX);
    }
    let values = |retained: &Retained| Vec::from_iter(retained.from(VBUCKET, Offset(0)).map(|(_, it)| it.to_vec()));
    let places = |retained: &Retained| Vec::from_iter(retained.from(VBUCKET, Offset(0)).map(|(_, it)| it.as_ptr()));
    let old_values = values(&retained);
    let old_places = places(&retained);
    let bytes = retained.bytes();
    let _job = retained.from(VBUCKET, Offset(0)).next().unwrap().1.clone();
    let steps = std::iter::from_fn(|| retained.compact(&mut Vec::new()).then_some(())).take(100).count();
    assert_eq!(steps, old_values.len().div_ceil(FREED_PER_STEP));
    assert_eq!(values(&retained), old_values);
    let is_moved = Vec::from_iter(places(&retained).iter().zip(&old_places).map(|(new, old)| new != old));
    assert_eq!(is_moved, [[false].as_slice(), &[true; 99]].concat());
    assert_eq!(
        (retained.bytes(), key_entries(&retained).len(), retained.extents.at(VBUCKET).values),
        (bytes, 100, 100)
    );
    assert_eq!(retained.table.slots.capacity(), 256, "the survivors share one page");
}

#[test]
fn compaction_moves_shared_jobs_and_names_their_record() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    let key = Bytes::from("!system/group/mail/jobs/7");
    for offset in 0..3 {
        let payload = vec![1; 1 << 20].into();
        retained.take(VBUCKET, &stored_at(offset, 0, &Message { key: key.clone(), payload, ..Message::default() }));
    }
    let stored = |retained: &Retained| retained.from(VBUCKET, Offset(0)).next().unwrap().1.clone();
    let job = stored(&retained);
    let mut moved_jobs = Vec::new();
    assert!(retained.compact(&mut moved_jobs));
    assert_eq!(moved_jobs, [key]);
    assert!(job.is_unique() && stored(&retained) == job);
}

#[test]
fn last_message_of_each_key_and_partition_is_its_value() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    let messages = [(0, "", "a", "1"), (1, "p", "a", "2"), (2, "a", "a", "3"), (3, "q", "a", "4"), (4, "p", "a", "5")];
    for (offset, key_partition, key, payload) in messages {
        retained.take(VBUCKET, &stored(offset, key_partition, key, payload));
    }
    // An empty key_partition defaults to the key. So the message at offset 2 replaces the one at 0.
    assert_eq!(offsets(&retained), [2, 3, 4]);
    retained.take(VBUCKET, &stored(1, "p", "a", "2"));
    assert_eq!(offsets(&retained), [2, 3, 4], "an older message changes nothing");
}

#[test]
fn block_of_any_length_changes_the_values_of_its_wanted_messages() {
    for len in [1, 15, 16, 17, 32, 100] {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        let message = |offset: u64| Message {
            key: (offset % 7).to_string().into(),
            payload: "1".into(),
            retain: offset < len,
            ..Message::default()
        };
        let block: Vec<u8> = (0..len + 3).flat_map(|offset| stored_at(offset, 0, &message(offset))).collect();
        assert_eq!(retained.take_block(&block, |_| false).messages, 0);
        assert_eq!(retained.take_block(&block, |_| true).messages as u64, len);
        assert_eq!(offsets(&retained), Vec::from_iter(len.saturating_sub(7)..len));
    }
}

#[test]
fn only_a_longer_payload_is_growth_whatever_the_conditions() {
    let conditions = [(None, false), (None, true), (Some(0), false)];
    let value = |bytes, (if_offset, if_absent)| Message {
        key: "k".into(),
        payload: vec![1; bytes].into(),
        retain: true,
        if_offset,
        if_absent,
        ..Message::default()
    };
    for (bytes, old) in (1..200).flat_map(|bytes| conditions.map(|old| (bytes, old))) {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        retained.take(VBUCKET, &stored_at(0, 0, &value(bytes, old)));
        let growth = |message: Message| {
            let encoded = message.encode_to_vec();
            retained.growth(VBUCKET, &encoded, &Fields::scan(&encoded).unwrap())
        };
        for new in conditions {
            assert_eq!(growth(value(bytes, new)), 0, "{bytes} bytes, {old:?}, then {new:?}");
            assert!(growth(value(bytes + 2, new)) > 0, "{bytes} bytes, {old:?}, then {new:?}");
        }
    }
}

#[test]
fn expired_values_are_freed_but_not_their_replacements() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    for (offset, ms, key, ttl_ms) in [(0, 0, "a", 5), (1, 0, "b", 5), (2, 0, "c", 9), (3, 1, "b", 0), (4, 6, "d", 1)] {
        let message = Message { key: key.into(), payload: "1".into(), ttl_ms, ..Message::default() };
        retained.take(VBUCKET, &stored_at(offset, ms * 1_000_000, &message));
    }
    retained.expire(6_000_000);
    assert_eq!(offsets(&retained), [2, 3, 4]);
    retained.clear(VBUCKET);
    retained.free_dropped();
    assert_eq!((retained.by_expiry.len(), retained.bytes()), (0, 0));
}

fn add_expiring(retained: &mut Retained, offsets: std::ops::Range<usize>) {
    for offset in offsets {
        let message = Message { key: offset.to_string().into(), payload: "1".into(), ttl_ms: 1, ..Message::default() };
        retained.take(VBUCKET, &stored_at(offset as u64, 0, &message));
    }
}

#[test]
fn step_frees_the_same_number_of_values_at_any_size() {
    for values in [100, 1_000] {
        let mut retained = Retained::new(VBucketCount::DEFAULT);
        add_expiring(&mut retained, 0..values);
        retained.expire(i64::MAX);
        assert_eq!(key_entries(&retained).len(), values - 32);
        add_expiring(&mut retained, values..values + 1);
        assert_eq!(key_entries(&retained).len(), values - 33);
        retained.clear(VBUCKET);
        assert_eq!(offsets(&retained), []);
        retained.free_dropped();
        assert_eq!(key_entries(&retained).len(), values - 65);
    }
}

#[test]
fn expired_values_make_room_for_a_batch_of_small_ones() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    add_expiring(&mut retained, 0..200);
    retained.expire_for(i64::MAX, &[0; 200 * 16], 200);
    assert_eq!(retained.bytes(), 0);
}

#[test]
fn freeing_of_dropped_values_keeps_the_copies_of_the_next_log() {
    let mut expected = Retained::new(VBucketCount::DEFAULT);
    add_expiring(&mut expected, 2..7);
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    for offsets in [0..5, 4..9, 2..7] {
        retained.clear(VBUCKET);
        add_expiring(&mut retained, offsets);
    }
    let quota = Arc::new(Quota::new(Default::default(), String::new(), 0, |_| true));
    retained.set_quotas(vec![quota.clone()]);
    retained.free_dropped();
    assert!(!retained.has_dropped());
    assert_eq!(key_entries(&retained), key_entries(&expected));
    assert_eq!(retained.by_expiry, expected.by_expiry);
    assert_eq!([retained.bytes(), quota.used_bytes()], [expected.bytes(); 2]);
}

#[test]
fn wall_clock_of_a_later_value_frees_nothing() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    let message =
        |key: &'static str, ttl_ms| Message { key: key.into(), payload: "1".into(), ttl_ms, ..Message::default() };
    retained.take(VBUCKET, &stored_at(0, 1, &message("a", 5)));
    retained.take(VBUCKET, &stored_at(1, i64::MAX, &message("b", 0)));
    retained.take(VBUCKET, &stored_at(2, i64::MAX, &message("c", 5)));
    assert_eq!(offsets(&retained), [0, 1, 2]);
}

#[test]
fn indexes_keep_no_replaced_or_removed_value() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    for (offset, key, payload) in [(0, "a", "1"), (1, "b", "1"), (2, "a", "2"), (3, "b", "")] {
        retained.take(VBUCKET, &stored(offset, "p", key, payload));
    }
    assert_eq!((key_entries(&retained).len(), retained.extents.at(VBUCKET).values), (1, 1));
    retained.clear(VBUCKET);
    retained.free_dropped();
    assert_eq!((key_entries(&retained).len(), retained.extents.at(VBUCKET).end), (0, Offset::ZERO));
}

#[test]
fn values_are_found_by_key_partition_and_key() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    let messages = [("g1", "b"), ("g", "1b"), ("", "g2"), ("h", "g"), ("f", "g")];
    for (offset, (key_partition, key)) in (0..).zip(messages) {
        retained.take(VBUCKET, &stored(offset, key_partition, key, "1"));
    }
    let found: Vec<_> = retained.with_prefix(VBUCKET, b"g").map(|(partition, key, _)| [partition, key]).collect();
    assert_eq!(found, [["g", "1b"], ["g1", "b"], ["g2", "g2"]].map(|names| names.map(str::as_bytes)));
    assert_eq!(retained.get(VBUCKET, "g".into(), "1b".into()), Some(&stored(1, "g", "1b", "1")));
    assert_eq!(retained.get(VBUCKET, "g".into(), "b".into()), None);
}

#[test]
fn overhead_covers_a_value_and_its_entries() {
    let slot = size_of::<slots::SlotId>();
    // Ascending inserts leave 6 of the 11 entries of a node in use. A node has a header of 16 bytes, and
    // every seventh node has 96 bytes of edges.
    let tree = (11 * (size_of::<Offset>() + slot) + 16 + 96 / 7) / 6;
    // At least a quarter of each chunk and of each hash table is in use.
    let others = 4 * (2 * slot + (size_of::<(u32, slots::SlotId)>() + 1) * 8 / 7);
    assert!(size_of::<Value>() + 32 + tree + others <= VALUE_OVERHEAD_BYTES, "{tree} and {others} bytes");
}

#[test]
fn empty_payload_removes_a_value_and_its_memory() {
    let mut retained = Retained::new(VBucketCount::DEFAULT);
    retained.take(VBUCKET, &stored(0, "", "a", "1"));
    let one = retained.bytes();
    retained.take(VBUCKET, &stored(1, "", "b", "1"));
    assert_eq!(retained.bytes(), 2 * one);
    retained.take(VBUCKET, &stored(2, "", "a", ""));
    assert_eq!((offsets(&retained), retained.bytes(), retained.kept_bytes(VBUCKET)), (vec![1], one, one));
    retained.clear(VBUCKET);
    retained.free_dropped();
    assert_eq!((offsets(&retained), retained.bytes()), (Vec::new(), 0));
}
