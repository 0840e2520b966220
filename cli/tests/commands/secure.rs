//! Tests of TLS and permissions: `cert`, `token`, `serve --tls --access`, and clients with certificates and tokens.

use std::path::Path;

use crate::admin::get;
use crate::folder::replace;
use crate::node::{ServedNode, free, lone_node, refused_node, serve};
use crate::process::{Ended, Process, command, run, until};
use crate::tls::{Folder, assert_says, new_token};

fn finish(command: &mut std::process::Command, input: &str) -> Ended {
    Process::start(command).finish(input.as_bytes())
}

#[test]
fn node_with_tls_serves_clients_of_its_ca_and_refuses_all_others() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    let node = ours.serve(&[]);
    let push = ["push", "k"];
    ours.run_as(Some("app"), &node, &push, "one\n").with_code(0);
    assert_says(&ours.run_as(None, &node, &push, "one\n"), "no identity");
    assert_says(&finish(&mut node.command(&push), "one\n"), "requires TLS");
    assert_says(&theirs.run_as(Some("app"), &node, &push, "one\n"), "certificate");
    let read = ours.run_as(Some("app"), &node, &["sub", "k", "--from", "earliest", "--until-end"], "").with_code(0);
    assert_eq!(read.stdout, b"one\n");
    for cause in ["no identity", "the client does not use TLS"] {
        node.process.until_said(cause);
    }
    node.stop();
}

#[test]
fn client_with_tls_names_a_node_without() {
    let folder = Folder::new();
    let node = ServedNode::start();
    let refused = folder.run_as(Some("app"), &node, &["push", "k"], "one\n");
    assert_says(&refused, "does not use TLS");
    node.process.until_said("the client uses TLS");
    node.stop();
}

#[test]
fn node_without_tls_names_a_peer_with_tls() {
    let (folder, plain) = (Folder::new(), ServedNode::start());
    let spec = lone_node(&["--name", "n1", "--tls", folder.path(), "--join", &plain.peers]);
    let secure = Process::start(&mut serve(&spec));
    plain.process.until_said("has no --tls");
    secure.until_said("does not use TLS");
    plain.stop();
}

#[test]
fn status_names_a_mismatch_of_tls_in_both_directions() {
    let folder = Folder::new();
    let plain = ServedNode::start();
    let secure = folder.serve(&[]);
    let with_tls = ["--name", "n1", "--tls", folder.path(), "--join", &plain.peers];
    let without = ["--name", "other", "--join", &secure.peers];
    for (flags, cause) in [(&with_tls[..], "does not use TLS"), (&without[..], "requires TLS")] {
        let node = ServedNode::spawn(&lone_node(flags));
        until(cause, || {
            let outlook = &crate::admin::report(&node.admin, "/overview")?["outlook"];
            let says = |field: &str, words: &str| outlook[field].as_str().is_some_and(|text| text.contains(words));
            (says("summary", cause) && says("action", "first repair TLS")).then_some(())
        });
    }
}

#[test]
fn wrong_tls_settings_end_a_push_without_a_retry() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    let (secure, plain) = (ours.serve(&[]), ServedNode::start());
    // A push that retries would exceed the time limit of the test.
    let push = ["push", "k", "--timeout", "600"];
    assert_says(&finish(&mut secure.command(&push), "one\n").with_code(69), "this port requires TLS");
    assert_says(&ours.run_as(Some("app"), &plain, &push, "one\n").with_code(69), "does not use TLS");
    assert_says(&theirs.run_as(Some("app"), &secure, &push, "one\n").with_code(69), "certificate");
    let foreign = ["--tls-cert", &theirs.file("app.pem"), "--tls-key", &theirs.file("app.key")];
    assert_says(&ours.run_as(None, &secure, &[push, foreign].concat(), "one\n").with_code(69), "trusts another CA");
    secure.stop();
    plain.stop();
}

