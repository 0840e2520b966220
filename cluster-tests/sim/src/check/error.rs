//! Errors that prevent the checker from judging a history.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;

use thiserror::Error;

use super::finding::Origin;
use crate::history::HistoryError;

pub(super) type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// The checker cannot judge the history, so there is no verdict. Fix the program that recorded the history, and repeat
/// the run.
#[derive(Debug, Error)]
pub enum CheckError {
    /// A file cannot be read as a history.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// A record is invalid, or contradicts other records of the history.
    #[error("{origin}: {fault}")]
    Unusable {
        /// The file and line of the record.
        origin: String,
        /// The problem with the record.
        fault: Fault,
    },
    /// The given file does not exist, or the given folder has no `.jsonl` file.
    #[error("{}: no history there", path.display())]
    Nothing {
        /// The path.
        path: PathBuf,
    },
    /// There are more files than the checker can judge together.
    #[error("{count} files; at most {count_max} can be judged together")]
    TooManyFiles {
        /// The number of files.
        count: usize,
        /// The maximum number of files that the checker accepts.
        count_max: usize,
    },
    /// No file has a `run` record, which is the header of the history. Also pass the file that contains this record.
    #[error("no record of run in any file")]
    NoRun,
    /// The checker cannot write or read its temporary files. Check the free space of the folder for temporary files.
    #[error("{}: {error}", path.display())]
    Scratch {
        /// The file or folder.
        path: PathBuf,
        /// The I/O error.
        error: io::Error,
    },
    /// A temporary file of the checker has changed since the checker wrote it. Another process writes to this folder,
    /// or the disk is broken.
    #[error("{}: damaged: {error}", path.display())]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// The decoder's error.
        error: DecodeError,
    },
}

impl CheckError {
    pub(super) fn unusable(sources: &[String], origin: Origin, fault: Fault) -> Self {
        let source = sources.get(usize::from(origin.source)).map_or("?", String::as_str);
        Self::Unusable { origin: format!("{source}:{}", origin.line), fault }
    }
}

/// The problem with a record: the record is invalid, or contradicts other records.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Fault {
    /// The history has two `run` records.
    #[error("a second record of run")]
    SecondRun,
    /// A file of the history belongs to another run, for example to an earlier run.
    #[error("of run {theirs:?}, not {ours:?}")]
    ForeignRun {
        /// The run that is judged.
        ours: String,
        /// The run that the file belongs to.
        theirs: String,
    },
    /// The run has an unsupported number of vbuckets.
    #[error("{0} vbuckets: not a power of two from 1 to 32,768")]
    VBuckets(u32),
    /// The record names a vbucket that the run does not have.
    #[error("vbucket {vbucket} of {vbuckets}")]
    NoSuchVBucket {
        /// The vbucket that the record names.
        vbucket: u16,
        /// The number of vbuckets in the run.
        vbuckets: u16,
    },
    /// The record has an offset range that ends before it begins.
    #[error("a range from {from} to {to}")]
    Range {
        /// The first offset of the range.
        from: u64,
        /// The end of the range, exclusive.
        to: u64,
    },
    /// The session has two `subscribe` records.
    #[error("session {session} of reader {reader:?} begins twice")]
    SecondSubscribe {
        /// The name of the reader.
        reader: String,
        /// The number of the session.
        session: u32,
    },
    /// A record names a session, but the file has no earlier `subscribe` record of this session.
    #[error("session {session} of reader {reader:?} has no subscribe before this in this file")]
    NoSubscribe {
        /// The name of the reader.
        reader: String,
        /// The number of the session.
        session: u32,
    },
    /// The checker cannot tell which cluster a session reads from. The session has no earlier `confirmed` record, and
    /// did not resume from a position.
    #[error("session {session} of reader {reader:?} is not confirmed")]
    NotConfirmed {
        /// The name of the reader.
        reader: String,
        /// The number of the session.
        session: u32,
    },
    /// Two `group_join` records have the same member name. Each join needs a name that is unique within the run.
    #[error("member {member:?} joins twice")]
    SecondJoin {
        /// The member name in both records.
        member: String,
    },
    /// A record names a member of a group, but the file has no earlier `group_join` record of this member.
    #[error("member {member:?} has no group_join before this in this file")]
    NoJoin {
        /// The member name in the record.
        member: String,
    },
    /// A delivered message has a producer and no sequence, or a sequence and no producer.
    #[error("half a stamp: a producer without a sequence, or a sequence without a producer")]
    HalfStamp,
    /// A message has more recorded outcomes than recorded pushes.
    #[error("an outcome of message {producer}/{sequence}, which was not invoked so often")]
    NoInvoke {
        /// The id of the producer.
        producer: u64,
        /// The sequence number of the message.
        sequence: u64,
    },
    /// Two pushes with different contents use the same producer and sequence.
    #[error("message {producer}/{sequence} is invoked with two contents")]
    TwoContents {
        /// The id of the producer.
        producer: u64,
        /// The sequence number of the message.
        sequence: u64,
    },
    /// The run has more clusters or readers than the checker can number.
    #[error("more than {0} clusters or readers")]
    TooManyNames(usize),
}
