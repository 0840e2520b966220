//! The options of a consumer group, and the setters that all builders share.
//!
//! A request contains only the options that the program has stated. So a member accepts the other options of an
//! existing group, and an update leaves them unchanged.

/// How a group chooses the member for a message.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum GroupMode {
    /// The members take turns, in proportion to their weights.
    #[default]
    RoundRobin,
    /// One member receives all messages of a `key_partition`, in order. Another member takes over when this member
    /// leaves or dies.
    KeyAffinity,
    /// The group accepts only one member, and refuses others with [`GroupError::Mismatch`]. For a lock with a
    /// lease, see `Client::lock`.
    Exclusive,
}

/// Where a new group starts to read.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum GroupStart {
    /// The group starts with messages that are pushed after the first member has joined.
    #[default]
    Live,
    /// The group starts with the oldest messages that the nodes have in memory.
    Earliest,
}

/// What happens when the backlog of a group reaches its limit. The backlog is the group's unsettled messages.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum WhenFull {
    /// The group loses its oldest messages, and a member gets a gap. Producers notice nothing.
    DropOldest,
    /// The nodes reject pushes that match the group. A `Producer` retries them, and so slows to the group's speed.
    #[default]
    Reject,
}

/// Defines the setters of a builder. `$request` is the builder's field with `key_partitions` and `options`.
macro_rules! option_setters {
    ($request:ident) => {
        /// Limits the group to messages with these key_partitions. Default: all messages. An update cannot change them.
        pub fn key_partitions(mut self, key_partitions: impl IntoIterator<Item = impl Into<Bytes>>) -> Self {
            self.$request.key_partitions = key_partitions.into_iter().map(Into::into).collect();
            self
        }

        /// Sets how the group chooses the member for a message. Default: the members take turns. An update can change
        /// the mode only while the group has no members.
        pub fn mode(self, mode: GroupMode) -> Self {
            let name = match mode {
                GroupMode::RoundRobin => "round_robin",
                GroupMode::KeyAffinity => "key_affinity",
                GroupMode::Exclusive => "exclusive",
            };
            self.option("mode", name)
        }

        /// Sets where a new group starts to read. Default: with new messages. It has no effect on an existing group.
        pub fn start(self, start: GroupStart) -> Self {
            let name = match start {
                GroupStart::Live => "live",
                GroupStart::Earliest => "earliest",
            };
            self.option("start", name)
        }

        /// Sets how long a member may work on a message. After this time, the group delivers the message again. Default
        /// 30 s, from 10 ms to a day. With a longer deadline, the messages of a member that hangs wait longer.
        pub fn ack_deadline(self, deadline: Duration) -> Self {
            self.option("ack_deadline_ms", deadline.as_millis().to_string())
        }

        /// Sets the longest time of one run of a job, from 10 ms to 30 days. After it, the attempt fails, and a worker aborts
        /// its handler. Default zero: no limit.
        pub fn time_limit(self, limit: Duration) -> Self {
            self.option("time_limit_ms", crate::message::millis_up(limit).to_string())
        }

        /// Sets the number of failed attempts after which a message becomes a dead letter. Default 0: no limit.
        pub fn max_attempts(self, attempts: u32) -> Self {
            self.option("max_attempts", attempts.to_string())
        }

        /// Sets the key for dead letters. When no member could process a message, the group pushes the message to this
        /// key. Default: the empty text, with which dead letters stay in the group.
        pub fn dead_letter_key(self, key: impl Into<String>) -> Self {
            self.option("dead_letter_key", key)
        }

        /// Sets the limit for the group's unsettled messages, in bytes: from 64 KiB to a third of the nodes' `--memory`.
        /// Default 0: a quarter of `--memory`.
        pub fn backlog_max(self, bytes: u64) -> Self {
            self.option("backlog_max", bytes.to_string())
        }

        /// Sets what happens at [`backlog_max`](Self::backlog_max). Default: the nodes reject matching pushes. A
        /// [temporary](Self::idle) group loses its oldest messages by default, unless it is a queue.
        pub fn when_full(self, when_full: WhenFull) -> Self {
            let name = match when_full {
                WhenFull::DropOldest => "drop_oldest",
                WhenFull::Reject => "reject",
            };
            self.option("when_full", name)
        }

        /// Sets the wait after the first failure of a message, at most a day. It doubles with each further failure. By default, the
        /// first retry comes at once, and the second one after 100 ms.
        pub fn backoff(self, first: Duration) -> Self {
            self.option("backoff_ms", first.as_millis().to_string())
        }

        /// Sets the wait at which the doubling ends. Default 30 s, at most a day.
        pub fn backoff_max(self, longest: Duration) -> Self {
            self.option("backoff_max_ms", longest.as_millis().to_string())
        }

        /// Limits the whole group to this many deliveries a second, evenly spaced. 0 pauses the group, and `f64::INFINITY`
        /// removes the limit. Default: no limit.
        pub fn rate(self, per_second: f64) -> Self {
            self.option("rate", if per_second == f64::INFINITY { "none".to_owned() } else { per_second.to_string() })
        }

        /// Sets whether the key_partitions take turns, without a limit for each. Default: jobs run in the order of their
        /// arrival. It needs the mode round robin.
        pub fn fair(self, is_fair: bool) -> Self {
            self.option("fair", is_fair.to_string())
        }

        /// Like [`fair`](Self::fair), and each key_partition runs at most this many jobs across all workers: 1 to 1,000,000.
        pub fn fair_at_most(self, jobs: u32) -> Self {
            self.option("fair", jobs.to_string())
        }

        /// Makes the group temporary: it ends with its messages after this time without members, at least a second.
        pub fn idle(self, idle: Duration) -> Self {
            self.option("idle_ms", idle.as_millis().to_string())
        }

        /// Sets an option by its name in [`GroupDefinition::options`](crate::GroupDefinition::options).
        pub fn option(mut self, name: &str, value: impl Into<String>) -> Self {
            self.$request.options.insert(name.to_owned(), value.into());
            self
        }
    };
}

pub(super) use option_setters;
