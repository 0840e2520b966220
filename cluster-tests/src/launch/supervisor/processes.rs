//! Runs the nodes as `broky serve` processes on loopback. The nodes connect directly or through a proxy.
//!
//! With a [`Proxy`], each node advertises an address at which the proxy listens. The supervisor notifies the proxy when
//! a process starts or ends.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use rustix::process::Signal;

use super::leash;
use super::machine::Machine;
use super::node::SupervisedNode;
use super::options::ClusterOptions;
use super::runner::{Files, Life, Runner};
use crate::error::HarnessError;
use crate::launch::{Child, NodeSpec};
use crate::proxy::{self, Proxy};
use crate::secure::node_flags;

/// The node processes of a cluster.
#[derive(Debug)]
pub(super) struct Processes {
    binary: PathBuf,
    options: ClusterOptions,
    proxy: Option<Proxy>,
}

impl Processes {
    /// Starts the fault proxy if `options` has a `proxy_seed`. Starts no node yet.
    ///
    /// # Panics
    /// When it starts the proxy outside of a tokio runtime.
    pub(super) fn new(binary: PathBuf, options: ClusterOptions) -> Self {
        let proxy = options.proxy_seed.map(Proxy::start);
        Self { binary, options, proxy }
    }
}

impl Runner for Processes {
    fn place(&mut self, at: usize) -> Result<SupervisedNode, HarnessError> {
        let name = format!("n{at}");
        let advertised = self.proxy.is_some().then(|| Proxy::address_of(at));
        // By default, nodes push messages about cluster events. Turn that off: the history checker knows only the
        // messages of the test's producers, and would report the extra offsets as a violation.
        let mut flags = vec!["--events=false".to_owned()];
        flags.push(format!("--shards={}", self.options.shards));
        flags.extend(advertised.map(|address| format!("--advertise={address}")));
        // Under the light load of a scenario, the other nodes keep their workers on one thread.
        flags.extend((at % 2 == 1).then(|| "--always-move".to_owned()));
        flags.extend(node_flags());
        let directory = &self.options.directory;
        let machine = self.options.machine_bytes.map(|bytes| Machine::new(directory, &name, bytes)).transpose()?;
        flags.extend(machine.is_some().then(|| "--save-on-stop".to_owned()));
        let data = machine.as_ref().map_or_else(|| data_of(directory, &name), Machine::data);
        let spec = NodeSpec {
            data_dir: self.options.is_durable.then_some(data),
            name: Some(name),
            zone: self.options.zones.get(at).map(ToString::to_string),
            workers: Some(self.options.workers_of(at)),
            memory: machine.is_none().then(|| self.options.memory.clone()),
            vbuckets: Some(self.options.vbuckets),
            flags,
            ..NodeSpec::on_free_ports().map_err(HarnessError::io("find a free port"))?
        };
        if let (Some(proxy), Some(advertised)) = (&self.proxy, advertised) {
            proxy.add_node(proxy::Place { advertised, client: spec.client, peer: spec.peer });
        }
        Ok(SupervisedNode { machine, ..SupervisedNode::new(spec, advertised) })
    }

    fn start(&mut self, at: usize, node: &SupervisedNode, files: &Files) -> Result<Box<dyn Life>, HarnessError> {
        let arguments = node.spec.with(&[&format!("--audit={}", files.audit.display())]).arguments();
        let started = File::create(&files.log).and_then(|log| match &node.machine {
            Some(machine) => leash::spawn(Path::new("sh"), &[machine.prepare(&self.binary)?, arguments].concat(), log),
            None => leash::spawn(&self.binary, &arguments, log),
        });
        let process = started.map_err(HarnessError::io(format!("start {}", node.name)))?;
        let proxied = self.proxy.iter().try_for_each(|proxy| proxy.set_up(at, process.pid()));
        proxied.map_err(HarnessError::io(format!("put the proxy before {}", node.name)))?;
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

impl Life for Child {
    fn pid(&self) -> u32 {
        self.0.id()
    }

    fn signal(&mut self, signal: Signal) -> Result<(), HarnessError> {
        // An error means that the process has ended.
        let _ = Child::signal(self, signal);
        Ok(())
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        Child::ended(self)
    }

    fn wait(&mut self) -> Result<(), HarnessError> {
        self.0.wait().map(|_| ()).map_err(HarnessError::io("wait for the end of a process"))
    }
}

/// The data directory of a node, which holds the raft log of the control plane.
pub(super) fn data_of(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.data"))
}
