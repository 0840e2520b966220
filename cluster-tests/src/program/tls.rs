//! Certificates from `broky cert`, and the nodes and clients that use them.

use std::path::PathBuf;

use super::folder::folder;
use super::process::{Ended, Process, run};
use crate::launch::node::ServedNode;

/// A folder with the certificates of the node `n1` and of the clients `app` and `ops`.
pub struct Folder(PathBuf);

impl Folder {
    /// Makes a new CA and its certificates.
    #[expect(clippy::new_without_default, reason = "it starts a process")]
    pub fn new() -> Self {
        let folder = Self(folder("tls"));
        folder.cert(&["n1", "--client", "app", "--client", "ops"]).with_code(0);
        folder
    }

    /// Runs `broky cert` in this folder.
    pub fn cert(&self, args: &[&str]) -> Ended {
        run(&[&["cert", "--dir", self.path()], args].concat())
    }

    /// The path of the folder.
    pub fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }

    /// The path of a file in the folder.
    pub fn file(&self, name: &str) -> String {
        self.0.join(name).to_str().unwrap().to_owned()
    }

    /// Starts the node n1 with its certificate and these additional flags.
    pub fn serve(&self, flags: &[&str]) -> ServedNode {
        ServedNode::start_with(&[&["--name", "n1", "--tls", self.path()], flags].concat())
    }

    /// Runs a command as a client with a certificate. Without a name, the client has none.
    pub fn run_as(&self, client: Option<&str>, node: &ServedNode, args: &[&str], input: &str) -> Ended {
        let mut command = node.command(args);
        command.args(["--tls-ca", &self.file("ca.pem")]);
        if let Some(name) = client {
            command.args(["--tls-cert", &self.file(&format!("{name}.pem"))]);
            command.args(["--tls-key", &self.file(&format!("{name}.key"))]);
        }
        Process::start(&mut command).finish(input.as_bytes())
    }
}

/// Runs `broky token`. Returns the token, and its whole line for the access file.
pub fn new_token() -> (String, String) {
    let printed = run(&["token"]).with_code(0).text();
    let (token, line) = printed.split_once('\n').unwrap();
    (token.to_owned(), line.to_owned())
}

/// Fails unless the process has failed, and its stderr has these words.
#[track_caller]
pub fn assert_says(ended: &Ended, words: &str) {
    assert!(ended.code != Some(0) && ended.stderr.contains(words), "{words:?} is not in {}", ended.stderr);
}
