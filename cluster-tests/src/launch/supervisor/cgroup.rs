//! Memory cgroups of version 1 or 2, below the group of the harness.
//!
//! In version 2, a group with processes cannot limit the memory of its children. So the harness first moves itself into
//! a child ([`LEAF`]). That works only when no other process shares its group.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// The group to which the harness moves in version 2. It ends with the harness' scope or container.
const LEAF: &str = "broky-chaos";

/// The folder of a memory cgroup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Cgroup {
    pub(super) path: PathBuf,
    version: Version,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Version {
    One,
    Two,
}

impl Cgroup {
    /// The group in which the harness has started. Prepares it for children with limits.
    pub(super) fn own() -> io::Result<Self> {
        let own = Self::find(&fs::read_to_string("/proc/self/cgroup")?);
        let own = own.ok_or_else(|| io::Error::other("this process has no memory cgroup"))?;
        let enable = || fs::write(own.path.join("cgroup.subtree_control"), "+memory");
        if own.version == Version::Two && enable().is_err() {
            let leaf = own.path.join(LEAF);
            fs::create_dir_all(&leaf)?;
            fs::write(leaf.join("cgroup.procs"), "0")?;
            if let Err(error) = enable() {
                fs::write(own.path.join("cgroup.procs"), "0")?;
                fs::remove_dir(leaf)?;
                let cure = "run this program alone in a group, with `systemd-run --scope -p Delegate=yes`";
                return Err(io::Error::other(format!("{error}; {cure}")));
            }
        }
        Ok(own)
    }

    /// `listing` is the text of `/proc/self/cgroup`, whose lines have the form `ID:CONTROLLERS:PATH`.
    fn find(listing: &str) -> Option<Self> {
        let path_of = |controller: &str| {
            let mut groups = listing.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
            groups.find(|(controllers, _)| controllers.split(',').any(|it| it == controller)).map(|(_, path)| path)
        };
        if let Some(path) = path_of("memory") {
            // A container mounts only its own group, but sees the path on the host.
            let mount = Path::new("/sys/fs/cgroup/memory");
            let path = Some(mount.join(path)).filter(|path| path.exists()).unwrap_or_else(|| mount.to_owned());
            return Some(Self { path, version: Version::One });
        }
        let path = path_of("")?;
        let path = Path::new("/sys/fs/cgroup").join(path.strip_suffix(LEAF).unwrap_or(path));
        Some(Self { path, version: Version::Two })
    }

    /// Names a child, without creating it.
    pub(super) fn child(&self, name: &str) -> Self {
        Self { path: self.path.join(name), version: self.version }
    }

    /// Creates the group with this limit and without swap.
    pub(super) fn create(&self, limit_bytes: u64) -> io::Result<()> {
        let (limit, swap, swap_bytes) = match self.version {
            Version::One => ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", limit_bytes),
            Version::Two => ("memory.max", "memory.swap.max", 0),
        };
        fs::create_dir(&self.path)?;
        fs::write(self.path.join(limit), limit_bytes.to_string())?;
        match self.version {
            _ if self.path.join(swap).exists() => fs::write(self.path.join(swap), swap_bytes.to_string()),
            // The kernel does not count swap.
            Version::One => fs::write(self.path.join("memory.swappiness"), "0"),
            Version::Two => Ok(()),
        }
    }

    /// The number of processes that the kernel has killed in this group. 0 when the group does not exist.
    pub(super) fn kills(&self) -> u64 {
        let file = match self.version {
            Version::One => "memory.oom_control",
            Version::Two => "memory.events",
        };
        let text = fs::read_to_string(self.path.join(file)).unwrap_or_default();
        text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_controller_decides_the_version() {
        assert_eq!(Cgroup::find("4:cpu,memory:/\n0::/a\n").unwrap().version, Version::One);
        assert_eq!(Cgroup::find("4:cpu:/\n0::/a\n").unwrap().version, Version::Two);
        assert_eq!(Cgroup::find("4:cpu:/\n"), None);
    }

    #[test]
    fn harness_in_its_leaf_finds_the_group_in_which_it_started() {
        for listing in ["0::/a.scope\n", "0::/a.scope/broky-chaos\n"] {
            assert_eq!(Cgroup::find(listing).unwrap().path, Path::new("/sys/fs/cgroup/a.scope"));
        }
    }
}
