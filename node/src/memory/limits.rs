//! The limit of memory that the machine or the container sets for this process.
//!
//! A container's memory limit is that of its control group (cgroup), version 1 or 2. A cgroup is also bound by the
//! limits of its ancestors. `ulimit -v` and `-d` limit the memory of a process on any machine. The lowest of these
//! limits applies.
//!
//! A node that is alone in a cgroup with a limit *owns* that limit, and by default uses it all. It shares any other limit with
//! unknown programs.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::{Resource, getrlimit};

use crate::platform;

/// The memory for messages of a node that shares its machine, and has no `--memory`.
pub(crate) const MEMORY_BYTES_DEFAULT: usize = 512 << 20;

/// The memory that this process may use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemoryLimit {
    /// The limit in bytes. When several limits apply, this is the lowest one.
    pub bytes: u64,
    /// Where the limit comes from.
    pub source: LimitSource,
    /// The folder of the cgroup, if this process owns the limit.
    own_group: Option<PathBuf>,
}

/// Where a memory limit comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LimitSource {
    /// The memory of the machine.
    Machine,
    /// The limit of the process's cgroup or one of its ancestors. Containers and systemd units set such limits.
    ControlGroup,
    /// `ulimit -v` or `ulimit -d`.
    Process,
}

impl MemoryLimit {
    /// The limit of this process. `None` when the system does not report one.
    #[must_use]
    pub fn current() -> Option<Self> {
        let read = |path: &Path| fs::read_to_string(path).ok();
        let proc = |name: &str| read(&Path::new("/proc").join(name)).unwrap_or_default();
        let group = control_group(&proc("self/cgroup"), &proc("self/mountinfo"), std::process::id(), read);
        let soft_limit = |resource| getrlimit(resource).current;
        let mapped = soft_limit(Resource::As).map(|bytes| bytes.saturating_sub(UNUSED_ADDRESS_BYTES));
        let process = mapped.into_iter().chain(soft_limit(Resource::Data)).min();
        let shared = |bytes: Option<u64>, source| Some(Self { bytes: bytes?, source, own_group: None });
        let limits =
            [shared(platform::memory_bytes(), LimitSource::Machine), group, shared(process, LimitSource::Process)];
        limits.into_iter().flatten().min_by_key(|limit| limit.bytes)
    }

    /// This limit with the size that the cgroup has now. `None` without such a limit, and when the process can open no file.
    pub(crate) fn renewed(&self) -> Option<Self> {
        let present = Self::current().filter(|limit| limit.source == LimitSource::ControlGroup)?;
        // A command that an operator runs in the container does not end the ownership.
        Some(Self { own_group: self.own_group.clone().or(present.own_group), ..present })
    }
}

/// The margin that the node subtracts from `ulimit -v` to get its usable memory. That limit also counts address space
/// that is reserved but never used. A node on two cores reserves 300 MiB in this way.
const UNUSED_ADDRESS_BYTES: u64 = 350 << 20;
/// The least memory that the default `--memory` leaves of a limit that the node owns, and of one that it shares.
const OWN_REST_BYTES: u64 = 80 << 20;
const SHARED_REST_BYTES: u64 = 150 << 20;
/// The fixed part of the process' limit, when that follows from `--memory`.
const PROCESS_BYTES: usize = 256 << 20;
/// The memory that a process needs beside the values that it loads.
const LOAD_BYTES: usize = 48 << 20;
/// The fixed part of a node's minimum memory overhead. With a full log, a node needs `--memory`, a further sixteenth of
/// `--memory`, and this many bytes.
///
/// Measured with one publisher and no subscriber. The pages of the binary are not included, because the kernel can
/// reclaim them.
const FULL_BYTES: u64 = 16 << 20;

impl MemoryLimit {
    /// The largest `--memory` that leaves the rest of the process enough room under a light load, in bytes. That is seven eighths
    /// of a large limit, and at least a third of a small one.
    #[must_use]
    pub fn most_for_messages(&self) -> usize {
        let rest = if self.own_group.is_some() { OWN_REST_BYTES } else { SHARED_REST_BYTES };
        let most = self.bytes.saturating_sub(rest.max(self.bytes / 8)).max(self.bytes / 3);
        usize::try_from(most).unwrap_or(usize::MAX)
    }

