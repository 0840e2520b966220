//! The audit: a file with the decisions of the control plane, in the order in which this process applies them.
//!
//! After a cluster test, a checker program reads the audit files of all nodes. Polling the cluster map instead would
//! miss short-lived states.
//!
//! A separate thread writes the file, so no request waits for the disk. When the process is killed, the records that
//! are not written yet are lost, and the last line of the file may be cut short.
//!
//! Each line is one JSON object, an [`AuditRecord`]. Its time comes from `CLOCK_MONOTONIC`, which all processes of a
//! machine share. So a checker can merge the files.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};

use broky_proto::id::{MapVersion, Member};
use broky_ring::command::{IsrChange, Outcome};
use broky_ring::map::{ClusterMap, MapDiff};
use broky_ring::state::IsrRefusal;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// One line of the audit file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The time of the event, in nanoseconds of `CLOCK_MONOTONIC`.
    pub t_ns: u64,
    /// The decision or state change that the process recorded.
    pub event: AuditEvent,
}

/// A decision or state change that a process records in its audit file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditEvent {
    /// The first line of each file: the process that writes the file.
    Process {
        /// The node's name.
        node: String,
        /// The process id.
        pid: u32,
    },
    /// The cluster has registered this process with this node id and incarnation.
    Registered(Member),
    /// The cluster map changed, by one log entry or by a snapshot that replaces several entries.
    Map(MapDiff),
    /// The cluster state rejected a proposed change to the ISR of a vbucket.
    Refused {
        /// The proposed change.
        change: IsrChange,
        /// The reason for the rejection.
        refusal: IsrRefusal,
    },
}

/// A handle to the audit file. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Audit {
    lines: Sender<AuditRecord>,
}

impl Audit {
    /// Creates or overwrites the audit file, and starts the thread that writes to the file.
    pub fn begin(path: &Path, node: &str) -> io::Result<Self> {
        let file = BufWriter::new(File::create(path)?);
        let (lines, received) = channel();
        std::thread::Builder::new().name("broky-audit".to_owned()).spawn(move || write(file, &received))?;
        let audit = Self { lines };
        audit.add(AuditEvent::Process { node: node.to_owned(), pid: std::process::id() });
        Ok(audit)
    }

    /// Records that this process is registered as `member`.
    pub(crate) fn registered(&self, member: Member) {
        self.add(AuditEvent::Registered(member));
    }

    /// Records the changes of the map since version `since`, if there are any.
    pub(crate) fn map(&self, map: &ClusterMap, since: MapVersion) {
        if map.version() > since {
            self.add(AuditEvent::Map(map.diff(since)));
        }
    }

    /// Records each of the proposed ISR `changes` that the cluster state has rejected. `outcome` has the result of each
    /// change.
    pub(crate) fn isr_changes(&self, changes: Vec<IsrChange>, outcome: &Outcome) {
        if let Outcome::AlterIsr(Ok(outcomes)) = outcome {
            for (change, outcome) in changes.into_iter().zip(outcomes) {
                if let Err(refusal) = outcome {
                    self.add(AuditEvent::Refused { change, refusal: *refusal });
                }
            }
        }
    }

    fn add(&self, event: AuditEvent) {
        let now = clock_gettime(ClockId::Monotonic);
        let (seconds, nanos) = (u64::try_from(now.tv_sec), u64::try_from(now.tv_nsec));
        let t_ns = seconds.unwrap_or_default() * 1_000_000_000 + nanos.unwrap_or_default();
        // The send fails only when the writing thread has ended, after a write error that it has logged. This record is
        // then lost.
        let _ = self.lines.send(AuditRecord { t_ns, event });
    }
}

/// Writes records until all [`Audit`] handles are dropped or a write fails.
fn write(mut file: BufWriter<File>, lines: &Receiver<AuditRecord>) {
    while let Ok(first) = lines.recv() {
        let written = std::iter::once(first).chain(lines.try_iter()).try_for_each(|record| {
            serde_json::to_writer(&mut file, &record)?;
            file.write_all(b"\n")
        });
        if let Err(error) = written.and_then(|()| file.flush()) {
            return tracing::error!(%error, "the audit cannot be written, and ends");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use broky_proto::id::{Epoch, Incarnation, IsrVersion, NodeId, VBucketId};
    use std::time::{Duration, Instant};

    #[test]
    fn audit_file_names_its_process_and_member_id() {
        let folder = std::env::temp_dir().join(format!("broky-audit-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let path = folder.join("a.audit");
        let audit = Audit::begin(&path, "a").unwrap();
        let member = Member { node: NodeId(3), incarnation: Incarnation(7) };
        audit.registered(member);
        audit.map(&ClusterMap::default(), MapVersion(0));
        let change = |vbucket| IsrChange {
            vbucket: VBucketId(vbucket),
            epoch: Epoch(1),
            expected: IsrVersion(2),
            isr: vec![member],
        };
        let (taken, refusal) = (Ok(IsrVersion(3)), IsrRefusal::StaleVersion { current: IsrVersion(3) });
        audit.isr_changes(vec![change(1), change(2)], &Outcome::AlterIsr(Ok(vec![taken, Err(refusal)])));
        let deadline = Instant::now() + Duration::from_secs(10);
        let lines = loop {
            let text = std::fs::read_to_string(&path).unwrap();
            if text.lines().count() == 3 && text.ends_with('\n') {
                break text;
            }
            assert!(Instant::now() < deadline, "three lines are written, and not {text:?}");
            std::thread::yield_now();
        };
        let records: Vec<AuditRecord> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(records[0].event, AuditEvent::Process { node: "a".to_owned(), pid: std::process::id() });
        assert_eq!(records[1].event, AuditEvent::Registered(member));
        assert_eq!(records[2].event, AuditEvent::Refused { change: change(2), refusal });
        assert!(records[0].t_ns <= records[1].t_ns);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
