//! Handshakes between nodes and clients, over real sockets.

#![expect(clippy::unwrap_used, reason = "a test may fail")]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use broky_net::tls::{ClientTls, NodeFiles, NodeTls, Stream, Subject, TlsError, issue};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// A folder that is removed with its files.
struct Folder(PathBuf);

impl Folder {
    /// A folder with the certificates of the nodes n1 and n2 and of the client `app`.
    fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("broky-tls-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let folder = Self(std::env::temp_dir().join(name));
        issue(&folder.0, &[node("n1"), node("n2"), Subject::Client("app".into())]).unwrap();
        folder
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    fn node(&self, name: &str) -> Arc<NodeTls> {
        let file = |end: &str| self.file(&format!("{name}.{end}"));
        Arc::new(NodeTls::new(self.file("ca.pem"), file("pem"), file("key")).unwrap())
    }

    fn client(&self, name: &str) -> ClientTls {
        let file = |end: &str| self.file(&format!("{name}.{end}"));
        ClientTls::with_identity(self.file("ca.pem"), file("pem"), file("key")).unwrap()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

fn node(name: &str) -> Subject {
    Subject::Node { name: name.into(), addresses: vec!["10.0.0.1".into(), "db.example".into()] }
}

/// Two connected sockets: that of the side that connects, and that of the side that accepts. Also the address.
async fn sockets() -> (TcpStream, TcpStream, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (near, far) = tokio::join!(TcpStream::connect(&address), listener.accept());
    (near.unwrap(), far.unwrap().0, address)
}

/// Sends a text from one side to the other.
async fn send(from: &mut Stream, to: &mut Stream) {
    from.write_all(b"hello").await.unwrap();
    from.flush().await.unwrap();
    let mut read = [0; 5];
    to.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"hello");
}

/// Whether the side that connects can use its connection. With TLS 1.3 it learns only from the first read that the
/// other side has rejected its certificate.
async fn is_accepted(connected: io::Result<Stream>, accepted: io::Result<Stream>) -> Result<(), String> {
    let mut connected = connected.map_err(|error| error.to_string())?;
    match accepted {
        Ok(mut accepted) => {
            send(&mut accepted, &mut connected).await;
            Ok(())
        }
        Err(error) => {
            connected.read_u8().await.unwrap_err();
            Err(error.to_string())
        }
    }
}

#[tokio::test]
async fn node_knows_a_client_by_the_name_in_its_certificate() {
    let folder = Folder::new();
    let (near, far, address) = sockets().await;
    let (client, node) = (folder.client("app"), folder.node("n1"));
    let (near, far) = tokio::join!(client.connect(&address, near), node.accept_client(far));
    let (mut near, mut far) = (near.unwrap(), far.unwrap());
    send(&mut near, &mut far).await;
    send(&mut far, &mut near).await;
    assert_eq!((far.peer_name(), near.peer_name()), (Some("app".to_owned()), Some("n1".to_owned())));
}

#[tokio::test]
async fn client_without_a_certificate_has_no_name() {
    let folder = Folder::new();
    let (near, far, address) = sockets().await;
    let (client, node) = (ClientTls::new(folder.file("ca.pem")).unwrap(), folder.node("n1"));
    let (near, far) = tokio::join!(client.connect(&address, near), node.accept_client(far));
    near.unwrap();
    assert_eq!(far.unwrap().peer_name(), None);
}

#[tokio::test]
async fn nodes_accept_nodes_and_no_clients() {
    let folder = Folder::new();
    let n1 = folder.node("n1");
    let (near, far, _) = sockets().await;
    let n2 = folder.node("n2");
    let (near, far) = tokio::join!(n2.connect_peer(Stream::Plain(near)), n1.accept_peer(far));
    assert_eq!(is_accepted(near, far).await, Ok(()));

    let (near, far, address) = sockets().await;
    let client = folder.client("app");
    let (near, far) = tokio::join!(client.connect(&address, near), n1.accept_peer(far));
    let refused = is_accepted(near, far).await.unwrap_err();
    assert!(refused.contains("certificate of a client"), "{refused}");
}

#[tokio::test]
async fn certificates_of_another_ca_are_refused_on_each_port() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    let n1 = ours.node("n1");
    let (near, far, _) = sockets().await;
    let foreign = theirs.node("n2");
    let (near, far) = tokio::join!(foreign.connect_peer(Stream::Plain(near)), n1.accept_peer(far));
    assert!(near.is_err() && far.is_err());

    // The client trusts the node, but the node does not know the client's CA.
    let (near, far, address) = sockets().await;
    let client = ClientTls::with_identity(ours.file("ca.pem"), theirs.file("app.pem"), theirs.file("app.key")).unwrap();
    let (near, far) = tokio::join!(client.connect(&address, near), n1.accept_client(far));
    is_accepted(near, far).await.unwrap_err();
}

/// Writes `expired.pem`, which the folder's CA has signed, and `own.pem`, which is self-signed. Both use the key of n2.
fn write_wrong_certificates(folder: &Folder) {
    write_certificate(folder, "expired", |params| {
        std::fs::write(folder.file("own.pem"), params.self_signed(&key_of(folder, "n2.key")).unwrap().pem()).unwrap();
        params.not_after = rcgen::date_time_ymd(2000, 1, 1);
    });
}

/// Writes `NAME.pem` for the key of n2, with the uses of a node. The folder's CA signs it.
fn write_certificate(folder: &Folder, name: &str, change: impl FnOnce(&mut rcgen::CertificateParams)) {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let mut params = rcgen::CertificateParams::default();
    params.extended_key_usages = vec![ClientAuth, ServerAuth];
    change(&mut params);
    let certificate = params.signed_by(&key_of(folder, "n2.key"), &issuer_of(folder)).unwrap();
    std::fs::write(folder.file(&format!("{name}.pem")), certificate.pem()).unwrap();
    std::fs::copy(folder.file("n2.key"), folder.file(&format!("{name}.key"))).unwrap();
}

fn key_of(folder: &Folder, file: &str) -> rcgen::KeyPair {
    rcgen::KeyPair::from_pem(&std::fs::read_to_string(folder.file(file)).unwrap()).unwrap()
}

fn issuer_of(folder: &Folder) -> rcgen::Issuer<'static, rcgen::KeyPair> {
    let mut ca = rcgen::CertificateParams::default();
    ca.distinguished_name.push(rcgen::DnType::CommonName, "broky CA");
    rcgen::Issuer::new(ca, key_of(folder, "ca.key"))
}

