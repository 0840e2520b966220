//! Tests of the file's layout: one shard saves, and another one loads.

use std::fs::{self, File};
use std::num::NonZeroU16;
use std::path::PathBuf;

use broky_proto::id::{ClusterId, Offset, VBucketCount};
use broky_proto::time::PushTime;
use broky_proto::v1::{Acks, Message, PushRequest};
use broky_proto::wire::{Push, scan_push};
use broky_ring::command::{Command, Outcome};
use broky_ring::disk::{SPARE_BYTES, Size};
use broky_ring::member::{Addresses, BootId, Copies, LogIndex, Zone};
use broky_ring::placement::Placement;
use broky_ring::saved::Trust;
use broky_ring::state::ClusterState;
use broky_shard::{Budget, Outbox, Shard, ShardConfig, ShardId, Ticket, ValueLimit, Waits};
use bytes::Bytes;
use prost::Message as _;

use super::file::{Header, SavedFile, write_core, write_history};
use super::kept::{CUT, KEPT, give_way, keep, restore_command};
use super::outlook::foresee_with;

const CLUSTER: ClusterId = ClusterId([5; 16]);

/// A lone node that has saved its only shard, and whose next process is registered.
struct Stopped {
    folder: PathBuf,
    whole: Vec<u8>,
    core_end: usize,
    old: Shard,
    state: ClusterState,
    config: ShardConfig,
}

