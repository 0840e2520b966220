//! A docker-compose project with its own image, network, volumes and three containers.
//!
//! The project uses `docker-compose.yml` unchanged. A second file, in the log folder, changes three things:
//!
//! - Docker does not restart containers, so only the supervisor decides which nodes run.
//! - The peer port is published, because the harness reads the cluster map there.
//! - The nodes get the options of the run, such as `--vbuckets`.
//!
//! The second file is JSON, which is valid YAML.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::super::guard::Guard;
use super::super::options::ClusterOptions;
use super::engine::{Engine, run};
use crate::error::HarnessError;
use crate::launch::NodeSpec;

/// The services of `docker-compose.yml`.
pub(super) const NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// The port at which nodes listen for each other inside their containers.
const PEER_PORT: u16 = 7401;
/// The path of the log folder inside a container.
const MOUNT: &str = "/audit";

/// The docker-compose project of one cluster. Dropping it removes the containers, the image, the network and the
/// volumes.
#[derive(Debug)]
pub(super) struct Project {
    engine: Engine,
    name: String,
    _guard: Guard,
}

impl Project {
    /// Builds the image and creates the containers.
    ///
    /// # Errors
    /// When a Docker command fails, or when `binary` is not in `target/static`, where the image's build looks for it.
    pub(super) fn create(
        engine: Engine,
        binary: &Path,
        options: &ClusterOptions,
        ports: &[NodeSpec],
    ) -> Result<Self, HarnessError> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("/"));
        let at = |path: &Path| path.canonicalize().map_err(HarnessError::io(format!("find {}", path.display())));
        let (binary, directory) = (at(binary)?, at(&options.directory)?);
        let binary = binary.strip_prefix(at(root)?).ok().filter(|path| path.starts_with("target/static"));
        let outside = || HarnessError::answer("build the image", "the binary is not within target/static");
        let (binary, name) = (binary.ok_or_else(outside)?, project_name(ports));
        let file = directory.join("compose.json");
        let text = override_text(ports, options.vbuckets, &directory);
        std::fs::write(&file, text).map_err(HarnessError::io(format!("write {}", file.display())))?;
        let compose = |arguments: &[&str]| {
            let (first, rest) = engine.compose().split_first().unwrap_or((&"docker-compose", &[]));
            let mut command = Command::new(first);
            command.args(rest).arg("--project-directory").arg(root);
            command.arg("--file").arg(root.join("docker-compose.yml")).arg("--file").arg(&file).args(arguments);
            command.envs(environment(&name, binary, (&options.memory, options.workers_of(0)), ports));
            command
        };
        let down = compose(&["down", "--volumes", "--remove-orphans", "--timeout", "0", "--rmi", "all"]);
        let guard = Guard::set(&down, &directory.join("compose-down.log"))?;
        // Build only `n1`, because all three services use the same image.
        run(&mut compose(&["build", "n1"]))?;
        run(&mut compose(&["up", "--no-start", "--no-build"]))?;
        Ok(Self { engine, name, _guard: guard })
    }

    /// The engine that runs the containers.
    pub(super) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// The id of a service's container.
    ///
    /// # Errors
    /// When the service does not have exactly one container.
    pub(super) fn container(&self, service: &str) -> Result<String, HarnessError> {
        let project = format!("label=com.docker.compose.project={}", self.name);
        let service = format!("label=com.docker.compose.service={service}");
        let command = ["ps", "--all", "--quiet", "--no-trunc", "--filter", &project, "--filter", &service];
        let ids = self.engine.docker(&command)?;
        let mut ids = ids.split_whitespace();
        match (ids.next(), ids.next()) {
            (Some(id), None) => Ok(id.to_owned()),
            (None, _) | (Some(_), Some(_)) => Err(HarnessError::answer("docker ps", format!("not one {service}"))),
        }
    }
}

/// The name of the symbolic link to a node's current audit file. The link is in the log folder, and the node gets it as
/// `--audit`.
pub(super) fn audit_link(name: &str) -> String {
    format!("{name}.current")
}