#[tokio::test]
async fn every_connection_proves_its_certificate_anew() {
    let folder = Folder::new();
    let (node, other, client) = (folder.node("n1"), folder.node("n2"), folder.client("app"));
    for port in ["client", "admin", "peer"].repeat(2) {
        let (near, far, address) = sockets().await;
        let (near, far) = match port {
            "client" => tokio::join!(client.connect(&address, near), node.accept_client(far)),
            "admin" => tokio::join!(client.connect_admin(&address, near), node.accept_admin(far)),
            _ => tokio::join!(other.connect_peer(Stream::Plain(near)), node.accept_peer(far)),
        };
        let (mut near, mut far) = (near.unwrap(), far.unwrap());
        // With this text, the client also reads the node's session tickets.
        send(&mut far, &mut near).await;
        let Stream::Tls(far) = far else { panic!("no TLS") };
        assert_eq!(far.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full), "the {port} port");
    }
}

#[tokio::test]
async fn client_has_the_most_specific_name_of_its_certificate() {
    use rcgen::DnType::{CommonName, CustomDnType, OrganizationName};
    use rcgen::SanType::{DnsName, IpAddress, Rfc822Name, URI};

    let folder = Folder::new();
    let (dns, uri) = (DnsName("a.example".try_into().unwrap()), URI("spiffe://shop/billing".try_into().unwrap()));
    let (mail, ip) = (Rfc822Name("a@example".try_into().unwrap()), IpAddress([10, 0, 0, 1].into()));
    // rcgen keeps one value of each type, so the second common name is given by its number.
    let two_names = vec![(CommonName, "Users"), (CustomDnType(vec![2, 5, 4, 3]), "alice")];
    for (subject, alternatives, expected) in [
        (two_names, vec![uri.clone()], "alice"),
        (vec![], vec![dns.clone(), mail.clone(), uri], "spiffe://shop/billing"),
        (vec![], vec![dns.clone(), mail], "a@example"),
        (vec![(OrganizationName, "shop")], vec![ip.clone(), dns], "a.example"),
        (vec![(OrganizationName, "shop")], vec![ip], "O=shop"),
    ] {
        write_certificate(&folder, "named", |params| {
            (params.distinguished_name, params.subject_alt_names) = (rcgen::DistinguishedName::new(), alternatives);
            subject.into_iter().for_each(|(kind, value)| params.distinguished_name.push(kind, value));
        });
        let (near, far, address) = sockets().await;
        let (client, node) = (folder.client("named"), folder.node("n1"));
        let (_, far) = tokio::join!(client.connect(&address, near), node.accept_client(far));
        assert_eq!(far.unwrap().peer_name().as_deref(), Some(expected));
    }
}

