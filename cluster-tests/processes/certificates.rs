//! Tests with certificates that other tools issue: cert-manager, Helm, a company's CA, a public CA.

use std::os::unix::fs::symlink;
use std::process::Command;

use crate::node::{ServedNode, lone_node, refused_node, serve};
use crate::process::{Ended, Process, command, until};
use crate::tls::{Folder, assert_says};

const P256: &str = "ecparam -genkey -name prime256v1";
/// The extensions that cert-manager gives a certificate by default: no extended key usage.
const POD: &str = "keyUsage=digitalSignature,keyEncipherment\nsubjectAltName=critical,DNS:*.nodes.shop.svc";
const BOTH_USES: &str = "extendedKeyUsage=serverAuth,clientAuth";
const SERVER_USE: &str = "extendedKeyUsage=serverAuth";

fn openssl(folder: &Folder, words: &str) {
    let output = Command::new("openssl").args(words.split(' ')).current_dir(folder.path()).output().unwrap();
    assert!(output.status.success(), "openssl {words}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Makes `NAME.key` with the openssl command `key`, and `NAME.pem` with these extensions. `CA.key` signs it.
fn sign(folder: &Folder, ca: &str, name: &str, key: &str, extensions: &str) {
    let (tool, flags) = key.split_once(' ').unwrap();
    openssl(folder, &format!("{tool} -out {name}.key {flags}"));
    openssl(folder, &format!("req -new -key {name}.key -subj /O={name} -out request"));
    std::fs::write(folder.file("extensions"), extensions).unwrap();
    openssl(folder, &format!("x509 -req -in request -CA {ca}.pem -CAkey {ca}.key -extfile extensions -out {name}.pem"));
}

fn make_ca(folder: &Folder, name: &str, curve: &str) {
    let key = format!("-newkey ec -pkeyopt ec_paramgen_curve:{curve} -nodes -keyout {name}.key");
    openssl(folder, &format!("req -x509 {key} -subj /CN={name} -out {name}.pem"));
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
    mount(folder, name, &[("ca.crt", &["ca.pem"]), ("tls.crt", &[&certificate]), ("tls.key", &[&key])])
}

fn finish(command: &mut Command) -> Ended {
    Process::start(command).finish(b"1\n")
}

#[test]
fn nodes_share_a_secret_of_cert_manager_and_follow_its_renewal() {
    let folder = Folder::new();
    make_ca(&folder, "root", "P-384");
    sign(&folder, "root", "between", P256, "basicConstraints=CA:TRUE");
    let issue = |key, extensions: &str| {
        sign(&folder, "between", "pod", key, extensions);
        let chain = ["pod.pem", "between.pem"];
        mount(&folder, "secret", &[("ca.crt", &["root.pem"]), ("tls.crt", &chain), ("tls.key", &["pod.key"])])
    };
    let secret = issue("genrsa -traditional 2048", POD);
    let first = ServedNode::start_with(&["--name", "pod-0", "--tls", &secret]);
    let _second = ServedNode::start_with(&["--name", "pod-1", "--tls", &secret, "--join", &first.peers]);
    issue(P256, &format!("{POD}\n{SERVER_USE}"));
    let _third = ServedNode::start_with(&["--name", "pod-2", "--tls", &secret, "--join", &first.peers]);
    until("the node has the new certificate", || first.stderr().contains("valid_for=").then_some(()));
}

#[test]
fn client_with_the_uses_of_a_node_cannot_join_nodes_with_a_secret() {
    let folder = Folder::new();
    sign(&folder, "ca", "pod", P256, &format!("{POD}\n{BOTH_USES}"));
    sign(&folder, "ca", "shop", P256, &format!("subjectAltName=DNS:app.shop.svc\n{BOTH_USES}"));
    let node = ServedNode::start_with(&["--name", "pod-0", "--tls", &mount_own(&folder, "pod")]);
    let _client =
        Process::start(&mut serve(&lone_node(&["--name", "shop", "--tls", folder.path(), "--join", &node.peers])));
    until("the node names the cause", || node.stderr().contains("none of the cluster's names").then_some(()));
}

#[test]
fn admin_commands_use_the_certificate_of_the_node() {
    let folder = Folder::new();
    sign(&folder, "ca", "pod", P256, &format!("{POD}\n{SERVER_USE}"));
    let (secret, access) = (mount_own(&folder, "pod"), folder.file("access.toml"));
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
    let folder = Folder::new();
    make_ca(&folder, "world", "P-256");
    sign(&folder, "world", "public", P256, &format!("subjectAltName=DNS:localhost\n{SERVER_USE}"));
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
    let folder = Folder::new();
    make_ca(&folder, "wide", "P-521");
    sign(&folder, "wide", "signed", P256, BOTH_USES);
    sign(&folder, "ca", "p521", "ecparam -genkey -name secp521r1", BOTH_USES);
    sign(&folder, "ca", "authority", P256, "basicConstraints=CA:TRUE");
    openssl(&folder, "pkey -in n1.key -aes128 -passout pass:test -out locked.key");
    openssl(&folder, "ec -in n1.key -aes128 -passout pass:test -out legacy.key");
    let mut cases = vec![
        ("ca", "n1", "locked", "locked.key: this key is encrypted"),
        ("ca", "n1", "legacy", "legacy.key: this key is encrypted"),
        ("ca", "p521", "p521", "p521.key: this type of key is not supported"),
        ("wide", "signed", "signed", "signed.pem: the certificate has an unsupported signature"),
        ("ca", "authority", "authority", "authority.pem: the certificate is that of a CA"),
    ];
    // OpenSSL writes version 1 for a certificate without extensions, but only before its version 3.2.
    openssl(&folder, "x509 -req -in request -CA ca.pem -CAkey ca.key -text -out old.pem");
    if std::fs::read_to_string(folder.file("old.pem")).unwrap().contains("Version: 1") {
        cases.push(("ca", "old", "authority", "old.pem: the certificate has X.509 version 1"));
    }
    for (ca, certificate, key, words) in cases {
        let file = |name, end| folder.file(&format!("{name}.{end}"));
        let (ca, certificate, key) = (file(ca, "pem"), file(certificate, "pem"), file(key, "key"));
        let flags = ["--tls-ca", &ca, "--tls-cert", &certificate, "--tls-key", &key];
        assert_says(&refused_node(&flags).with_code(78), words);
    }
    let acme = mount(&folder, "acme", &[("tls.crt", &["n1.pem"]), ("tls.key", &["n1.key"])]);
    assert_says(&refused_node(&["--tls", &acme]).with_code(78), "Nodes need a private CA");
}
