//! Describes a node process, and builds its `broky serve` command line.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{LazyLock, Mutex};

use broky_node::Ports;

/// The vbuckets of a test's lone node. Unoptimized, a node with the default of 1,024 takes three times the CPU to start.
pub const VBUCKETS: u32 = 64;

/// The settings of a node process. With `None`, the node uses its own default.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    /// `--name`.
    pub name: Option<String>,
    /// The address for clients, `--listen`.
    pub client: SocketAddr,
    /// The address for other nodes, `--peer-listen`.
    pub peer: SocketAddr,
    /// The address for operators, `--admin-listen`.
    pub admin: SocketAddr,
    /// The peer addresses at which the node looks for its cluster, `--join`. Empty for a lone node.
    pub join: Vec<SocketAddr>,
    /// The number of nodes that found a cluster together, `--expect`.
    pub expect: Option<usize>,
    /// `--data-dir`. With `None`, the node has none. It saves there only with `--save-on-stop` among the flags.
    pub data_dir: Option<PathBuf>,
    /// `--zone`.
    pub zone: Option<String>,
    /// `--workers`.
    pub workers: Option<u16>,
    /// `--memory`, for example `64MiB`.
    pub memory: Option<String>,
    /// `--vbuckets`.
    pub vbuckets: Option<u32>,
    /// Further arguments. A flag in this list replaces the field of the same meaning.
    pub flags: Vec<String>,
}

impl Default for NodeSpec {
    /// A lone node on loopback. The system chooses the ports, and only the node's log names them.
    fn default() -> Self {
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Self {
            name: None,
            client: any_port,
            peer: any_port,
            admin: any_port,
            join: Vec::new(),
            expect: None,
            data_dir: None,
            zone: None,
            workers: None,
            memory: None,
            vbuckets: None,
            flags: Vec::new(),
        }
    }
}

impl NodeSpec {
    /// A lone node whose ports are known before its start, and stay the same when it restarts.
    ///
    /// # Errors
    /// When no port is free.
    pub fn on_free_ports() -> io::Result<Self> {
        Ok(Self { client: free_address()?, peer: free_address()?, admin: free_address()?, ..Self::default() })
    }

    /// Returns a copy with these further arguments.
    #[must_use]
    pub fn with(&self, flags: &[&str]) -> Self {
        let mut spec = self.clone();
        spec.flags.extend(flags.iter().map(ToString::to_string));
        spec
    }

    /// The arguments of `broky`, beginning with `serve`.
    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        let join: Vec<_> = self.join.iter().map(SocketAddr::to_string).collect();
        let data_dir = self.data_dir.as_ref().map_or("none".to_owned(), |path| path.display().to_string());
        let fields = [
            ("--name", self.name.clone()),
            ("--listen", Some(self.client.to_string())),
            ("--peer-listen", Some(self.peer.to_string())),
            ("--admin-listen", Some(self.admin.to_string())),
            ("--join", (!join.is_empty()).then(|| join.join(","))),
            ("--expect", self.expect.map(|count| count.to_string())),
            ("--data-dir", Some(data_dir)),
            ("--save-on-stop", Some("false".to_owned())),
            ("--zone", self.zone.clone()),
            ("--workers", self.workers.map(|count| count.to_string())),
            ("--memory", self.memory.clone()),
            ("--vbuckets", self.vbuckets.map(|count| count.to_string())),
        ];
        let mut arguments = vec!["serve".to_owned(), "--found-at-once".to_owned()];
        for (flag, value) in fields {
            let is_replaced = self.flags.iter().any(|further| further.split('=').next() == Some(flag));
            if let Some(value) = value.filter(|_| !is_replaced) {
                arguments.extend([flag.to_owned(), value]);
            }
        }
        arguments.extend_from_slice(&self.flags);
        arguments
    }
}

/// Returns a loopback address with a free port, each port once. The system never assigns these ports by itself.
///
/// # Errors
/// When no port is free.
pub fn free_address() -> io::Result<SocketAddr> {
    static PORTS: LazyLock<Mutex<Ports>> = LazyLock::new(|| Mutex::new(Ports::of_this_process()));
    PORTS.lock().unwrap().free()
}
