//! The reasons to end a client's connection.

use thiserror::Error;

/// A fault in the input of a client. The protocol has no error replies, so the gateway ends the connection and writes
/// the fault to its log.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Fault {
    /// The byte 0xc1 never occurs in msgpack.
    #[error("the byte 0xc1 is not msgpack")]
    ReservedByte,
    /// The value has too many levels of nested arrays and maps.
    #[error("more than {depth_max} arrays and maps in each other")]
    TooDeep {
        /// The maximum number of nested levels.
        depth_max: usize,
    },
    /// The msgpack value is not a command. A command is a map with exactly one entry.
    #[error("this is no command: a command is a map with one entry, such as {{\"Subscribe\": [\"*\"]}}")]
    NotCommand,
    /// The name is not Publish, Subscribe or Unsubscribe.
    #[error("unknown command: the commands are Publish, Subscribe and Unsubscribe")]
    UnknownCommand,
    /// The command has other arguments than the protocol defines.
    #[error("wrong arguments: {command} needs {expected}")]
    WrongArguments {
        /// The name of the command.
        command: &'static str,
        /// A description of the arguments that the command needs.
        expected: &'static str,
    },
    /// The command does not fit into the gateway's buffer for one command.
    #[error("a command of more than {bytes_max} bytes (--message-max)")]
    CommandTooLong {
        /// The maximum size of one command, in bytes.
        bytes_max: usize,
    },
    /// The topic or pattern is not UTF-8.
    #[error("the topic or pattern is not UTF-8")]
    NotUtf8,
    /// The topic or pattern is too long.
    #[error("a topic or pattern of {bytes} bytes; the limit is {bytes_max}")]
    TextTooLong {
        /// The length of the topic or pattern, in bytes.
        bytes: usize,
        /// The maximum length of a topic or pattern, in bytes.
        bytes_max: usize,
    },
    /// The client has too many subscriptions.
    #[error("more than {patterns_max} subscriptions on one connection")]
    TooManyPatterns {
        /// The maximum number of subscriptions per connection.
        patterns_max: usize,
    },
}