    /// The default of `--memory`. Under a shared limit, it is at most 512 MiB.
    #[must_use]
    pub fn default_for_messages(&self) -> usize {
        let most = self.most_for_messages();
        if self.own_group.is_some() { most } else { most.min(MEMORY_BYTES_DEFAULT) }
    }

    /// The default of `--connection-memory`: half of the memory beside a full log of `memory_bytes`. Under an own limit, the
    /// history gives way to connections, so they get at least a third of the limit.
    pub(crate) fn default_for_connections(&self, memory_bytes: usize) -> usize {
        let half = self.bytes.saturating_sub(full_bytes(memory_bytes)) / 2;
        let least = if self.own_group.is_some() { self.bytes / 3 } else { 0 };
        usize::try_from(half.max(least)).unwrap_or(usize::MAX)
    }

    /// The most values and groups that fit: nine sixteenths of the limit, less 20 MiB. The allocator wastes a third as much, and
    /// the history and the process' margin need the rest.
    pub(crate) fn most_for_kept(&self) -> usize {
        (self.usable_bytes() / 16 * 9).saturating_sub(20 << 20).max(self.usable_bytes() / 4)
    }

    pub(crate) fn usable_bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX).min(usize::MAX / 2)
    }

    /// The kernel's memory that counts towards an own limit, and that the kernel cannot reclaim.
    pub(crate) fn kernel_bytes(&self) -> usize {
        let Some(group) = self.own_group.as_ref().filter(|group| group.join(LIMIT_FILE_2).exists()) else { return 0 };
        kernel_bytes(&fs::read_to_string(group.join("memory.stat")).unwrap_or_default())
    }

    /// Whether this limit has room for a `--memory` of `memory_bytes`, plus the node's minimum overhead. If not, the
    /// operating system kills the node before its log is full.
    #[must_use]
    pub fn has_room_for(&self, memory_bytes: usize) -> bool {
        full_bytes(memory_bytes) <= self.bytes
    }
}

/// The limit of a process with this `--memory`, unless the system allows less. `connection_bytes` count twice, because the clients
/// of other nodes also need memory here.
pub(crate) fn process_limit_bytes(memory_bytes: usize, connection_bytes: usize) -> usize {
    memory_bytes.saturating_add(memory_bytes / 4 + PROCESS_BYTES + 2 * connection_bytes)
}

/// The least limit under which a process can load so many bytes of values and groups. The allocator wastes up to a third as much.
pub(crate) fn limit_for_load(kept_bytes: usize) -> usize {
    kept_bytes.saturating_add(kept_bytes / 3 + LOAD_BYTES)
}

/// The limit of a container whose default `--memory` is at least this large.
pub(crate) fn limit_for_memory(memory_bytes: usize) -> usize {
    let rest_bytes = (memory_bytes as u64).div_ceil(7).max(OWN_REST_BYTES);
    memory_bytes.saturating_add(usize::try_from(rest_bytes).unwrap_or(usize::MAX))
}

/// Adds up the sockets and the other kernel memory in the `memory.stat` of a cgroup of version 2.
fn kernel_bytes(stat: &str) -> usize {
    let figures = stat.lines().filter_map(|line| line.split_once(' '));
    let counted = figures.filter(|(name, _)| ["sock", "slab_unreclaimable", "pagetables"].contains(name));
    counted.filter_map(|(_, bytes)| bytes.parse::<usize>().ok()).sum()
}

fn full_bytes(memory_bytes: usize) -> u64 {
    let memory = memory_bytes as u64;
    memory.saturating_add(memory / 16).saturating_add(FULL_BYTES)
}

/// The file with the limit of a cgroup of version 2.
const LIMIT_FILE_2: &str = "memory.max";

