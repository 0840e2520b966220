//! Runs the nodes as `broky serve` processes on loopback. The nodes connect directly or through a proxy.
//!
//! With a [`Proxy`], each node advertises an address at which the proxy listens. The supervisor notifies the proxy when
//! a process starts or ends.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use broky_node::Ports;

use super::node::{Place, SupervisedNode};
use super::options::ClusterOptions;
use super::process::Process;
use super::runner::{Files, Life, Runner};
use crate::error::HarnessError;
use crate::proxy::{self, Proxy};
use crate::secure::node_flags;

/// The node processes of a cluster.
#[derive(Debug)]
pub(super) struct Processes {
    binary: PathBuf,
    options: ClusterOptions,
    ports: Ports,
    proxy: Option<Proxy>,
}

impl Processes {
    /// Starts the fault proxy if `options` has a `proxy_seed`. Starts no node yet.
    ///
    /// # Panics
    /// When it starts the proxy outside of a tokio runtime.
    pub(super) fn new(binary: PathBuf, options: ClusterOptions) -> Self {
        let proxy = options.proxy_seed.map(Proxy::start);
        Self { binary, options, ports: Ports::of_this_process(), proxy }
    }

    fn arguments(&self, at: usize, node: &SupervisedNode, audit: &Path) -> Vec<String> {
        let join: Vec<_> = node.join.iter().map(SocketAddr::to_string).collect();
        // By default, nodes push messages about cluster events. Turn that off: the history checker knows only the
        // messages of the test's producers, and would report the extra offsets as a violation.
        let mut arguments = vec!["serve".to_owned(), "--events=false".to_owned()];
        let mut flag = |name: &str, value: String| arguments.extend([name.to_owned(), value]);
        flag("--name", node.name.clone());
        flag("--listen", node.client.to_string());
        flag("--peer-listen", node.peer.to_string());
        flag("--admin-listen", node.admin.to_string());
        flag("--join", join.join(","));
        flag("--vbuckets", self.options.vbuckets.to_string());
        flag("--memory", self.options.memory.clone());
        flag("--workers", self.options.workers_of(at).to_string());
        flag("--shards", self.options.shards.to_string());
        flag("--audit", audit.display().to_string());
        if let Some(advertised) = node.advertised {
            flag("--advertise", advertised.to_string());
        }
        if let Some(expect) = node.expect {
            flag("--expect", expect.to_string());
        }
        if self.options.is_durable {
            flag("--data-dir", data_of(&self.options.directory, node).display().to_string());
        }
        arguments.extend(node_flags());
        arguments
    }
}

impl Runner for Processes {
    fn place(&mut self, at: usize) -> Result<Place, HarnessError> {
        let mut free = || self.ports.free().map_err(HarnessError::io("find a free port"));
        let (client, peer, admin) = (free()?, free()?, free()?);
        let advertised = self.proxy.is_some().then(|| Proxy::address_of(at));
        if let (Some(proxy), Some(advertised)) = (&self.proxy, advertised) {
            proxy.add_node(proxy::Place { advertised, client, peer });
        }
        Ok(Place { name: format!("n{at}"), client, peer, admin, advertised })
    }

    fn start(&mut self, at: usize, node: &SupervisedNode, files: &Files) -> Result<Box<dyn Life>, HarnessError> {
        let arguments = self.arguments(at, node, &files.audit);
        let started = File::create(&files.log).and_then(|log| Process::start(&self.binary, &arguments, log));
        let process = started.map_err(HarnessError::io(format!("start {}", node.name)))?;
        self.proxy.iter().try_for_each(|proxy| proxy.set_up(at, process.pid()))?;
        Ok(Box::new(process))
    }

    /// Tells the proxy that the node's process has ended. From now on, the proxy refuses connections to the node.
    fn note_gone(&mut self, at: usize) {
        self.proxy.iter().for_each(|proxy| proxy.set_down(at));
    }

    /// Cuts the node off from all other nodes. Clients still reach the node.
    fn isolate(&mut self, at: usize) -> Result<(), HarnessError> {
        let proxy = self.proxy.as_ref();
        let proxy = proxy.ok_or_else(|| HarnessError::answer(format!("cut n{at} off"), "there is no proxy"))?;
        proxy.isolate(at);
        Ok(())
    }

    fn mend(&mut self) -> Result<(), HarnessError> {
        self.proxy.iter().for_each(Proxy::heal);
        Ok(())
    }

    fn proxy(&self) -> Option<&Proxy> {
        self.proxy.as_ref()
    }
}

/// The data directory of a node, which holds the raft log of the control plane.
pub(super) fn data_of(directory: &Path, node: &SupervisedNode) -> PathBuf {
    directory.join(format!("{}.data", node.name))
}
