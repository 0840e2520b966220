//! No secret may appear where other users or a log collector can read it: in logs, in the output of clients, on the
//! admin port, or in the arguments of processes. Secrets are tokens, the hashes of tokens, and private keys.

use std::fs;
use std::process::Command;

use crate::admin::{ADMIN_TOKEN, http};
use crate::folder::replace;
use crate::node::{ServedNode, free, lone_node, serve};
use crate::process::{Ended, Process, Signal, until};
use crate::tls::{Folder, new_token};

/// The test searches for each private key in pieces of this length. Any leak of twice this length has a whole piece.
const PIECE: usize = 12;

/// The pages of the admin port.
const PAGES: [&str; 10] = [
    "/",
    "/overview",
    "/status",
    "/metrics",
    "/subscribers",
    "/groups",
    "/explain?key=orders.eu",
    "/logs",
    "/readyz",
    "/nodes/n1/can-stop",
];

/// A new token, and the access file's line with its hash.
struct Token {
    token: String,
    line: String,
}

impl Token {
    fn new() -> Self {
        let (token, line) = new_token();
        Self { token, line: line.trim().to_owned() }
    }

    fn hash(&self) -> &str {
        self.line.split_once("sha256:").unwrap().1.trim_end_matches('"')
    }

    /// The file with the permissions, in which the user `feed` has this token.
    fn permissions(&self) -> String {
        format!(
            "[users.feed]\n{}\npush = [\"orders.*\"]\nsubscribe = [\"orders.*\"]\ngroups = [\"billing\"]\n\n\
             [users.app]\ncertificate = \"app\"\nsubscribe = [\"orders.*\"]\n",
            self.line
        )
    }
}

/// The texts that must not appear, each with its name.
struct Secrets(Vec<(String, String)>);

impl Secrets {
    fn new(folder: &Folder, tokens: &[&Token]) -> Self {
        let mut secrets = Vec::new();
        for (number, token) in tokens.iter().enumerate() {
            secrets.push((format!("token {number}"), token.token.clone()));
            secrets.push((format!("hash {number}"), token.hash().to_owned()));
        }
        for name in ["ca.key", "n1.key", "n2.key", "app.key", "ops.key"] {
            let text = fs::read_to_string(folder.file(name)).unwrap();
            let body: String = text.lines().filter(|line| !line.starts_with("-----")).collect();
            let pieces =
                body.as_bytes().as_chunks::<PIECE>().0.iter().map(|piece| String::from_utf8(piece.to_vec()).unwrap());
            secrets.extend(pieces.map(|piece| (name.to_owned(), piece)));
        }
        // An error or a log line can also show bytes as numbers.
        let as_numbers = |(name, text): &(String, String)| {
            let bytes = format!("{:?}", text.as_bytes());
            (name.clone(), bytes.trim_matches(['[', ']']).to_owned())
        };
        secrets.extend(secrets.iter().map(as_numbers).collect::<Vec<_>>());
        Self(secrets)
    }

    /// The name of a secret in this text, if it has one.
    fn find(&self, text: &str) -> Option<&str> {
        self.0.iter().find(|(_, secret)| text.contains(secret)).map(|(name, _)| name.as_str())
    }
}

/// All texts that others can read, each with its source.
#[derive(Default)]
struct Shown(Vec<(String, String)>);

impl Shown {
    /// Starts a client, and keeps its arguments as other users see them.
    fn start(&mut self, command: &mut Command) -> Process {
        let process = Process::start(command);
        self.keep_arguments(process.id());
        process
    }

    fn keep_arguments(&mut self, process: u32) {
        let arguments = fs::read(format!("/proc/{process}/cmdline")).unwrap();
        self.0.push(("arguments".to_owned(), String::from_utf8(arguments).unwrap()));
    }

    /// Waits for the end of a client, and keeps its output.
    fn finish(&mut self, process: Process, input: &str) -> Ended {
        let ended = process.finish(input.as_bytes());
        self.0.push(("stderr of a client".to_owned(), ended.stderr.clone()));
        ended
    }

    fn run(&mut self, command: &mut Command, input: &str) -> Ended {
        let process = self.start(command);
        self.finish(process, input)
    }

    fn keep_pages(&mut self, node: &ServedNode, token: &str) {
        for page in PAGES {
            for token in [token, ADMIN_TOKEN] {
                let answer =
                    http(&node.admin, &format!("GET {page} HTTP/1.0\r\nauthorization: Bearer {token}\r\n\r\n"));
                assert!(!answer.is_empty() && !answer.contains(" 404 "), "{page}: {answer}");
                self.0.push((page.to_owned(), answer));
            }
        }
    }
}

/// Starts the nodes n1 and n2 of one cluster. They log everything.
fn start_nodes(folder: &Folder, access: &str) -> [ServedNode; 2] {
    let peer = free();
    let common = ["--tls", folder.path(), "--access", access, "--log", "trace", "--vbuckets", "16"];
    let first = ServedNode::start_with(&[&["--name", "n1", "--peer-listen", &peer], &common[..]].concat());
    let second = ServedNode::start_with(&[&["--name", "n2", "--join", &peer], &common[..]].concat());
    [first, second]
}