/// Writes the permissions. `feed` has a token, and `app` and `ops` have certificates. Returns the file and the token.
fn permissions(folder: &Folder) -> (String, String) {
    let (token, line) = new_token();
    let text = format!(
        "[users.feed]\n{line}push = [\"orders.*\"]\n\n\
         [users.app]\ncertificate = \"app\"\nsubscribe = [\"orders.*\"]\ngroups = [\"billing\"]\n\n\
         [users.ops]\ncertificate = \"ops\"\nadmin = true\n"
    );
    let file = folder.file("access.toml");
    std::fs::write(&file, text).unwrap();
    (file, token)
}

#[test]
fn users_have_only_their_permissions() {
    let folder = Folder::new();
    let (file, token) = permissions(&folder);
    let node = folder.serve(&["--access", &file]);
    let token_file = folder.file("token");
    std::fs::write(&token_file, token + "\n").unwrap();

    let lines = "orders.eu=1\nsecret=2\norders.us=3\n";
    let pushed = folder.run_as(None, &node, &["push", "--keyed==", "--token-file", &token_file], lines);
    assert_says(&pushed, "feed may not push to \"secret\"");
    assert!(pushed.stderr.contains("2 committed, 1 rejected"), "{}", pushed.stderr);
    let create = ["enqueue", "orders.mail", "--create", "--token-file", &token_file];
    assert_says(&folder.run_as(None, &node, &create, "1\n"), "--create also needs the permissions of a worker");
    let wrong = folder.run_as(None, &node, &["push", "orders.eu", "--token-file", &folder.file("ca.key")], "1\n");
    assert_says(&wrong, "token");

    let read = ["sub", "orders.*", "--from", "earliest", "--until-end"];
    assert_eq!(folder.run_as(Some("app"), &node, &read, "").with_code(0).stdout.len(), 4);
    assert_says(&folder.run_as(Some("app"), &node, &["sub", "orders.*", "s*"], ""), "may not subscribe to \"s*\"");
    assert_says(
        &folder.run_as(Some("app"), &node, &["sub", "orders.*", "--group", "g"], ""),
        "may not join the group \"g\"",
    );
    assert_says(&folder.run_as(Some("app"), &node, &["push", "orders.eu"], "1\n"), "app may not push");
    folder.run_as(Some("ops"), &node, &["push", "any"], "1\n").with_code(0);
    node.stop();
}

#[test]
fn calls_of_a_removed_user_end() {
    let folder = Folder::new();
    let (file, _) = permissions(&folder);
    let node = folder.serve(&["--access", &file]);
    let mut command = node.command(&["sub", "orders.*", "--tls-ca", &folder.file("ca.pem")]);
    command.args(["--tls-cert", &folder.file("app.pem"), "--tls-key", &folder.file("app.key")]);
    let subscriber = Process::start(&mut command);
    subscriber.until_said("subscribed to");
    let text = std::fs::read_to_string(&file).unwrap();
    replace(&file, text.replace("certificate = \"app\"", "certificate = \"nobody\""));
    until("the subscription ends", || (node.status()["subscriptions"] == 0).then_some(()));
    assert_says(&subscriber.wait(), "no user has the certificate \"app\"");
    node.stop();
}

#[test]
fn node_takes_a_renewed_certificate_while_clients_push() {
    let folder = Folder::new();
    let node = folder.serve(&[]);
    let mut command = node.command(&["push", "k", "--tls-ca", &folder.file("ca.pem")]);
    command.args(["--tls-cert", &folder.file("app.pem"), "--tls-key", &folder.file("app.key")]);
    let mut pusher = Process::start(&mut command);
    pusher.write(b"before\n");
    for file in ["n1.pem", "n1.key"] {
        std::fs::remove_file(folder.file(file)).unwrap();
    }
    folder.cert(&["n1"]).with_code(0);
    node.process.until_said("valid_for=");
    let summary = pusher.finish(b"after\n").with_code(0).stderr;
    assert!(summary.contains("2 committed"), "{summary}");
    folder.run_as(Some("app"), &node, &["push", "k"], "new connection\n").with_code(0);
    node.stop();
}

