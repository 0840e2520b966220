//! Runs the nodes as the containers of `docker-compose.yml`. So the tests run the same image, compose file and network
//! that users run.
//!
//! The harness creates a docker-compose project, which is removed even when the harness is killed ([`project`]). Docker
//! commands start, kill, pause and disconnect each container ([`container`]). Docker must not restart containers by
//! itself, because the harness would not record the restart.
//!
//! A disconnected container has no network at all, and its published ports are closed. So clients and the harness
//! itself cannot reach the node either.
//!
//! The engine must run on this machine, outside of a virtual machine. The checker identifies processes by pid and
//! orders records by time. Pids and times are comparable only under one kernel.

mod container;
mod engine;
mod inspect;
mod project;

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use self::container::Container;
pub use self::engine::{Engine, NoEngine};
use self::inspect::Attachment;
use self::project::{NAMES, Project};
use super::node::SupervisedNode;
use super::options::ClusterOptions;
use super::runner::{Files, Life, Runner};
use crate::error::HarnessError;
use crate::launch::NodeSpec;
use crate::proxy::Proxy;

/// The containers of a cluster.
#[derive(Debug)]
pub(super) struct Containers {
    nodes: Vec<Node>,
    /// The docker-compose project. Dropping it removes the containers.
    project: Project,
}

/// A container. One container runs several processes, one after the other.
#[derive(Debug)]
struct Node {
    id: String,
    /// Only the name and the addresses apply. The addresses are those of the published ports.
    spec: NodeSpec,
    network: Attachment,
    is_cut: bool,
}

impl Containers {
    /// Builds the image and creates the containers, without starting them.
    pub(super) fn new(engine: Engine, binary: &Path, options: &ClusterOptions) -> Result<Self, HarnessError> {
        let mut specs = Vec::new();
        for name in NAMES {
            let ports = NodeSpec::on_free_ports().map_err(HarnessError::io("find a free port"))?;
            specs.push(NodeSpec { name: Some(name.to_owned()), ..ports });
        }
        let project = Project::create(engine, binary, options, &specs)?;
        let mut nodes = Vec::new();
        for (name, spec) in NAMES.iter().zip(specs) {
            let id = project.container(name)?;
            let network = project.engine().inspect(&id)?.attachment(&id)?;
            nodes.push(Node { id, spec, network, is_cut: false });
        }
        Ok(Self { nodes, project })
    }

    fn node(&mut self, at: usize) -> Result<&mut Node, HarnessError> {
        let none = || HarnessError::answer(format!("container {at}"), "docker-compose.yml has no such node");
        self.nodes.get_mut(at).ok_or_else(none)
    }
}

impl Runner for Containers {
    fn place(&mut self, at: usize) -> Result<SupervisedNode, HarnessError> {
        Ok(SupervisedNode::new(self.node(at)?.spec.clone(), None))
    }

    fn start(&mut self, at: usize, node: &SupervisedNode, files: &Files) -> Result<Box<dyn Life>, HarnessError> {
        let id = self.node(at)?.id.clone();
        prepare_audit(&files.audit, &node.name)?;
        Ok(Box::new(Container::start(self.project.engine(), &id, &node.name, &files.log)?))
    }

    /// Does nothing, because Docker itself closes the ports of a container that has ended.
    fn note_gone(&mut self, _at: usize) {}

    fn isolate(&mut self, at: usize) -> Result<(), HarnessError> {
        let node = self.node(at)?;
        if node.is_cut {
            return Ok(());
        }
        node.is_cut = true;
        let (id, network) = (node.id.clone(), node.network.network.clone());
        self.project.engine().docker(&["network", "disconnect", &network, &id]).map(|_| ())
    }

    fn mend(&mut self) -> Result<(), HarnessError> {
        for node in self.nodes.iter_mut().filter(|node| node.is_cut) {
            let mut command = vec!["network", "connect"];
            node.network.aliases.iter().for_each(|alias| command.extend(["--alias", alias]));
            command.extend([node.network.network.as_str(), node.id.as_str()]);
            self.project.engine().docker(&command)?;
            node.is_cut = false;
        }
        Ok(())
    }

    fn proxy(&self) -> Option<&Proxy> {
        None
    }
}

/// Makes the container's next process write its `--audit` file to the path `audit` on the host.
///
/// The container's command line cannot change after the container is created. So `--audit` in the command line names a
/// symbolic link, and this function points the link to the new file.
fn prepare_audit(audit: &Path, name: &str) -> Result<(), HarnessError> {
    let failed = || HarnessError::io(format!("make {}", audit.display()));
    File::create(audit).map_err(failed())?;
    // Make the file writable for all users, because the node in the container does not run as the file's owner.
    std::fs::set_permissions(audit, Permissions::from_mode(0o666)).map_err(failed())?;
    let link: PathBuf = audit.with_file_name(project::audit_link(name));
    if link.is_symlink() {
        std::fs::remove_file(&link).map_err(failed())?;
    }
    std::os::unix::fs::symlink(audit.file_name().unwrap_or_default(), link).map_err(failed())
}