/// A client command that trusts the CA of the nodes.
fn client(folder: &Folder, node: &ServedNode, args: &[&str]) -> Command {
    let mut command = node.command(args);
    command.args(["--tls-ca", &folder.file("ca.pem")]);
    command
}

/// Pushes, subscribes and joins a group with a token, and makes the usual mistakes.
fn use_credentials(shown: &mut Shown, folder: &Folder, nodes: &[ServedNode; 2], good: &Token, wrong: &Token) {
    let token_file = folder.file("token");
    fs::write(&token_file, format!("{}\n", good.token)).unwrap();
    let [first, second] = nodes;
    let read = ["sub", "orders.*", "--from", "earliest", "--count", "2"];
    let subscriber = shown.start(client(folder, first, &read).env("BROKY_TOKEN", &good.token));
    let join = [&read[..], &["--group", "billing", "--token-file", &token_file]].concat();
    let member = shown.start(&mut client(folder, second, &join));

    let push = ["push", "orders.eu"];
    shown.run(client(folder, first, &push).env("BROKY_TOKEN", &good.token), "1\n").with_code(0);
    let with_file = [&push[..], &["--token-file", &token_file]].concat();
    shown.run(&mut client(folder, second, &with_file), "2\n").with_code(0);
    assert_eq!(shown.finish(subscriber, "").with_code(0).stdout.len(), 4);
    assert_eq!(shown.finish(member, "").with_code(0).stdout.len(), 4);

    let mut refuse = |command: &mut Command, reason: &str| {
        let ended = shown.run(command, "1\n");
        assert!(ended.code != Some(0) && ended.stderr.contains(reason), "{reason:?} is not in {}", ended.stderr);
    };
    refuse(client(folder, first, &push).env("BROKY_TOKEN", &wrong.token), "no user has this token");
    refuse(client(folder, first, &["push", "refunds"]).env("BROKY_TOKEN", &good.token), "may not push");
    refuse(client(folder, first, &push).args(["--token-file", &folder.file("ca.key")]), "token");
    let (app, app_key) = (folder.file("app.pem"), folder.file("app.key"));
    refuse(client(folder, first, &push).args(["--tls-cert", &app, "--tls-key", &app_key]), "app may not push");
    refuse(client(folder, first, &push).args(["--tls-cert", &app_key, "--tls-key", &app_key]), "app.key");
    let stranger = Folder::new();
    let (theirs, their_key) = (stranger.file("app.pem"), stranger.file("app.key"));
    refuse(client(folder, first, &push).args(["--tls-cert", &theirs, "--tls-key", &their_key]), "trusts another CA");
}

/// Gives the running nodes new permissions, and then files with mistakes.
fn change_files(shown: &mut Shown, folder: &Folder, nodes: &[ServedNode; 2], new: &Token) {
    let logged = |text: &str| {
        until(text, || nodes.iter().all(|node| node.stderr().contains(text)).then_some(()));
    };
    let access = folder.file("access.toml");
    replace(&access, new.permissions());
    logged("new permissions");
    // A user forgets the quotation marks. The parser's own error quotes the line.
    replace(&access, new.permissions().replace('"', ""));
    logged("the new permissions cannot be used");
    let refused = shown.run(&mut serve(&lone_node(&["--access", &access])), "");
    assert!(refused.with_code(78).stderr.contains("access.toml"));

    // The private key is in the wrong file, and has lost its line breaks.
    for node in ["n1", "n2"] {
        let key = fs::read_to_string(folder.file(&format!("{node}.key"))).unwrap();
        replace(&folder.file(&format!("{node}.pem")), key.replace('\n', " "));
    }
    logged("the new certificate cannot be used");
}

#[cfg(target_os = "linux")]
#[test]
fn no_secret_is_shown() {
    let folder = Folder::new();
    folder.cert(&["n2"]).with_code(0);
    let tokens = [Token::new(), Token::new(), Token::new()];
    let [good, wrong, new] = &tokens;
    let secrets = Secrets::new(&folder, &[good, wrong, new]);
    let access = folder.file("access.toml");
    fs::write(&access, good.permissions()).unwrap();
    // The search finds the secrets in the files that have them.
    for file in ["access.toml", "ca.key", "app.key"] {
        assert!(secrets.find(&fs::read_to_string(folder.file(file)).unwrap()).is_some(), "{file}");
    }

    let mut shown = Shown::default();
    let nodes = start_nodes(&folder, &access);
    use_credentials(&mut shown, &folder, &nodes, good, wrong);
    change_files(&mut shown, &folder, &nodes, new);
    nodes.iter().for_each(|node| shown.keep_pages(node, &new.token));
    let nodes = nodes.map(|node| node.process);
    for process in &nodes {
        shown.keep_arguments(process.id());
        process.signal(Signal::TERM);
    }
    for process in nodes {
        let log = process.wait().with_code(0).stderr;
        assert!(log.contains(" TRACE "), "the log is incomplete");
        shown.0.push(("log of a node".to_owned(), log));
    }
    let leaks = shown.0.iter().filter_map(|(source, text)| Some((source, secrets.find(text)?)));
    assert_eq!(leaks.collect::<Vec<_>>(), []);
}