#[tokio::test]
async fn node_is_known_by_a_name_of_the_cluster() {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let folder = Folder::new();
    let write = |name, hosts: &[&str], uses: &[_]| {
        write_certificate(&folder, name, |params| {
            let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
            params.subject_alt_names = rcgen::CertificateParams::new(hosts).unwrap().subject_alt_names;
            params.extended_key_usages = uses.to_vec();
        });
    };
    write("tls", &["*.nodes.example", "broky", "localhost", "127.0.0.1"], &[ServerAuth, ClientAuth]);
    std::fs::rename(folder.file("tls.pem"), folder.file("tls.crt")).unwrap();
    let join = ["N2.example:1", "10.0.0.2:1", "127.0.0.1:1"].map(str::to_owned).to_vec();
    let node = NodeTls::open(NodeFiles::in_folder(&folder.0, "pod-0"), join).unwrap();
    for (hosts, uses, is_node) in [
        (&["*.nodes.example", "127.0.0.1"][..], &[][..], true),
        (&["*.Nodes.example"], &[ServerAuth], true),
        (&["n2.example"], &[ServerAuth], true),
        (&["10.0.0.2"], &[], true),
        (&["*.nodes.example"], &[ClientAuth], false),
        (&["app.nodes.example"], &[], false),
        (&["*.example"], &[ServerAuth], false),
        (&["broky", "localhost", "127.0.0.1"], &[ServerAuth, ClientAuth], false),
        (&[], &[], false),
    ] {
        write("other", hosts, uses);
        let other = folder.client("other");
        let (near, far, address) = sockets().await;
        let (_near, far) = tokio::join!(other.connect(&address, near), node.accept_peer(far));
        assert_eq!(far.is_ok(), is_node, "{hosts:?} {uses:?}: {:?}", far.err());
        let (near, far, address) = sockets().await;
        let (_near, far) = tokio::join!(other.connect_admin(&address, near), node.accept_admin(far));
        assert_eq!(far.is_ok_and(|far| node.is_node(&far)), is_node, "{hosts:?} {uses:?} at the admin port");
    }
}

/// Whether `node` accepts the certificate `name` from another node.
async fn may_join(folder: &Folder, node: &NodeTls, name: &str) -> bool {
    let (near, far, address) = sockets().await;
    let other = folder.client(name);
    tokio::join!(other.connect(&address, near), node.accept_peer(far)).1.is_ok()
}

#[tokio::test]
async fn both_uses_do_not_make_a_node() {
    let folder = Folder::new();
    let bare = |name: &str| Subject::Node { name: name.into(), addresses: Vec::new() };
    issue(&folder.0, &[bare("N3"), bare("node_4")]).unwrap();
    // The CA of another tool, which has the same key.
    let mut foreign = rcgen::CertificateParams::default();
    foreign.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let both = std::fs::read_to_string(folder.file("ca.pem")).unwrap()
        + &foreign.self_signed(&key_of(&folder, "ca.key")).unwrap().pem();
    std::fs::write(folder.file("ca.pem"), both).unwrap();
    let foreign = rcgen::Issuer::new(foreign, key_of(&folder, "ca.key"));
    let join = ["n5:1", "localhost:1", "127.0.0.1:1"].map(str::to_owned).to_vec();
    let node = NodeTls::open(NodeFiles::in_folder(&folder.0, "n1"), join).unwrap();
    assert!(may_join(&folder, &node, "N3").await && may_join(&folder, &node, "node_4").await);
    let like_a_node = &["localhost", "127.0.0.1", "::1", "shop"][..];
    for (is_foreign, hosts, is_node) in [
        (false, &[][..], false),
        (false, &["shop.example", "127.0.0.1"], false),
        (false, &["shop", "localhost", "127.0.0.1", "::1"], false),
        (false, like_a_node, false),
        (true, like_a_node, false),
        (true, &["shop.example"], false),
        (true, &["n5"], true),
    ] {
        write_certificate(&folder, "shop", |params| {
            let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
            params.subject_alt_names = rcgen::CertificateParams::new(hosts).unwrap().subject_alt_names;
            params.distinguished_name.push(rcgen::DnType::CommonName, "shop");
            let signed = params.signed_by(&key_of(&folder, "n2.key"), &foreign).unwrap();
            std::fs::write(folder.file("foreign.pem"), signed.pem()).unwrap();
        });
        if is_foreign {
            std::fs::rename(folder.file("foreign.pem"), folder.file("shop.pem")).unwrap();
        }
        assert_eq!(may_join(&folder, &node, "shop").await, is_node, "{hosts:?}, foreign: {is_foreign}");
    }
}

