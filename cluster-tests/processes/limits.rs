//! Tests of memory limits: of the machine, of `ulimit`, and of containers.

use std::process::{Command, Stdio};

use broky_cluster_tests::launch::NodeSpec;

use crate::node::{ServedNode, lone_node, refused_node, serve_after};
use crate::process::{Process, command, command_after, until};

const MIB: usize = 1 << 20;

#[cfg(target_os = "linux")]
#[test]
fn memory_that_cannot_fit_is_refused_with_both_numbers() {
    // No test machine has 16 TiB of memory.
    let ended = refused_node(&["--memory", "16384GiB"]).with_code(78);
    // The limit is that of the machine, or of the container in which this test runs.
    for words in ["--memory 16.0 TiB is too much: this ", "use at most "] {
        assert!(ended.stderr.contains(words), "{words:?} is not in: {}", ended.stderr);
    }
    // `ulimit -d` takes KiB, so the limit is 391 MiB.
    let limited = |flags: &[&str]| serve_after("ulimit -d 400000", &lone_node(flags));
    let ended = Process::start(&mut limited(&["--memory", "400MiB"])).wait().with_code(78);
    for words in ["--memory 400 MiB", "ulimit", "391 MiB"] {
        assert!(ended.stderr.contains(words), "{words:?} is not in: {}", ended.stderr);
    }
    let node = ServedNode::start_as(&mut limited(&[]));
    let memory = node.status()["memory_max_bytes"].as_u64().unwrap();
    assert!((100 * MIB as u64..400_000 << 10).contains(&memory), "{memory}");
    node.stop();
}

/// A Docker container with only the `broky` command and this machine's libraries.
struct Container {
    image: String,
    name: String,
}

impl Container {
    /// Creates the image.
    fn new() -> Self {
        let name = format!("broky-limits-{}", std::process::id());
        let image = "tar --create --files-from /dev/null | docker import - \"$0\"";
        let mut shell = Command::new("/bin/sh");
        let made = shell.args(["-c", image, &name]).stdout(Stdio::null()).stderr(Stdio::null()).status();
        assert!(made.is_ok_and(|made| made.success()), "this test needs a Docker engine");
        Self { image: name.clone(), name }
    }

    fn run(&self, memory: &str, spec: &NodeSpec) -> ServedNode {
        let mut docker = Command::new("docker");
        docker.args(["run", "--rm", "--name", &self.name, "--network", "host", "--stop-timeout", "20"]);
        docker.args(["--memory", memory, "--memory-swap", memory]);
        for folder in ["/usr", "/lib", "/lib64"] {
            docker.args(["--volume", &format!("{folder}:{folder}:ro")]);
        }
        docker.args(["--volume", concat!(env!("CARGO_BIN_EXE_broky"), ":/broky:ro"), &self.image, "/broky"]);
        ServedNode::of(spec, Process::start(docker.args(spec.arguments())))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let quiet =
            |args: &[&str]| Command::new("docker").args(args).stdout(Stdio::null()).stderr(Stdio::null()).status();
        // The container still exists only if the test has failed.
        let _ = quiet(&["rm", "--force", &self.name]);
        let _ = quiet(&["rmi", &self.image]);
    }
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs a Docker engine"]
fn container_of_300_mib_with_default_settings_survives_a_gibibyte() {
    const PUBLISHERS: usize = 4;
    const MESSAGE_BYTES: usize = 64 << 10;
    let container = Container::new();
    let node = container.run("300m", &NodeSpec::on_free_ports().unwrap()).ready();
    let client = &node.address;
    // One subscriber reads everything. Nothing reads the stdout of the other one, so the node must keep old messages
    // for it.
    let sub = ["sub", "--server", client];
    let _readers = [Process::start(&mut command_after("exec >/dev/null", &sub)), Process::start(&mut command(&sub))];
    until("both subscribe", || (node.status()["subscriptions"] == 2).then_some(()));
    std::thread::scope(|scope| {
        for number in 0..PUBLISHERS {
            scope.spawn(move || {
                let key = format!("k{number}");
                let mut push = Process::start(&mut command(&["push", &key, "--chunk", "raw", "--server", client]));
                let chunk = vec![b'x'; MESSAGE_BYTES];
                (0..1024 * MIB / MESSAGE_BYTES / PUBLISHERS).for_each(|_| push.write(&chunk));
                push.finish(b"").with_code(0);
            });
        }
    });
    let status = node.status();
    let memory = status["memory_max_bytes"].as_u64().unwrap();
    assert!((100 * MIB as u64..300 * MIB as u64).contains(&memory), "{memory}");
    assert!(status["memory_used_bytes"].as_u64().unwrap() > memory / 2, "{status}");
    node.stop();
}
