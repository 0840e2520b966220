//! The machine of a node that runs as the packages run it: a limit on the process' memory, a disk, and a wall clock.
//!
//! Each process gets a new memory cgroup, as a restarted container does. The disk is a small ext4 on a loop device. A
//! tmpfs would not do, because the kernel charges its files to the writer's memory. A *ballast* file takes the room that
//! the node must not have. libfaketime shifts the wall clock.

use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::cgroup::Cgroup;
use super::guard::Guard;
use crate::error::HarnessError;

/// The disk is this much larger than the memory, for the control log and the file system.
const DISK_EXTRA_BYTES: u64 = 64 << 20;
/// A right clock is this far ahead of the harness. So a clock that is behind still accepts the harness' certificates.
const RIGHT_HOURS: i64 = 6;

/// Removes the shared memory that libfaketime leaves after a kill. `$1` is the machine's folder.
const CLEAR: &str = r#"pid=$(cat "$1/pid"); rm -f "/dev/shm/faketime_shm_$pid" "/dev/shm/sem.faketime_sem_$pid""#;
/// Enters the cgroup `$2`, and executes the further arguments with the machine's clock.
const ENTER: &str = r#"
    set -e
    echo $$ >"$1/pid"
    echo $$ >"$2/cgroup.procs"
    export FAKETIME_TIMESTAMP_FILE="$1/clock" FAKETIME_CACHE_DURATION=1
    export FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_FORCE_MONOTONIC_FIX=0
    shift 2
    LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' exec "$@""#;
/// The harness allocates the whole image `$1/image` of `$2` bytes, so that no write charges its pages to a node.
const MOUNT: &str = r#"
    set -e
    truncate --size "$2" "$1/image"
    mkfs.ext4 -q -b 4096 -m 0 -N 1024 -O ^has_journal -E nodiscard,lazy_itable_init=0 "$1/image"
    fallocate --length "$2" "$1/image"
    mount -o loop "$1/image" "$1/disk""#;
/// Removes the disk and the cgroup `$2`. When the harness was killed, the node can still be in the group for a moment.
const REMOVE: &str = r#"
    umount --lazy "$1/disk"
    rm -f "$1/image"
    for _ in $(seq 100); do [ ! -d "$2" ] || rmdir "$2" && exit; sleep 0.1; done
    exit 1"#;

/// The memory limit, the disk and the wall clock of one node. Dropping this value removes them.
#[derive(Debug)]
pub struct Machine {
    folder: PathBuf,
    group: Cgroup,
    memory_bytes: u64,
    /// The kernel's kills in the groups of earlier processes.
    earlier_kills: Cell<u64>,
    _guard: Guard,
}

impl Machine {
    /// Checks that this system can provide machines.
    ///
    /// # Errors
    /// When it cannot. The text names the need.
    pub fn require() -> Result<(), String> {
        if !rustix::process::geteuid().is_root() {
            return Err("it needs root, for cgroups and mounts".to_owned());
        }
        for (program, package) in [("faketime", "faketime"), ("mkfs.ext4", "e2fsprogs")] {
            shell(r#"command -v "$1""#, &[Path::new(program)])
                .map_err(|_| format!("it needs {program}, from Debian's package {package}"))?;
        }
        if !Path::new("/dev/loop-control").exists() {
            return Err("it needs loop devices".to_owned());
        }
        let limited = Cgroup::own().and_then(|own| {
            let trial = own.child(&format!("broky-chaos-{}", std::process::id()));
            trial.create(1 << 30).and(fs::remove_dir(&trial.path))
        });
        limited.map_err(|error| format!("it needs to create memory cgroups: {error}"))
    }

    /// Creates the machine of the node `name` in a new folder below `directory`.
    pub(super) fn new(directory: &Path, name: &str, memory_bytes: u64) -> Result<Self, HarnessError> {
        let failed = || HarnessError::io(format!("make the machine of {name}"));
        let folder = directory.join(format!("{name}.machine"));
        fs::create_dir_all(folder.join("disk")).and_then(|()| fs::write(folder.join("pid"), "")).map_err(failed())?;
        let group = Cgroup::own().map_err(failed())?.child(&format!("broky-chaos-{}-{name}", std::process::id()));
        let mut remove = Command::new("sh");
        remove.args(["-c", &format!("{CLEAR}{REMOVE}"), "sh"]).args([&folder, &group.path]);
        let guard = Guard::set(&remove, &folder.join("removal.log"))?;
        shell(MOUNT, &[&folder, Path::new(&(memory_bytes + DISK_EXTRA_BYTES).to_string())]).map_err(failed())?;
        let machine = Self { folder, group, memory_bytes, earlier_kills: Cell::new(0), _guard: guard };
        machine.set_clock(0)?;
        Ok(machine)
    }

    /// Creates the cgroup of the next process. Returns the arguments with which `sh` executes `binary` in it.
    pub(super) fn prepare(&self, binary: &Path) -> io::Result<Vec<String>> {
        self.earlier_kills.set(self.kills());
        if self.group.path.exists() {
            fs::remove_dir(&self.group.path)?;
        }
        self.group.create(self.memory_bytes)?;
        let mut arguments = vec!["-c".to_owned(), format!("{CLEAR}{ENTER}"), "sh".to_owned()];
        arguments.extend([self.folder.as_path(), &self.group.path, binary].map(|path| path.display().to_string()));
        Ok(arguments)
    }

    /// How often the kernel has killed a process for its memory.
    #[must_use]
    pub fn kills(&self) -> u64 {
        self.earlier_kills.get() + self.group.kills()
    }

    /// The node's data directory.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.folder.join("disk/data")
    }

