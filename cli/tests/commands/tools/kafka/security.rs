//! Tests of TLS and SASL between the source and Kafka.

use std::fs;
use std::time::Duration;

use super::mock::{Account, Api, Authority, ClientAuth, Kafka, Release};
use super::target::{Target, terminate};
use crate::folder::folder;
use crate::process::{Process, command};

const MECHANISMS: [&str; 3] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];
const USER: &str = "a user,with=signs";
/// SASLprep would change the last two characters.
const PASSWORD: &str = "hunter2 with,=ä\u{ad}\u{2168}";
/// The part of the password that no escaping changes.
const PASSWORD_START: &str = "hunter2";
const REJECTED: &str = "rejects the user or the password";

/// Writes a file into a new folder of this name, and returns its path.
fn file(name: &str, content: impl AsRef<[u8]>) -> String {
    let path = folder(&format!("kafka-{name}")).join("file");
    fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

fn account() -> Account {
    Account { mechanisms: MECHANISMS.into(), user: USER, password: PASSWORD, session_lifetime: None }
}

fn with_account(kafka: Kafka, account: Account) -> Kafka {
    kafka.with(|cluster| cluster.account = Some(account));
    kafka
}

/// Starts a source that has its password in the environment, and logs everything.
fn log_in(target: &Target, kafka: &Kafka, [mechanism, user, password]: [&str; 3], flags: &[&str]) -> Process {
    let mut command = target.command(&kafka.address(0), "t");
    command.args(["--kafka-sasl", mechanism, "--kafka-user", user]).args(flags);
    Process::start(command.env("BROKY_KAFKA_PASSWORD", password).env("BROKY_LOG", "trace"))
}

fn log_in_with_file(target: &Target, kafka: &Kafka, path: &str) -> Process {
    target.source_with(kafka, "t", &["--kafka-sasl", "plain", "--kafka-user", USER, "--kafka-password-file", path])
}

#[track_caller]
fn assert_no_password(output: impl AsRef<[u8]>) {
    let output = String::from_utf8_lossy(output.as_ref());
    assert!(!output.contains(PASSWORD_START), "{output}");
}

#[test]
fn source_copies_over_tls_with_a_client_certificate() {
    let (ca, target) = (Authority::new("ours"), Target::start());
    let kafka = Kafka::start_with_tls(ca.brokers("127.0.0.1", ClientAuth::Required));
    let (certificate, key) = ca.issue("source");
    let files = [file("own-ca", ca.pem()), file("cert", certificate.pem()), file("key", key.serialize_pem())];
    let flags = ["--kafka-tls-ca", &files[0], "--kafka-tls-cert", &files[1], "--kafka-tls-key", &files[2]];
    let _source = target.source_with(&kafka, "t", &flags);
    target.expect_only_new_records(&kafka);
}

#[test]
fn source_logs_in_over_tls() {
    let (ca, target) = (Authority::new("ours"), Target::start());
    let kafka = with_account(Kafka::start_with_tls(ca.brokers("127.0.0.1", ClientAuth::None)), account());
    let _source = log_in(&target, &kafka, ["plain", USER, PASSWORD], &["--kafka-tls-ca", &file("sasl-ca", ca.pem())]);
    target.expect_only_new_records(&kafka);
}

#[test]
fn source_can_trust_the_cas_of_the_system() {
    let (ca, target) = (Authority::new("public"), Target::start());
    let kafka = Kafka::start_with_tls(ca.brokers("127.0.0.1", ClientAuth::None));
    let mut command = target.command(&kafka.address(0), "t");
    command.args(["--kafka-tls-ca", "system"]).env("SSL_CERT_FILE", file("system-ca", ca.pem()));
    let _source = Process::start(&mut command);
    target.expect_only_new_records(&kafka);
}

#[test]
fn certificate_of_another_ca_or_host_ends_the_source() {
    let (ours, theirs, target) = (Authority::new("ours"), Authority::new("theirs"), Target::start());
    let path = file("trusted-ca", ours.pem());
    for (ca, host) in [(&theirs, "127.0.0.1"), (&ours, "other.test")] {
        let kafka = Kafka::start_with_tls(ca.brokers(host, ClientAuth::None));
        target.source_with(&kafka, "t", &["--kafka-tls-ca", &path]).wait().with_code(78);
    }
}

#[test]
fn missing_tls_or_sasl_is_reported_with_its_flag() {
    let target = Target::start();
    let tls = Kafka::start_with_tls(Authority::new("ours").brokers("127.0.0.1", ClientAuth::None));
    let sasl = with_account(Kafka::start(), account());
    let sources =
        [(&tls, "tls"), (&sasl, "sasl")].map(|(kafka, name)| target.source_with(kafka, "t", &["--source", name]));
    for (mut source, flag) in sources.into_iter().zip(["--kafka-tls-ca", "--kafka-sasl"]) {
        source.until_said(flag);
        assert!(source.is_running());
    }
}

/// Kafka accepts a user name that is not ASCII only with PLAIN.
#[test]
fn source_logs_in_with_each_mechanism() {
    let target = Target::start();
    for (release, mechanism, flag, user) in [
        (Release::V3_9, "PLAIN", "PLAIN", "jürgen, =x"),
        (Release::V2_3, "SCRAM-SHA-256", "scram-sha-256", USER),
        (Release::V4_0, "SCRAM-SHA-512", "Scram-SHA-512", USER),
    ] {
        let account = Account { mechanisms: vec![mechanism], user, ..account() };
        let kafka = with_account(Kafka::start_with(release, 1), account);
        let source = log_in(&target, &kafka, [flag, user, PASSWORD], &["--source", mechanism]);
        target.expect_only_new_records(&kafka);
        assert_no_password(terminate(source));
    }
}

#[test]
fn wrong_user_or_password_ends_the_source() {
    let (kafka, target) = (with_account(Kafka::start(), account()), Target::start());
    for mechanism in ["plain", "scram-sha-256"] {
        for (user, password) in [(USER, PASSWORD_START), ("stranger", PASSWORD)] {
            let ended = log_in(&target, &kafka, [mechanism, user, password], &[]).wait().with_code(77).saying(REJECTED);
            assert_no_password(ended.stderr);
        }
    }
}

#[test]
fn mechanism_that_is_not_offered_ends_the_source() {
    let account = Account { mechanisms: vec!["GSSAPI", "SCRAM-SHA-512"], ..account() };
    let (kafka, target) = (with_account(Kafka::start(), account), Target::start());
    let stderr = log_in(&target, &kafka, ["plain", USER, PASSWORD], &[]).wait().with_code(78).stderr;
    assert!(stderr.contains("GSSAPI") && stderr.contains("SCRAM-SHA-512"), "{stderr}");
}

#[test]
fn password_file_can_come_from_any_editor() {
    let (kafka, target) = (with_account(Kafka::start(), account()), Target::start());
    let windows = format!("\u{feff}{PASSWORD}\r\n");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
    let (bare, unix) = (PASSWORD.into(), format!("{PASSWORD}\n  \n").into());
    for content in [bare, unix, windows.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        let source = log_in_with_file(&target, &kafka, &file("editors", content));
        target.expect_only_new_records(&kafka);
        terminate(source);
    }
    log_in_with_file(&target, &kafka, &file("blank", format!("{PASSWORD} \n"))).until_said("ends with a blank");
}

#[test]
fn changed_password_is_reported_and_read_again() {
    let (kafka, target) = (with_account(Kafka::start(), account()), Target::start());
    let path = file("changed", PASSWORD);
    let source = log_in_with_file(&target, &kafka, &path);
    target.expect_only_new_records(&kafka);
    kafka.with(|cluster| {
        cluster.account = Some(Account { password: "another", ..account() });
        cluster.brokers[0].disconnect();
    });
    source.until_said(REJECTED);
    fs::write(&path, "another").unwrap();
    target.expect_only_new_records(&kafka);
}

#[test]
fn source_outlives_its_sasl_session() {
    let account = Account { session_lifetime: Some(Duration::from_millis(700)), ..account() };
    let (kafka, target) = (with_account(Kafka::start(), account), Target::start());
    let _source = log_in(&target, &kafka, ["plain", USER, PASSWORD], &[]);
    target.expect_only_new_records(&kafka);
    kafka.until_asked(0, Api::SaslHandshake, 2);
    target.expect_only_new_records(&kafka);
}

#[test]
fn password_is_not_in_the_help_or_in_the_error_about_its_file() {
    for tool in ["kafka", "fanout"] {
        let help = Process::start(command(&[tool, "--help"]).env("BROKY_KAFKA_PASSWORD", PASSWORD)).wait().with_code(0);
        assert!(String::from_utf8_lossy(&help.stdout).contains("--kafka-password-file"));
        assert_no_password(help.stdout);
    }
    let (kafka, target) = (with_account(Kafka::start(), account()), Target::start());
    let ended = log_in_with_file(&target, &kafka, PASSWORD).wait();
    assert_ne!(ended.code, Some(0));
    assert_no_password(ended.stderr);
}

#[cfg(target_os = "linux")]
#[test]
fn password_is_not_in_the_list_of_processes() {
    let kafka = with_account(Kafka::start(), account());
    let mut command = command(&["fanout", "--id", "service", "--topic", "t", "--listen", "127.0.0.1:0"]);
    command.args(["--kafka", &kafka.address(0), "--kafka-sasl", "scram-sha-512", "--kafka-user", USER]);
    let fanout = Process::start(command.env("BROKY_KAFKA_PASSWORD", PASSWORD));
    kafka.until_asked(0, Api::Fetch, 1);
    let threads = fs::read_dir(format!("/proc/{}/task", fanout.id())).unwrap();
    let node: String = threads.flat_map(|thread| fs::read_to_string(thread?.path().join("children"))).collect();
    let node: u32 = node.trim().parse().unwrap();
    for (process, name) in [(fanout.id(), "cmdline"), (node, "cmdline"), (node, "environ")] {
        assert_no_password(fs::read(format!("/proc/{process}/{name}")).unwrap());
    }
    assert_no_password(terminate(fanout));
}

#[test]
fn waiting_source_tries_its_login() {
    let (kafka, target) = (with_account(Kafka::start(), account()), Target::start());
    let _first = log_in(&target, &kafka, ["plain", USER, PASSWORD], &[]);
    target.expect_only_new_records(&kafka);
    let stderr = log_in(&target, &kafka, ["plain", USER, "wrong"], &[]).wait().with_code(77).stderr;
    assert!(stderr.contains(REJECTED), "{stderr}");
}
