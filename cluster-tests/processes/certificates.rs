//! Tests with certificates that other tools issue: cert-manager, Helm, a company's CA, a public CA.
//!
//! `cluster-tests/fixtures/certificates/write` has made them with OpenSSL.

use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use broky_net::tls::ClientTls;
use tokio::net::TcpStream;

use crate::node::{ServedNode, lone_node, refused_node, serve};
use crate::process::{Ended, Process, command};
use crate::tls::{Folder, assert_says};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../cluster-tests/fixtures/certificates");

/// A folder with the certificates of `broky cert`, and with a copy of the fixtures.
fn with_fixtures() -> Folder {
    let folder = Folder::new();
    for entry in std::fs::read_dir(FIXTURES).unwrap().map(Result::unwrap) {
        std::fs::copy(entry.path(), folder.file(entry.file_name().to_str().unwrap())).unwrap();
    }
    folder
}

/// Writes or updates the folder `secret` as Kubernetes does. Each file is the concatenation of other files.
fn mount(folder: &Folder, secret: &str, files: &[(&str, &[&str])]) -> String {
    let path = |name: &str| folder.file(&format!("{secret}/{name}"));
    let version = (0..).map(|count| format!("..{count}")).find(|name| !std::fs::exists(path(name)).unwrap()).unwrap();
    std::fs::create_dir_all(path(&version)).unwrap();
    for (name, parts) in files {
        let text: String = parts.iter().map(|part| std::fs::read_to_string(folder.file(part)).unwrap()).collect();
        std::fs::write(path(&format!("{version}/{name}")), text).unwrap();
    }
    symlink(&version, path("..data_tmp")).unwrap();
    std::fs::rename(path("..data_tmp"), path("..data")).unwrap();
    for (name, _) in files.iter().filter(|(name, _)| !std::fs::exists(path(name)).unwrap()) {
        symlink(format!("..data/{name}"), path(name)).unwrap();
    }
    folder.file(secret)
}

/// Mounts `NAME.pem` and `NAME.key` as the Secret `NAME`.
fn mount_own(folder: &Folder, name: &str) -> String {
    let (certificate, key) = (format!("{name}.pem"), format!("{name}.key"));
    mount(folder, name, &[("ca.crt", &["company.pem"]), ("tls.crt", &[&certificate]), ("tls.key", &[&key])])
}

fn finish(command: &mut Command) -> Ended {
    Process::start(command).finish(b"1\n")
}

#[test]
fn nodes_share_a_secret_of_cert_manager_and_follow_its_renewal() {
    let folder = with_fixtures();
    let issue = |name: &str| {
        let (certificate, key) = (format!("{name}.pem"), format!("{name}.key"));
        let chain = [&certificate, "between.pem"];
        mount(&folder, "secret", &[("ca.crt", &["root.pem"]), ("tls.crt", &chain), ("tls.key", &[&key])])
    };
    let secret = issue("rsa");
    let first = ServedNode::start_with(&["--name", "pod-0", "--tls", &secret]);
    let _second = ServedNode::start_with(&["--name", "pod-1", "--tls", &secret, "--join", &first.peers]);
    issue("renewed");
    let _third = ServedNode::start_with(&["--name", "pod-2", "--tls", &secret, "--join", &first.peers]);
    first.process.until_said("valid_for=");
}

#[tokio::test]
async fn client_with_the_uses_of_a_node_cannot_join() {
    let folder = with_fixtures();
    std::fs::copy(folder.file("company.pem"), folder.file("ca.pem")).unwrap();
    let [ca, certificate, key] = ["ca.pem", "shop.pem", "shop.key"].map(|name| PathBuf::from(folder.file(name)));
    // Unlike a node, this client accepts any name of the other side. So the refusal comes from the cluster.
    let client = ClientTls::for_admin_ports(&ca, Some([&certificate, &key])).unwrap();
    for files in [&mount_own(&folder, "pod"), folder.path()] {
        let node = ServedNode::start_with(&["--name", "pod", "--tls", files]);
        let _stream = client.connect(&node.peers, TcpStream::connect(&node.peers).await.unwrap()).await.unwrap();
        node.process.until_said("none of the cluster's names");
    }
}