/// The lowest memory limit of a process's cgroup and its ancestors. The first arguments are the contents of
/// `/proc/self/cgroup` and `/proc/self/mountinfo`.
fn control_group(
    cgroup: &str,
    mountinfo: &str,
    process: u32,
    read: impl Fn(&Path) -> Option<String>,
) -> Option<MemoryLimit> {
    let mut limits = Vec::new();
    let mut own = None;
    for line in cgroup.lines() {
        // Each line has the form hierarchy-ID:controllers:path.
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        let (limit_file, mount) = match controllers {
            "" => (LIMIT_FILE_2, mounts(mountinfo, "cgroup2", "").next()),
            _ if has(controllers, "memory") => ("memory.limit_in_bytes", mounts(mountinfo, "cgroup", "memory").next()),
            _ => continue,
        };
        let Some((root, mount_point)) = mount else { continue };
        // Find the cgroup's directory. `path` may be the cgroup's path on the host, but a container may mount only the
        // subtree `root`. So remove `root` from `path`. If `path` is outside `root`, use the mount point itself.
        let group = mount_point.join(Path::new(path).strip_prefix(root).unwrap_or(Path::new("")));
        let groups = group.ancestors().take_while(|group| group.starts_with(&mount_point));
        // Without a limit, cgroup v2 reports "max", which does not parse and is skipped. Cgroup v1 reports a number
        // that exceeds the memory of any machine.
        let limit_of = |group: &Path| read(&group.join(limit_file))?.trim().parse::<u64>().ok();
        limits.extend(groups.filter_map(limit_of));
        if let Some(bytes) = limit_of(&group)
            && read(&group.join("cgroup.procs")).is_some_and(|processes| is_alone(process, &processes))
        {
            own = Some((bytes, group.clone()));
        }
        // Version 1 also reports the lowest limit of the parent groups, even if they are not mounted here.
        let stat = read(&group.join("memory.stat")).unwrap_or_default();
        let inherited = stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
        limits.extend(inherited.and_then(|bytes| bytes.trim().parse::<u64>().ok()));
    }
    let bytes = limits.into_iter().min()?;
    let own_group = own.filter(|(own_bytes, _)| *own_bytes == bytes).map(|(_, group)| group);
    Some(MemoryLimit { bytes, source: LimitSource::ControlGroup, own_group })
}

/// Whether a cgroup has no other process, except the init of its container. A container's own command also counts as alone, because
/// health checks come and go.
fn is_alone(process: u32, processes: &str) -> bool {
    process == 1 || processes.lines().all(|id| id == "1" || id.parse() == Ok(process))
}

/// Finds the mounts with the file system type `kind` and the mount option `option`. An empty `option` matches any
/// mount. Returns each mount's root within the file system, and its mount point.
fn mounts<'a>(mountinfo: &'a str, kind: &'a str, option: &'a str) -> impl Iterator<Item = (&'a str, PathBuf)> {
    mountinfo.lines().filter_map(move |line| {
        // The fields of a line: ID parent device root mount-point options.. - type source super-options
        let (mount, system) = line.split_once(" - ")?;
        let (mut mount, mut system) = (mount.split(' ').skip(3), system.split(' '));
        let (root, mount_point) = (mount.next()?, mount.next()?);
        let (type_, options) = (system.next()?, system.nth(1)?);
        (type_ == kind && (option.is_empty() || has(options, option))).then(|| (root, mount_point.into()))
    })
}

