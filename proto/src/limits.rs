//! Limits of the protocol. An operator can change a limit only if its description names a flag. All other limits are
//! fixed, so that every client can rely on them.

/// Default maximum size of one encoded message: 1 MiB. `--message-max` changes it.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The greatest value of `--message-max`. A message of this size still fits into a `PushRequest`.
pub const MESSAGE_BYTES_HARD_MAX: usize = BATCH_BYTES_MAX - 1024;
/// Maximum size of one encoded `PushRequest`: 4 MiB.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum size of one encoded `Delivery`: 2 MiB. A larger message is sent alone, in a delivery that exceeds this
/// limit. The value stays well below 4 MiB, the largest response that standard gRPC clients accept by default.
pub const DELIVERY_BYTES_MAX: usize = 2 << 20;
/// The most messages in one `PushRequest`. The size limit alone is too weak: an empty message takes two bytes, so two
/// million fit into 4 MiB.
pub const BATCH_MESSAGES_MAX: usize = 65_536;
/// The most messages of `PubSub.PushBatch`. A failure names the outcome of each in its metadata, which proxies limit to 4 KiB.
pub const PUBSUB_BATCH_MESSAGES_MAX: usize = 1 << 10;
/// Maximum size of one encoded `SubscribeRequest`: 4 MiB.
pub const SUBSCRIBE_REQUEST_BYTES_MAX: usize = 4 << 20;
/// The most elements of one request in lists without a limit of their own, such as headers, cursors and settlements.
/// A message of the default size has room for fewer different headers.
pub const ELEMENTS_MAX: usize = 200_000;
/// The most patterns in one subscription.
pub const PATTERNS_MAX: usize = 4_096;
/// The most bytes in one pattern.
pub const PATTERN_BYTES_MAX: usize = 1_024;
/// The most key_partitions that one subscription may name.
pub const KEY_PARTITIONS_MAX: usize = 4_096;
/// The most bytes in a message's `key` or `key_partition`. This bounds the cost of matching a pattern against a key.
pub const KEY_BYTES_MAX: usize = 4_096;
/// For a gap of this many offsets or more, the number of lost messages is unknown. Such a gap arises when a vbucket
/// loses all replicas: it continues at a far higher offset, and most offsets in between never had a message.
pub const COUNTED_GAP_MAX: u64 = 1 << 39;
/// The most bytes in a subscriber's name. A longer name is cut.
pub const NAME_BYTES_MAX: usize = 128;
/// Length of a message's `uid` in bytes. The uid is a KSUID, a unique id that sorts by time.
pub const UID_BYTES: usize = 20;
/// A message counts towards the backlog of a consumer group with its stored size, plus this many bytes for its state.
pub const BACKLOG_OVERHEAD_BYTES: usize = 160;

/// The longest delay of a pushed message: 366 days.
pub const DELAY_MS_MAX: u64 = 366 * 86_400_000;
/// The highest priority of a message. The lowest is 0.
pub const PRIORITY_MAX: u8 = 9;
/// The most bytes of the reason why a job has failed. A longer text is cut.
pub const ERROR_BYTES_MAX: usize = 256;
/// The most jobs or receipts in one `JobsRequest` or its response.
pub const JOBS_MAX: u32 = 10_000;
/// The longest wait of a take for a job: one minute.
pub const TAKE_WAIT_MS_MAX: u32 = 60_000;