/// A unique project name. The name includes the pid of the harness, and a port that no other cluster of the harness
/// uses.
fn project_name(ports: &[NodeSpec]) -> String {
    let first = ports.first().map(|ports| ports.client.port()).unwrap_or_default();
    format!("broky-chaos-{}-{first}", std::process::id())
}

/// Environment variables that `docker-compose.yml` reads.
fn environment(
    name: &str,
    binary: &Path,
    (memory, workers): (&str, u16),
    ports: &[NodeSpec],
) -> Vec<(String, PathBuf)> {
    let fixed = [
        ("COMPOSE_PROJECT_NAME", Path::new(name)),
        ("BROKY_IMAGE", Path::new(name)),
        ("BROKY_TARGET", Path::new("prebuilt")),
        ("BROKY_BINARY", binary),
        ("BROKY_MEMORY", Path::new(memory)),
        ("BROKY_SAVE_ON_STOP", Path::new("false")),
    ];
    let mut all: Vec<_> = fixed.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    all.push(("BROKY_WORKERS".to_owned(), workers.to_string().into()));
    for (name, ports) in NAMES.iter().zip(ports) {
        let name = name.to_uppercase();
        all.push((format!("{name}_PORT"), ports.client.port().to_string().into()));
        all.push((format!("{name}_ADMIN"), ports.admin.port().to_string().into()));
    }
    all
}

/// The text of the second compose file, with the differences from `docker-compose.yml`. `audits` is the folder for
/// audit files.
fn override_text(ports: &[NodeSpec], vbuckets: u32, audits: &Path) -> String {
    // Double each `$`, because docker-compose would take it for the start of a variable.
    let source = audits.display().to_string().replace('$', "$$");
    let service = |(name, ports): (&&str, &NodeSpec)| {
        let audit = format!("{MOUNT}/{}", audit_link(name));
        let command = ["serve", "--events=false", "--vbuckets", &vbuckets.to_string(), "--audit", &audit];
        let volume = json!({"type": "bind", "source": source, "target": MOUNT});
        let peer = format!("{}:{PEER_PORT}", ports.peer);
        let service = json!({"restart": "no", "command": command, "ports": [peer], "volumes": [volume]});
        ((*name).to_owned(), service)
    };
    let services: serde_json::Map<String, Value> = NAMES.iter().zip(ports).map(service).collect();
    json!({ "services": services }).to_string()
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use super::*;

    fn ports() -> Vec<NodeSpec> {
        let at = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let node =
            |first| NodeSpec { client: at(first), peer: at(first + 1), admin: at(first + 2), ..NodeSpec::default() };
        [100, 200, 300].map(node).into()
    }

    #[test]
    fn override_takes_restarts_away_and_adds_audits() {
        let text = override_text(&ports(), 64, Path::new("/dev/shm/a $b/nodes"));
        let all: Value = serde_json::from_str(&text).unwrap();
        let command = ["serve", "--events=false", "--vbuckets", "64", "--audit", "/audit/n2.current"];
        let volume = json!({"type": "bind", "source": "/dev/shm/a $$b/nodes", "target": "/audit"});
        let wanted = json!({"restart": "no", "command": command, "ports": ["127.0.0.1:201:7401"], "volumes": [volume]});
        assert_eq!(all["services"]["n2"], wanted);
        assert_eq!(all["services"].as_object().unwrap().len(), NAMES.len());
    }

    #[test]
    fn environment_names_every_port_and_the_image() {
        let all = environment("p", Path::new("target/static/dev/broky"), ("64MiB", 4), &ports());
        let get = |key: &str| all.iter().find(|(name, _)| name == key).map(|(_, value)| value.display().to_string());
        assert_eq!(get("N3_PORT").as_deref(), Some("300"));
        assert_eq!(get("N1_ADMIN").as_deref(), Some("102"));
        assert_eq!(get("BROKY_IMAGE"), get("COMPOSE_PROJECT_NAME"));
    }
}