#[test]
fn ordinary_user_is_no_node_even_with_the_certificate_of_one() {
    let folder = Folder::new();
    folder.cert(&["n2=broky.example", "shop=broky.example"]).with_code(0);
    let access = folder.file("access.toml");
    std::fs::write(&access, "[users.shop]\ncertificate = 'shop'\n[users.own]\ncertificate = 'n2'\n").unwrap();
    let node = ServedNode::start_with(&["--name", "n2", "--tls", folder.path(), "--access", &access]);
    let status_as = |name| {
        finish(command(&["status", "--admin", &node.admin]).env("BROKY_TLS", folder.path()).env("BROKY_NAME", name))
    };
    status_as("n2").with_code(0);
    assert_says(&status_as("shop"), "shop is no admin");
    let _user =
        Process::start(&mut serve(&lone_node(&["--name", "shop", "--tls", folder.path(), "--join", &node.peers])));
    node.process.until_said("to a user that is no admin");
}

#[test]
fn admin_commands_use_the_certificate_of_the_node() {
    let folder = with_fixtures();
    let (secret, access) = (mount_own(&folder, "server"), folder.file("access.toml"));
    std::fs::write(&access, "[users.app]\ncertificate = 'app'\n").unwrap();
    let flags = ["--tls", &secret, "--access", &access, "--admin-listen", "0.0.0.0:0", "--advertise", "127.0.0.1"];
    let node = ServedNode::start_with(&flags);
    let status = || command(&["status", "--admin", &node.admin.replace("0.0.0.0", "127.0.0.1")]);
    finish(status().env("BROKY_TLS", &secret)).with_code(0);
    let missing = finish(status().env("BROKY_TLS", folder.path()).env("BROKY_NAME", "n7"));
    assert_says(&missing, "n7.pem");
}

#[test]
fn client_port_shows_a_public_certificate_for_its_names() {
    let folder = with_fixtures();
    std::fs::rename(folder.file("public.pem"), folder.file("public.crt")).unwrap();
    let node = folder.serve(&[]);
    let mut push =
        command(&["push", "k", "--tls-ca", "system", "--server", &node.address.replace("127.0.0.1", "localhost")]);
    push.args(["--tls-cert", &folder.file("app.pem"), "--tls-key", &folder.file("app.key")]);
    finish(push.env("SSL_CERT_FILE", folder.file("world.pem"))).with_code(0);
    folder.run_as(Some("app"), &node, &["push", "k"], "1\n").with_code(0);
}

#[test]
fn unusable_certificates_and_keys_name_cause_and_cure() {
    let folder = with_fixtures();
    let cases = [
        ("company", "pod", "locked", "locked.key: this key is encrypted"),
        ("company", "pod", "legacy", "legacy.key: this key is encrypted"),
        ("company", "p521", "p521", "p521.key: this type of key is not supported"),
        ("wide", "signed", "signed", "signed.pem: the certificate has an unsupported signature"),
        ("company", "authority", "authority", "authority.pem: the certificate is that of a CA"),
        ("company", "old", "old", "old.pem: the certificate has X.509 version 1"),
    ];
    for (ca, certificate, key, words) in cases {
        let file = |name, end| folder.file(&format!("{name}.{end}"));
        let (ca, certificate, key) = (file(ca, "pem"), file(certificate, "pem"), file(key, "key"));
        let flags = ["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key];
        assert_says(&refused_node(&flags).with_code(78), words);
    }
    let acme = mount(&folder, "acme", &[("tls.crt", &["n1.pem"]), ("tls.key", &["n1.key"])]);
    assert_says(&refused_node(&["--tls", &acme]).with_code(78), "Nodes need a private CA");
}
