//! The messages of the demo: the lines of a file, repeated as often as needed.

use broky_shell::exit::{NO_INPUT, fail};
use broky_shell::text::read_file;
use bytes::Bytes;
use svix_ksuid::{Ksuid, KsuidLike as _};

use super::IS_OPTIMIZED;
use super::args::DemoArgs;

/// The lines to push when the user names no file: broky's own `Cargo.lock`, as a text that is always available.
const OWN: &str = include_str!("../../../Cargo.lock");
/// The number of lines without `--lines`. A build without optimization is much slower.
const LINES: u64 = if IS_OPTIMIZED { 2_000_000 } else { 200_000 };
/// Lines are spread over this many key_partitions.
const PARTITIONS: u64 = 64;
/// Longer lines are cut, so that no message exceeds a limit of the nodes.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Size of a message's unique id. The id is a prefix for this run of the demo, followed by the message number.
const UID_BYTES: usize = 20;
const RUN_BYTES: usize = UID_BYTES - size_of::<u64>();

/// Prefix of all unique ids in one run of the demo. It is the start of a KSUID: a timestamp, then random bytes.
type Run = [u8; RUN_BYTES];

/// The lines to push, and the key_partition and id of each.
pub(super) struct Input {
    pub(super) name: String,
    lines: Vec<Bytes>,
    /// The names of the key_partitions that the lines are spread over.
    pub(super) partitions: Vec<String>,
    pub(super) total: u64,
    run: Run,
}

/// One message to push.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Line<'a> {
    pub(super) partition: &'a [u8],
    pub(super) key: &'a [u8],
    pub(super) payload: &'a [u8],
}

impl Input {
    pub(super) fn open(args: &DemoArgs) -> anyhow::Result<Self> {
        let (name, text) = match &args.file {
            None => ("broky's own Cargo.lock".to_owned(), Bytes::from_static(OWN.as_bytes())),
            Some(path) => (path.display().to_string(), read_file(path)?.into()),
        };
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let lines: Vec<_> = lines.map(|line| text.slice_ref(line.get(..LINE_BYTES_MAX).unwrap_or(line))).collect();
        if lines.is_empty() {
            return Err(fail(NO_INPUT, format!("{name} has no lines")));
        }
        let partitions = (0..PARTITIONS).map(|number| format!("part-{number}")).collect();
        Ok(Self { name, lines, partitions, total: args.lines.unwrap_or(LINES), run: new_run() })
    }

    /// The uid of the message with this number.
    pub(super) fn uid(&self, number: u64) -> [u8; UID_BYTES] {
        let mut uid = [0; UID_BYTES];
        let (run, tail) = uid.split_at_mut(RUN_BYTES);
        run.copy_from_slice(&self.run);
        tail.copy_from_slice(&number.to_be_bytes());
        uid
    }

    /// The number of a delivered message. `None` when this run has no such message, or the subscriber does not want its key.
    pub(super) fn number_of(&self, uid: &[u8], delivered: Line<'_>, wants: fn(&[u8]) -> bool) -> Option<u64> {
        let number = u64::from_be_bytes(uid.strip_prefix(&self.run)?.try_into().ok()?);
        (number < self.total && self.line(number) == delivered && wants(delivered.key)).then_some(number)
    }

    /// Index of the message's key_partition.
    pub(super) fn partition_of(&self, number: u64) -> usize {
        usize::try_from(number % PARTITIONS).unwrap_or(0)
    }

    /// The message with this number.
    pub(super) fn line(&self, number: u64) -> Line<'_> {
        let at = usize::try_from(number % self.lines.len() as u64).unwrap_or(0);
        let payload = self.lines.get(at).map(Bytes::as_ref).unwrap_or_default();
        let partition = self.partitions.get(self.partition_of(number));
        let key: &[u8] = match payload.len() {
            0..20 => b"line.short",
            20..60 => b"line.mid",
            _ => b"line.long",
        };
        Line { partition: partition.map_or(b"", |partition| partition.as_bytes()), key, payload }
    }
}

fn new_run() -> Run {
    let mut run = [0; RUN_BYTES];
    let ksuid = Ksuid::new(None::<std::time::SystemTime>, None);
    run.iter_mut().zip(ksuid.bytes()).for_each(|(to, from)| *to = *from);
    run
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn altered_foreign_or_unwanted_message_has_no_number() {
        let input = Input::open(&DemoArgs { file: None, lines: Some(8), workers: None }).unwrap();
        let line = input.line(7);
        let uid = input.uid(7);
        assert_eq!(input.number_of(&uid, line, |_| true), Some(7));
        assert_eq!(input.number_of(&uid, line, |_| false), None);
        assert_eq!(input.number_of(&uid, Line { payload: b"another", ..line }, |_| true), None);
        assert_eq!(input.number_of(b"", line, |_| true), None);
        assert_eq!(input.number_of(&input.uid(8), input.line(8), |_| true), None);
    }
}