#[test]
fn certificate_expires_with_its_intermediate() {
    let folder = Folder::new();
    let (mut between, key) = (rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
    between.distinguished_name.push(rcgen::DnType::CommonName, "intermediate");
    between.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    between.not_after = rcgen::date_time_ymd(2100, 1, 1);
    let (expires, pem) = (between.not_after, between.signed_by(&key, &issuer_of(&folder)).unwrap().pem());
    let mut own = rcgen::CertificateParams::default();
    own.extended_key_usages =
        vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth, rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    let own = own.signed_by(&key_of(&folder, "n2.key"), &rcgen::Issuer::new(between, key)).unwrap();
    std::fs::write(folder.file("n2.pem"), own.pem() + &pem).unwrap();
    assert_eq!(folder.node("n2").expires(), std::time::SystemTime::from(expires));
}

#[tokio::test]
async fn both_sides_name_the_fault_of_a_certificate() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    write_wrong_certificates(&ours);
    let node = ours.node("n1");
    for (folder, file, cause) in
        [(&ours, "expired.pem", "expired"), (&ours, "own.pem", "another ca"), (&theirs, "n2.pem", "another ca")]
    {
        let client = ClientTls::with_identity(ours.file("ca.pem"), folder.file(file), folder.file("n2.key")).unwrap();
        for port in ["client", "peer"] {
            let (near, far, address) = sockets().await;
            let accept =
                async { if port == "client" { node.accept_client(far).await } else { node.accept_peer(far).await } };
            let (near, far) = tokio::join!(client.connect(&address, near), accept);
            for error in [far.unwrap_err(), near.unwrap().read_u8().await.unwrap_err()] {
                assert!(error.to_string().to_lowercase().contains(cause), "{file} at the {port} port: {error}");
            }
        }
    }
}

#[tokio::test]
async fn client_refuses_a_node_with_another_name() {
    let folder = Folder::new();
    let (near, far, _) = sockets().await;
    let (client, node) = (folder.client("app"), folder.node("n1"));
    let (near, _) = tokio::join!(client.connect("10.0.0.2:7400", near), node.accept_client(far));
    let refused = near.unwrap_err().to_string();
    assert!(refused.contains("10.0.0.2"), "{refused}");
    let is_valid = |address| node.is_valid_for(address);
    assert_eq!(["10.0.0.1:1", "db.example:1", "[::1]:1", "n1:1"].map(is_valid), [true; 4]);
    assert!(!is_valid("n2:1"));
}

#[tokio::test]
async fn side_without_tls_is_named_as_the_cause() {
    let folder = Folder::new();
    let (near, mut far, address) = sockets().await;
    let answer = async { far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await };
    let client = folder.client("app");
    let (near, _) = tokio::join!(client.connect(&address, near), answer);
    assert_eq!(near.unwrap_err().to_string(), "this port does not use TLS");
}

#[tokio::test]
async fn connection_continues_on_another_thread() {
    let folder = Folder::new();
    let (near, far, _) = sockets().await;
    let (n1, n2) = (folder.node("n1"), folder.node("n2"));
    let (near, far) = tokio::join!(n2.connect_peer(Stream::Plain(near)), n1.accept_peer(far));
    let (mut near, mut far) = (near.unwrap(), far.unwrap());
    send(&mut near, &mut far).await;
    let far = far.detach().unwrap();
    let other = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async move {
            let mut far = far.attach().unwrap();
            far.write_all(b"hello").await.unwrap();
            far.flush().await.unwrap();
        });
    });
    let mut read = [0; 5];
    near.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"hello");
    other.join().unwrap();
}

#[tokio::test]
async fn third_node_carries_a_connection_that_it_cannot_read() {
    let folder = Folder::new();
    let (n1, n2, n3) = (folder.node("n1"), folder.node("n2"), folder.node("n1"));
    let (near, middle, _) = sockets().await;
    let (near, middle) = tokio::join!(n1.connect_peer(Stream::Plain(near)), n2.accept_peer(middle));
    let (mut middle, (mut onward, far, _)) = (middle.unwrap(), sockets().await);
    let carry = tokio::spawn(async move { tokio::io::copy_bidirectional(&mut middle, &mut onward).await });
    let (near, far) = tokio::join!(n1.connect_peer(near.unwrap()), n3.accept_peer(far));
    let (mut near, mut far) = (near.unwrap(), far.unwrap());
    send(&mut near, &mut far).await;
    send(&mut far, &mut near).await;
    carry.abort();
}