#[test]
fn wrong_certificates_are_refused_at_the_start() {
    let folder = Folder::new();
    let serve = |flags: &[&str]| refused_node(flags).with_code(78);
    assert_says(&serve(&["--name", "n2", "--tls", folder.path()]), "n2.pem");
    assert_says(&serve(&["--tls-ca", &folder.file("ca.pem")]), "--tls-cert");
    std::fs::write(folder.file("access.toml"), "[users.a]\npush = [\"x\"]\n").unwrap();
    assert_says(&serve(&["--access", &folder.file("access.toml")]), "neither a token nor a certificate");
    assert!(!Path::new(&folder.file("n2.pem")).exists());
    let twice = folder.cert(&["n1"]).with_code(74);
    assert_says(&twice, "exists");
}

#[test]
fn commands_name_the_connection_limit_while_they_retry() {
    let folder = Folder::new();
    let file = folder.file("access.toml");
    std::fs::write(&file, "[anonymous]\npush = [\"k\"]\nsubscribe = [\"k\"]\nlimit = { connections = 1 }\n").unwrap();
    let node = ServedNode::start_with(&["--access", &file]);
    let first = node.subscribe(&["k"]);
    let [sub, request] = ["sub", "request"].map(|name| {
        // On a busy machine, the client can print "retrying" before the node has answered. Then start another client.
        until("the notice names the limit", || {
            let process = node.run(&[name, "k", "--timeout", "600"]);
            process.until_said("retrying");
            process.stderr().contains("the limit of this user").then_some(process)
        })
    });
    drop((request, first));
    sub.until_said("subscribed to");
    node.stop();
}

#[test]
fn status_shows_when_the_certificate_expires() {
    let folder = Folder::new();
    let node = folder.serve(&["--data-dir", &folder.file("data")]);
    let expires = jiff::Timestamp::from_second(node.status()["certificate_expires"].as_i64().unwrap()).unwrap();
    let expires = expires.strftime("%Y-%m-%d %H:%M:%S UTC");
    let text = run(&["status", "--admin", &node.admin]).with_code(0).text();
    assert!(text.contains(&format!("certificate    expires {expires}")), "{text}");
    node.stop();
}

