//! Tests of settings in the forms that people and tools write: with blanks, empty variables, booleans, and IPv6
//! addresses.

use std::net::TcpListener;

use broky_cluster_tests::launch::NodeSpec;

use crate::admin::until_nodes;
use crate::node::{ServedNode, free, lone_node, refused_node, serve};
use crate::process::{Process, command, until};

/// The variables that the help of a command names, and the hidden `BROKY_AUDIT`. Listen addresses are left out: if these
/// were empty, a node would use the default ports, which may be in use.
fn variables(subcommand: &str) -> Vec<(String, &'static str)> {
    let help = String::from_utf8(command(&[subcommand, "--help"]).output().unwrap().stdout).unwrap();
    let words = help.split(|it: char| !it.is_ascii_uppercase() && it != '_').chain(["BROKY_AUDIT"]);
    let names = words.filter(|word| word.starts_with("BROKY_") && !word.ends_with("LISTEN"));
    let variables: Vec<_> = names.map(|name| (name.to_owned(), "")).collect();
    assert!(variables.iter().any(|(name, _)| name == "BROKY_TLS_CA"), "{help}");
    variables
}

#[test]
fn empty_variables_count_as_unset() {
    let mut serve = serve(&NodeSpec::on_free_ports().unwrap());
    serve.envs(variables("serve"));
    // `start_as` reads the node's log lines, so it also shows that an empty `BROKY_LOG` keeps the default filter.
    ServedNode::start_as(&mut serve).stop();
    // The error must be about the missing argument, and not about the empty variable.
    let ended = Process::start(command(&["explain"]).envs(variables("explain"))).wait().with_code(2);
    assert!(ended.stderr.contains("<KEY>") && !ended.stderr.contains("--admin"), "{}", ended.stderr);
}

#[test]
fn blanks_and_empty_elements_in_variables_are_ignored() {
    let (peers, admins) = ([free(), free()], [free(), free()]);
    let join = format!(" {} , {} ,", peers[0], peers[1]);
    let start = |at: usize| {
        let (peer, admin) = (format!(" {}", peers[at]), format!("{} ", admins[at]));
        let variables = [
            ("BROKY_NAME", [" a", "b "][at]),
            ("BROKY_PEER_LISTEN", &peer),
            ("BROKY_ADMIN_LISTEN", &admin),
            ("BROKY_JOIN", &join),
            ("BROKY_DATA_DIR", " none "),
            ("BROKY_EXPECT", " 2 "),
            ("BROKY_MEMORY", " 32 MiB "),
            ("BROKY_WORKERS", " 2 "),
            ("BROKY_INSECURE", " yes "),
        ];
        Process::start(command(&["serve", "--listen", "127.0.0.1:0", "--vbuckets", "16"]).envs(variables))
    };
    let _nodes = [start(0), start(1)];
    until_nodes(&admins[0], &[("a", "alive"), ("b", "alive")]);
}

#[test]
fn unknown_boolean_is_refused_by_name() {
    let ended = Process::start(command(&["serve"]).env("BROKY_INSECURE", "maybe")).wait().with_code(2);
    for words in ["maybe", "--insecure", "BROKY_INSECURE"] {
        assert!(ended.stderr.contains(words), "{words:?} is not in: {}", ended.stderr);
    }
}

#[test]
fn empty_list_of_nodes_to_join_is_refused() {
    // If a node ignored an empty list, it would found a new cluster.
    refused_node(&["--join", " , "]).with_code(78).saying("--join");
}

#[test]
fn log_filters_that_cannot_work_are_reported_and_the_node_runs() {
    for (filter, words) in [("info,broky=loud", "is no log filter"), ("warning", "hides all messages of broky")] {
        let spec = NodeSpec::on_free_ports().unwrap();
        let serve = Process::start(serve(&spec).env("BROKY_LOG", filter));
        until_nodes(spec.admin, &[(&broky_node::platform::host_name(), "alive")]);
        until("the filter is reported", || {
            let said = serve.stderr();
            (said.contains(filter) && said.contains(words)).then_some(())
        });
    }
}

#[test]
#[ignore = "needs IPv6"]
fn ipv6_addresses_work_with_and_without_brackets() {
    assert!(TcpListener::bind("[::1]:0").is_ok(), "this test needs the IPv6 address ::1");
    for [listen, advertise] in [["::1:0", "::1"], ["[::1]:0", "[::1]"]] {
        let flags = ["--listen", listen, "--admin-listen", listen, "--peer-listen", listen, "--advertise", advertise];
        let node = ServedNode::start_with(&flags);
        assert_eq!(node.status()["address"], node.address);
        let without = |address: &str| address.replace(['[', ']'], "");
        for (server, admin) in
            [(node.address.clone(), node.admin.clone()), (without(&node.address), without(&node.admin))]
        {
            Process::start(&mut command(&["push", "k", "--quiet", "--server", &server])).finish(b"one\n").with_code(0);
            Process::start(&mut command(&["status", "--ready", "--admin", &admin])).wait().with_code(0);
        }
        node.stop();
    }
}

#[test]
fn address_that_does_not_resolve_is_named() {
    // A host name with an empty part is invalid, so the test sends no DNS request.
    let name = "no..host:7400";
    for args in [&["push", "k", "--timeout", "1", "--server", name][..], &["status", "--admin", name]] {
        Process::start(&mut command(args)).finish(b"").with_code(69).saying(name);
    }
}

#[test]
fn boolean_variables_take_the_usual_spellings() {
    for value in ["1", "yes", "True", "ON"] {
        let mut serve = serve(&lone_node(&[]));
        let node = ServedNode::start_as(serve.env("BROKY_INSECURE", value)).process;
        node.until_said("node started");
    }
}

#[test]
fn usage_line_omits_flags_that_variables_set() {
    for name in ["pubmsg", "fanout", "request"] {
        let ended = Process::start(command(&[name]).env("BROKY_SERVER", "127.0.0.1:1")).wait().with_code(2);
        assert!(ended.stderr.contains(&format!("Usage: broky {name} ")), "{}", ended.stderr);
        assert!(!ended.stderr.contains("--server"), "{}", ended.stderr);
    }
}