#[test]
fn node_reads_a_renewed_certificate() {
    let folder = Folder::new();
    let node = folder.node("n1");
    assert!(!node.refresh().unwrap());
    for file in ["n1.pem", "n1.key"] {
        std::fs::remove_file(folder.file(file)).unwrap();
    }
    assert!(matches!(node.refresh(), Err(TlsError::File { .. })), "it keeps the present certificate");
    assert!(node.is_valid_for("n1:1"));
    let renewed = Subject::Node { name: "n1".into(), addresses: vec!["new.example".into()] };
    issue(&folder.0, &[renewed]).unwrap();
    assert!(node.refresh().unwrap());
    assert!(node.is_valid_for("new.example:1") && !node.is_valid_for("db.example:1"));
}

#[test]
fn no_file_is_overwritten_and_keys_are_private() {
    use std::os::unix::fs::PermissionsExt as _;

    let folder = Folder::new();
    let mode = |name: &str| std::fs::metadata(folder.file(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!([mode("ca.key"), mode("n1.key"), mode("app.key")], [0o600; 3]);
    let error = issue(&folder.0, &[node("n3"), node("n1")]).unwrap_err().to_string();
    assert!(error.contains("n1.pem") && error.contains("exists"), "{error}");
    assert!(!folder.file("n3.pem").exists(), "nothing is written after a wrong subject");
}

#[test]
fn wrong_names_and_files_are_named() {
    let folder = Folder::new();
    for name in ["", "a/b", "..", "ca", "a b"] {
        let refused = issue(&folder.0, &[Subject::Client(name.into())]);
        assert!(matches!(refused, Err(TlsError::Subject(_))), "{name:?}: {refused:?}");
    }
    let wrong = Subject::Node { name: "n3".into(), addresses: vec!["10.0.0.1:7400".into()] };
    assert!(issue(&folder.0, &[wrong]).unwrap_err().to_string().contains("10.0.0.1:7400"));
    let mixed = NodeTls::new(folder.file("ca.pem"), folder.file("n1.pem"), folder.file("n2.key"));
    assert!(mixed.unwrap_err().to_string().contains("n1.pem"));
    let swapped = ClientTls::new(Path::new(&folder.file("n1.key")));
    assert!(swapped.unwrap_err().to_string().contains("no certificate"));
}

/// Replaces the two files of `name` in a folder.
fn install(folder: &Folder, name: &str, certificate: &Path, key: &Path) {
    for (end, from) in [("pem", certificate), ("key", key)] {
        std::fs::copy(from, folder.file("new")).unwrap();
        std::fs::rename(folder.file("new"), folder.file(&format!("{name}.{end}"))).unwrap();
    }
}

/// Connects, and returns the name under which the node knows the client.
async fn name_at(node: &NodeTls, client: &ClientTls) -> String {
    let (near, far, address) = sockets().await;
    let (near, far) = tokio::join!(client.connect(&address, near), node.accept_client(far));
    near.unwrap();
    far.unwrap().peer_name().unwrap()
}

#[tokio::test]
async fn wrong_renewal_keeps_the_old_certificate() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    write_wrong_certificates(&ours);
    let node = ours.node("n1");
    for (folder, certificate, key, cause) in [
        (&theirs, "n1.pem", "n1.key", "no CA in"),
        (&ours, "expired.pem", "n2.key", "has expired"),
        (&ours, "app.pem", "app.key", "certificate of a client"),
        (&ours, "n2.pem", "app.key", "n1.key"),
    ] {
        install(&ours, "n1", &folder.file(certificate), &folder.file(key));
        let error = node.refresh().unwrap_err().to_string();
        assert!(error.contains("n1.pem") && error.contains(cause), "{error}");
        assert_eq!(name_at(&node, &ours.client("app")).await, "app");
    }
}

#[tokio::test]
async fn certificates_move_to_a_new_ca_without_a_restart() {
    let (old, new) = (Folder::new(), Folder::new());
    let (node, client) = (old.node("n1"), old.client("app"));
    let cas = [&old, &new].map(|folder| std::fs::read(folder.file("ca.pem")).unwrap());
    std::fs::write(old.file("ca.pem"), cas.concat()).unwrap();
    assert!(node.refresh().unwrap());
    install(&old, "n1", &new.file("n1.pem"), &new.file("n1.key"));
    assert!(node.refresh().unwrap());
    assert_eq!(name_at(&node, &client).await, "app");
    install(&old, "app", &new.file("app.pem"), &new.file("app.key"));
    std::fs::write(old.file("ca.pem"), &cas[1]).unwrap();
    assert!(node.refresh().unwrap());
    assert_eq!(name_at(&node, &client).await, "app");
}

#[tokio::test]
async fn client_reloads_its_certificate_once_the_key_matches() {
    let folder = Folder::new();
    let (node, client) = (folder.node("n1"), folder.client("app"));
    for (key, name) in [("app.key", "app"), ("n2.key", "n2")] {
        install(&folder, "app", &folder.file("n2.pem"), &folder.file(key));
        assert_eq!(name_at(&node, &client).await, name);
    }
}

#[test]
fn no_certificate_is_written_for_a_ca_with_another_name_or_key() {
    let (ours, theirs) = (Folder::new(), Folder::new());
    write_wrong_certificates(&ours);
    for ca in [ours.file("own.pem"), theirs.file("ca.pem")] {
        install(&ours, "ca", &ca, &ours.file("n2.key"));
        let error = issue(&ours.0, &[node("n3")]).unwrap_err().to_string();
        assert!(error.contains("did not make this CA"), "{error}");
        assert!(!ours.file("n3.pem").exists() && !ours.file("n3.key").exists());
    }
}

#[test]
fn certificates_and_keys_may_have_a_byte_order_mark() {
    let utf16: fn(String) -> Vec<u8> = |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for encode in [utf16, String::into_bytes] {
        let folder = Folder::new();
        for file in ["ca.pem", "ca.key", "n1.pem", "n1.key"].map(|name| folder.file(name)) {
            let text = std::fs::read_to_string(&file).unwrap();
            std::fs::write(file, encode(format!("\u{feff}{text}"))).unwrap();
        }
        folder.node("n1");
        issue(&folder.0, &[node("n3")]).unwrap();
    }
}

/// Whether a client with this file of CAs accepts the node n1 of a folder.
async fn trusts(cas: &[u8], folder: &Folder) -> Result<bool, TlsError> {
    std::fs::write(folder.file("cas.pem"), cas).unwrap();
    let client = ClientTls::new(folder.file("cas.pem"))?;
    let node = folder.node("n1");
    let (near, far, address) = sockets().await;
    Ok(tokio::join!(client.connect(&address, near), node.accept_client(far)).0.is_ok())
}

#[tokio::test]
async fn appended_ca_is_used_or_its_file_is_rejected() {
    let folders = [Folder::new(), Folder::new()];
    let [old, new] = folders.each_ref().map(|folder| std::fs::read_to_string(folder.file("ca.pem")).unwrap());
    let utf16: Vec<u8> = format!("\u{feff}{new}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let key = std::fs::read_to_string(folders[0].file("app.key")).unwrap();
    for rest in [new.clone().into(), format!("\u{feff}{new}").into(), utf16, format!("subject=CN=x\n{key}{new}").into()]
    {
        let joined = [old.trim_end().as_bytes(), &rest].concat();
        for folder in &folders {
            assert!(trusts(&joined, folder).await.unwrap(), "{}", String::from_utf8_lossy(&joined));
        }
    }
    let commented: String = new.lines().map(|line| format!("# {line}\n")).collect();
    assert!(!trusts((old.clone() + &commented).as_bytes(), &folders[1]).await.unwrap());
    for damaged in [
        new.replacen('-', "", 1),
        new.replace("-----END CERTIFICATE-----", "") + &old,
        new.replace('\n', " "),
        new.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
        new.replacen("MII", "AAA", 1),
        format!("#{new}"),
    ] {
        let error = trusts((old.clone() + &damaged).as_bytes(), &folders[1]).await.unwrap_err();
        assert!(error.to_string().contains("cas.pem"), "{error}");
    }
}

#[tokio::test]
async fn address_of_a_node_may_be_in_brackets() {
    let folder = Folder::new();
    issue(&folder.0, &[Subject::Node { name: "n6".into(), addresses: vec!["[fd00::2]".into()] }]).unwrap();
    let client = folder.client("app");
    let node = folder.node("n6");
    let (near, far, _) = sockets().await;
    tokio::join!(client.connect("[fd00::2]:7400", near), node.accept_client(far)).0.unwrap();
}