impl Stopped {
    fn new(name: &str) -> Self {
        let folder = std::env::temp_dir().join(format!("broky-saved-{name}-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let mut state = ClusterState::new();
        let vbuckets = VBucketCount::new(4).unwrap();
        let found =
            Command::Found { cluster: CLUSTER, vbuckets, shards: NonZeroU16::MIN, copies: Copies::of(1), expect: 1 };
        apply(&mut state, found);
        let mut old = Shard::new(register(&mut state, 1));
        old.handle_map(state.map(), &mut Outbox::default());
        // The blocks replace and remove values of older blocks.
        for (key, payload) in [("a", "1"), ("b", "1"), ("c", "1"), ("a", "2"), ("b", ""), ("d", "1")] {
            let value = Message { key: key.into(), payload: payload.into(), retain: true, ..Message::default() };
            push(&mut old, vec![value, Message { key: format!("log.{key}").into(), ..Message::default() }]);
        }
        let header = Header {
            cluster: CLUSTER,
            boot: BootId([1; 16]),
            sections: 1,
            cluster_ns: 0,
            unix_ns: 0,
            memory_bytes: 0,
            retained_bytes: old.delivery().retained().bytes(),
            lineages: 0,
            vbuckets: Some(4),
            generation: None,
            evictable_bytes: 0,
            has_peers: false,
            map_version: state.map().version(),
        };
        let path = folder.join("whole");
        let shards = std::slice::from_ref(&old);
        let writer = write_core(File::create(&path).unwrap(), &header, shards).unwrap();
        let core_end = writer.position().try_into().unwrap();
        write_history(writer, shards).unwrap();
        let config = register(&mut state, 2);
        Self { folder, whole: fs::read(path).unwrap(), core_end, old, state, config }
    }

    /// `None` when the check rejects the file.
    fn load(&self, content: &[u8]) -> Option<Shard> {
        let path = self.folder.join("changed");
        fs::write(&path, content).unwrap();
        let file = SavedFile::check(&path).ok()?;
        let mut shard = Shard::new(self.config.clone());
        let out = &mut Outbox::default();
        assert_eq!(file.load(self.state.map(), Trust::Recent, &mut shard, out).unwrap().complete, 4);
        shard.handle_map(self.state.map(), out);
        shard.check_invariants();
        Some(shard)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

fn apply(state: &mut ClusterState, command: Command) -> Outcome {
    state.apply(LogIndex(state.applied().0 + 1), command)
}

/// Registers a process that inherits from the one before. Returns the settings of its shard.
fn register(state: &mut ClusterState, boot: u8) -> ShardConfig {
    let predecessors = vec![BootId([boot - 1; 16])];
    let command =
        Command::register("a".into(), BootId([boot; 16]), Addresses::default(), Zone::default(), predecessors);
    let Outcome::Register(Ok(registration)) = apply(state, command) else { panic!("not registered") };
    let vbuckets = state.map().vbucket_count().unwrap();
    let placement = Placement(vec![registration.member.node]);
    apply(state, Command::Reassign { targets: vbuckets.iter().map(|id| (id, placement.clone())).collect() });
    ShardConfig {
        shard: ShardId(0),
        shards: 1,
        me: registration.member,
        cluster: CLUSTER,
        vbuckets,
        memory: Budget::new(64 << 20, 1).unwrap(),
        block_bytes_max: ShardConfig::BLOCK_BYTES_MAX_DEFAULT,
    }
}

fn push(shard: &mut Shard, messages: Vec<Message>) {
    let bytes = PushRequest { messages, ..PushRequest::default() }.encode_to_vec();
    let push = Push { acks: Acks::Leader, ..scan_push(&bytes, usize::MAX).unwrap() };
    let out = &mut Outbox::default();
    let ticket = Ticket { home: ShardId(0), waits: Waits::Request(0) };
    shard.push_with(ValueLimit::Enforced, PushTime { unix_ns: 1, cluster_ns: 1 }, &bytes, &push, ticket, out);
    shard.flush(out);
}

/// The end of each log, and its values.
fn core_of(shard: &Shard) -> Vec<(Offset, Vec<Bytes>)> {
    let values = |id| shard.delivery().retained().from(id, Offset::ZERO).map(|(_, stored)| stored.clone()).collect();
    shard.config().vbuckets.iter().map(|id| (shard.log(id).unwrap().end(), values(id))).collect()
}

fn blocks_of(shard: &Shard) -> Vec<&[u8]> {
    shard.saved_history().map(|record| record.body).collect()
}

#[test]
fn file_cut_at_any_byte_is_rejected_or_has_all_values_and_the_newest_messages() {
    let stopped = Stopped::new("cut");
    let all = blocks_of(&stopped.old);
    let mut counts = Vec::new();
    for len in 0..=stopped.whole.len() {
        let loaded = stopped.load(&stopped.whole[..len]);
        assert_eq!(loaded.is_some(), len >= stopped.core_end, "{len} bytes");
        let Some(shard) = loaded else { continue };
        assert_eq!(core_of(&shard), core_of(&stopped.old), "{len} bytes");
        let blocks = blocks_of(&shard);
        assert!(all.starts_with(&blocks), "{len} bytes");
        let logs = shard.config().vbuckets.iter().map(|id| shard.log(id).unwrap());
        assert_eq!(logs.map(|log| log.end().since(log.start())).sum::<u64>(), 2 * blocks.len() as u64, "{len} bytes");
        counts.push(blocks.len());
    }
    counts.dedup();
    assert_eq!(counts, [0, 1, 2, 3, 4, 5, 6]);
}

#[test]
fn changed_byte_before_the_end_mark_rejects_the_file() {
    let stopped = Stopped::new("changed");
    // The high bytes of a length only make the check slow.
    for at in (0..stopped.whole.len() - 12).filter(|at| stopped.whole[*at] != 0) {
        let mut changed = stopped.whole.clone();
        changed[at] ^= 4;
        assert!(stopped.load(&changed).is_none(), "byte {at}");
    }
}

#[test]
fn zeros_that_a_power_loss_leaves_after_the_core_count_as_a_cut() {
    let stopped = Stopped::new("zeros");
    let mut content = stopped.whole.clone();
    content[stopped.core_end + 20..].fill(0);
    assert_eq!(core_of(&stopped.load(&content).unwrap()), core_of(&stopped.old));
}

#[test]
fn kept_file_never_replaces_another_one() {
    let stopped = Stopped::new("names");
    fs::write(stopped.folder.join("core"), &stopped.whole[..stopped.core_end]).unwrap();
    let kept = ["whole", "core"].map(|name| keep(&stopped.folder, name, KEPT).unwrap());
    assert_eq!(kept.map(|path| fs::read(path).unwrap().len()), [stopped.whole.len(), stopped.core_end]);
}

#[test]
fn kept_file_loses_its_history_first_and_its_core_only_to_a_core_that_then_fits() {
    let stopped = Stopped::new("room");
    fs::write(stopped.folder.join("draft"), &stopped.whole[..stopped.core_end - 1]).unwrap();
    let draft = keep(&stopped.folder, "draft", CUT).unwrap();
    let kept = keep(&stopped.folder, "whole", KEPT).unwrap();
    let left_after = |free_bytes, core_bytes, history_bytes| {
        give_way(&stopped.folder, free_bytes, Size { core_bytes, history_bytes }, |_| false);
        fs::read(&kept).map_or(0, |content| content.len())
    };
    assert_eq!(left_after(0, 1 << 20, 0), stopped.whole.len());
    assert_eq!(left_after(SPARE_BYTES, 1, 1 << 20), stopped.core_end);
    assert!(!draft.exists());
    assert_eq!(core_of(&stopped.load(&fs::read(&kept).unwrap()).unwrap()), core_of(&stopped.old));
    assert_eq!(left_after(0, 1, 0), 0);
}

#[test]
fn outlook_warns_when_a_save_would_displace_an_offered_file() {
    let mut stopped = Stopped::new("outlook");
    keep(&stopped.folder, "whole", KEPT).unwrap();
    let before_loss = stopped.state.map().clone();
    stopped.state.doubt(LogIndex(100));
    let size = Size { core_bytes: stopped.whole.len() as u64, history_bytes: 0 };
    let save = |free_bytes, map| foresee_with(free_bytes, "a", &stopped.folder, map, size);
    let displacing = save(0, stopped.state.map());
    assert!(displacing.displaces_file && displacing.summary.contains("delete a kept file"), "{displacing:?}");
    assert!(!save(size.core_bytes, stopped.state.map()).displaces_file);
    assert!(!save(0, &before_loss).displaces_file);
}

#[test]
fn logged_command_quotes_its_path_for_a_shell() {
    assert_eq!(restore_command("/my data/it's.kept".as_ref()), r"broky restore '/my data/it'\''s.kept'");
}