    /// The paths and sizes of all files that stops have written to the data directory.
    #[must_use]
    pub fn saved_files(&self) -> Vec<(PathBuf, u64)> {
        let entries = fs::read_dir(self.data()).into_iter().flatten().flatten();
        let saved = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("saved."));
        saved.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.len()))).collect()
    }

    /// The size of all saved files.
    #[must_use]
    pub fn saved_bytes(&self) -> u64 {
        self.saved_files().iter().map(|(_, bytes)| bytes).sum()
    }

    /// Deletes the saved files, as an operator may do beside a running node.
    ///
    /// # Errors
    /// When a file cannot be deleted.
    pub fn delete_saved_files(&self) -> Result<(), HarnessError> {
        let deleted = self.saved_files().iter().try_for_each(|(path, _)| fs::remove_file(path));
        deleted.map_err(HarnessError::io("delete a saved file"))
    }

    /// Leaves this much of the disk to the saved files, including the present ones.
    ///
    /// # Errors
    /// When the ballast cannot be written.
    pub fn set_room(&self, room_bytes: u64) -> Result<(), HarnessError> {
        let path = self.folder.join("disk/ballast");
        let filled = File::create(&path).and_then(|ballast| {
            let disk = statvfs(&path)?;
            match (disk.f_bavail * disk.f_frsize).saturating_sub(room_bytes.saturating_sub(self.saved_bytes())) {
                0 => Ok(()),
                excess_bytes => Ok(fallocate(ballast, FallocateFlags::empty(), 0, excess_bytes)?),
            }
        });
        filled.map_err(HarnessError::io(format!("write {}", path.display())))
    }

    /// Sets the wall clock this many hours ahead. A running process follows within about a second.
    ///
    /// # Errors
    /// When the clock's file cannot be written.
    pub fn set_clock(&self, hours: i64) -> Result<(), HarnessError> {
        let draft = self.folder.join("clock.new");
        let written = fs::write(&draft, format!("{:+}h\n", RIGHT_HOURS + hours));
        written.and_then(|()| fs::rename(draft, self.folder.join("clock"))).map_err(HarnessError::io("set a clock"))
    }

    /// Whether the running process has loaded libfaketime. A static program cannot.
    #[must_use]
    pub fn follows_clock(&self) -> bool {
        let pid = fs::read_to_string(self.folder.join("pid")).unwrap_or_default();
        fs::read_to_string(format!("/proc/{}/maps", pid.trim())).is_ok_and(|maps| maps.contains("libfaketime"))
    }
}

/// Runs a script. An error has its output.
fn shell(script: &str, arguments: &[&Path]) -> io::Result<()> {
    let output = Command::new("sh").args(["-c", script, "sh"]).args(arguments).output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()))
}