#[test]
fn loopback_admin_port_of_a_node_with_tls_needs_an_identity() {
    let folder = Folder::new();
    let node = folder.serve(&[]);
    let create = ["create", "mail", "--queue"];
    assert_says(&node.groups(&create), "this call has no identity");
    let [ca, certificate, key] = ["ca.pem", "app.pem", "app.key"].map(|name| folder.file(name));
    node.groups(&[&create[..], &["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key]].concat())
        .with_code(0);
    node.stop();
}

#[test]
fn admin_port_for_other_hosts_needs_tls_and_an_admin() {
    let folder = Folder::new();
    let (file, _) = permissions(&folder);
    let node = folder.serve(&["--access", &file, "--admin-listen", "0.0.0.0:0", "--advertise", "127.0.0.1"]);
    let (admin, ca) = (node.admin.replace("0.0.0.0", "127.0.0.1"), folder.file("ca.pem"));
    let status = |flags: &[&str]| run(&[&["status", "--admin", &admin], flags].concat());
    let status_as = |folder: &Folder, name: &str| {
        let [certificate, key] = ["pem", "key"].map(|end| folder.file(&format!("{name}.{end}")));
        status(&["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key])
    };
    until("a probe needs no identity", || (status(&["--ready", "--tls-ca", &ca]).code == Some(0)).then_some(()));
    assert_says(&status(&[]), "this port requires TLS");
    assert_says(&status(&["--tls-ca", &ca]), "refuses the request: status 401");
    assert_says(&status_as(&folder, "app"), "refuses the request: status 403: app is no admin");
    let [certificate, key] = ["app.pem", "app.key"].map(|name| folder.file(name));
    let identity = ["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key];
    assert_says(&run(&[&["set", "--replicas", "2", "--admin", &admin], &identity[..]].concat()), "app is no admin");
    node.process.until_said("the client does not use TLS");
    let theirs = Folder::new();
    // Repeat the check, because the node's TLS alert races with the client's request.
    for _ in 0..20 {
        assert_says(&status_as(&theirs, "ops").with_code(69), "trusts another CA");
    }
    assert_says(&status(&["--tls-ca", &theirs.file("ca.pem")]), "a certificate of another CA");
    node.process.until_said("another CA");
    status_as(&folder, "ops").with_code(0);
    node.stop();
}

#[test]
fn tls_flags_override_the_folder_and_variables_do_not() {
    let folder = Folder::new();
    let (certificate, key) = (folder.file("app.pem"), folder.file("app.key"));
    let serve = || serve(&lone_node(&["--name", "n1", "--tls", folder.path()]));
    let refused = finish(serve().args(["--tls-cert", &certificate, "--tls-key", &key]), "");
    assert_says(&refused.with_code(78), "app.pem: this is the certificate of a client");
    ServedNode::start_as(serve().env("BROKY_TLS_CERT", &certificate).env("BROKY_TLS_KEY", &key)).stop();
}

#[test]
fn secret_in_place_of_a_file_name_is_not_shown() {
    let folder = Folder::new();
    let node = folder.serve(&[]);
    let key = std::fs::read_to_string(folder.file("app.key")).unwrap();
    let secret = key.lines().nth(1).unwrap();
    let push =
        || node.command(&["push", "k", "--tls-ca", &folder.file("ca.pem"), "--tls-cert", &folder.file("app.pem")]);
    for ended in [
        finish(push().env("BROKY_TLS_KEY", &key), "").with_code(78),
        finish(push().env("BROKY_TLS_KEY", &key).arg("--help"), "").with_code(0),
        finish(push().args(["--tls-key", &key]), "").with_code(78),
        finish(push().args(["--tls-key", secret]), "").with_code(78),
        finish(push().args(["--token-file", secret]), "").with_code(66),
    ] {
        let shown = format!("{}{}", String::from_utf8_lossy(&ended.stdout), ended.stderr);
        assert!(!shown.contains(secret), "{shown}");
    }
    node.stop();
}

#[test]
fn token_file_may_have_a_byte_order_mark_and_the_line_with_the_hash() {
    let folder = Folder::new();
    let (access, file) = (folder.file("access.toml"), folder.file("token"));
    let printed = finish(command(&["token"]).env("BROKY_TOKEN_FILE", &file), "").with_code(0).text();
    let (token, line) = printed.split_once('\n').unwrap();
    std::fs::write(&access, format!("[users.feed]\n{line}push = [\"k\"]\n")).unwrap();
    let node = folder.serve(&["--access", &access]);
    for text in [&printed, &format!("\u{feff}{token}\r\n")] {
        std::fs::write(&file, text).unwrap();
        folder.run_as(None, &node, &["push", "k", "--token-file", &file], "1\n").with_code(0);
    }
    node.stop();
}

#[test]
fn failed_handshakes_are_counted_for_their_port() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    let node = ours.serve(&[]);
    theirs.run_as(Some("app"), &node, &["push", "k"], "").with_code(69);
    until("only the client port counts", || {
        let metrics = get(&node.admin, "/metrics");
        let is_zero = |port| metrics.contains(&format!("broky_port_handshakes_failed_total{{port=\"{port}\"}} 0"));
        (["clients", "peers", "admin"].map(is_zero) == [false, true, true]).then_some(())
    });
    node.stop();
}

#[test]
fn subscriber_names_a_rejected_certificate_and_reloads_a_good_one() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    let install = |from: &Folder| {
        for end in ["pem", "key"] {
            std::fs::copy(from.file(&format!("ops.{end}")), ours.file(&format!("app.{end}"))).unwrap();
        }
    };
    let address = free();
    let node = ours.serve(&["--listen", &address]);
    let mut command = node.command(&["sub", "k", "--tls-ca", &ours.file("ca.pem")]);
    command.args(["--tls-cert", &ours.file("app.pem"), "--tls-key", &ours.file("app.key")]);
    let subscriber = Process::start(&mut command);
    let says = |words: &str| until(words, || subscriber.stderr().contains(words).then_some(()));
    says("subscribed to");
    node.stop();
    says("retrying");
    install(&theirs);
    let node = ours.serve(&["--listen", &address]);
    says("trusts another CA");
    install(&ours);
    says("reconnected");
    node.stop();
}