fn has(list: &str, element: &str) -> bool {
    list.split(',').any(|it| it == element)
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "29 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate";
    const V1: &str = "31 23 0:28 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      32 23 0:29 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory";

    /// The cgroup memory limit, read from a fake file system. `files` has pairs of path and content.
    fn limit(cgroup: &str, mountinfo: &str, files: &[(&str, &str)]) -> Option<u64> {
        group(cgroup, mountinfo, files).map(|limit| limit.bytes)
    }

    /// The limit of the process 7.
    fn group(cgroup: &str, mountinfo: &str, files: &[(&str, &str)]) -> Option<MemoryLimit> {
        let read = |path: &Path| {
            let file = files.iter().find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        };
        control_group(cgroup, mountinfo, 7, read)
    }

    #[test]
    fn least_limit_of_a_group_and_those_above_counts() {
        let files = [
            ("/sys/fs/cgroup/pod/memory.max", "300"),
            ("/sys/fs/cgroup/pod/app/memory.max", "500"),
            ("/sys/fs/cgroup/pod/app/worker/memory.max", "max"),
            ("/sys/fs/cgroup/other/memory.max", "1"),
        ];
        assert_eq!(limit("0::/pod/app/worker", V2, &files), Some(300));
        assert_eq!(limit("0::/pod/app/worker", V2, &files[1..]), Some(500));
        assert_eq!(limit("0::/pod/app/worker", V2, &files[2..]), None);
    }

    #[test]
    fn first_version_of_control_groups_is_read_too() {
        let groups = "5:cpuacct,cpu:/unit\n4:memory:/unit\n0::/";
        let unlimited = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712");
        let own = ("/sys/fs/cgroup/memory/unit/memory.limit_in_bytes", "400");
        assert_eq!(limit(groups, V1, &[unlimited, own]), Some(400));
        let stat = ("/sys/fs/cgroup/memory/unit/memory.stat", "cache 7\nhierarchical_memory_limit 200\nrss 9");
        assert_eq!(limit(groups, V1, &[unlimited, own, stat]), Some(200));
    }

    #[test]
    fn container_finds_its_own_group_under_the_path_of_the_machine() {
        let mount = "40 23 0:29 /docker/4f2 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory";
        let files = [("/sys/fs/cgroup/memory/memory.limit_in_bytes", "300")];
        assert_eq!(limit("4:memory:/docker/4f2", mount, &files), Some(300));
        assert_eq!(limit("4:memory:/elsewhere", mount, &files), Some(300));
    }

    #[test]
    fn default_memory_is_512_mib_or_less_under_a_low_limit() {
        let limit =
            |mebibytes: u64| MemoryLimit { bytes: mebibytes << 20, source: LimitSource::Machine, own_group: None };
        let default = |mebibytes| limit(mebibytes).default_for_messages() >> 20;
        assert_eq!([24_000, 700, 662, 300, 120].map(default), [512, 512, 512, 150, 40]);
        assert!(limit(300).has_room_for(260 << 20) && !limit(300).has_room_for(290 << 20));
        assert!(!limit(300).has_room_for(usize::MAX));
    }

    #[test]
    fn only_a_node_alone_in_its_group_uses_the_whole_limit() {
        let default = |own: &str, parent: &str, processes: &str| {
            let files = [
                ("/sys/fs/cgroup/pod/memory.max", parent),
                ("/sys/fs/cgroup/pod/app/memory.max", own),
                ("/sys/fs/cgroup/pod/app/cgroup.procs", processes),
            ];
            group("0::/pod/app", V2, &files).unwrap().default_for_messages() >> 20
        };
        assert_eq!(["268435456", "536870912", "2147483648"].map(|own| default(own, "max", "7")), [176, 432, 1_792]);
        assert_eq!(default("2147483648", "2147483648", "1\n7"), 1_792);
        assert_eq!(default("2147483648", "max", "7\n8"), 512);
        assert_eq!(default("max", "2147483648", "7"), 512);
    }

    #[test]
    fn sockets_count_and_the_page_cache_does_not() {
        let stat =
            "anon 1000\nfile 2000\nkernel 900\npagetables 5\nsock 300\nslab_reclaimable 800\nslab_unreclaimable 20\n";
        assert_eq!(kernel_bytes(stat), 325);
    }

    #[test]
    fn recommended_memory_is_accepted() {
        for mebibytes in [64, 300, 2_048, 8_192, 1 << 20] {
            let limit = MemoryLimit { bytes: mebibytes << 20, source: LimitSource::Machine, own_group: None };
            assert!(limit.has_room_for(limit.most_for_messages()), "{mebibytes} MiB");
        }
    }

    #[test]
    fn named_limit_has_the_wanted_default_memory() {
        for memory_bytes in [64, 300, 561, 5_000].map(|mebibytes| mebibytes << 20) {
            let bytes = limit_for_memory(memory_bytes) as u64;
            let limit = MemoryLimit { bytes, source: LimitSource::ControlGroup, own_group: Some(PathBuf::new()) };
            assert_eq!(limit.default_for_messages() >> 20, memory_bytes >> 20);
        }
    }

    #[test]
    fn this_machine_has_a_limit() {
        assert!(MemoryLimit::current().is_some_and(|limit| limit.bytes > 0));
    }
}
