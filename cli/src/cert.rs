//! `broky cert` makes a certificate authority (CA), and certificates for nodes and clients. `broky token` makes an
//! access token for a user.

use std::path::{Path, PathBuf};

use broky_tls::{Subject, TlsError, issue, new_token, read_text, sha256};

use crate::exit::{CONFIG, IO_ERROR, NO_INPUT, USAGE, fail};
use crate::stdio::print;

#[derive(Debug, clap::Args)]
pub(crate) struct CertArgs {
    /// A node, and the host names and IP addresses under which clients and nodes reach it: `n1=10.0.0.1,db1.example`.
    #[arg(value_name = "NODE[=ADDR,..]", value_parser = parse_node)]
    pub(crate) node: Vec<Subject>,
    /// The name of a client; may be given more than once.
    #[arg(long, value_name = "NAME")]
    pub(crate) client: Vec<String>,
    /// The folder for the certificates. If the folder has no CA, the command creates one there.
    #[arg(long, value_name = "DIR", default_value = "tls")]
    pub(crate) dir: PathBuf,
}

fn parse_node(text: &str) -> Result<Subject, String> {
    let (name, addresses) = text.split_once('=').unwrap_or((text, ""));
    let addresses = addresses.split(',').map(str::trim).filter(|address| !address.is_empty());
    Ok(Subject::Node { name: name.trim().to_owned(), addresses: addresses.map(str::to_owned).collect() })
}

pub(crate) fn run(args: &CertArgs) -> anyhow::Result<()> {
    let clients = args.client.iter().map(|name| Subject::Client(name.clone()));
    let subjects: Vec<_> = args.node.iter().cloned().chain(clients).collect();
    if subjects.is_empty() {
        return Err(fail(USAGE, "name a node (n1=10.0.0.1) or a client (--client app)"));
    }
    let issued = issue(&args.dir, &subjects).map_err(|error| {
        let code = if matches!(error, TlsError::Subject(_)) { USAGE } else { IO_ERROR };
        fail(code, error)
    })?;
    let lines = issued.iter().map(|files| format!("{} {}\n", files.certificate.display(), files.key.display()));
    Ok(print(&lines.collect::<String>())?)
}

/// Prints a new token, and a line with its hash to paste into the access file (`--access`).
pub(crate) fn print_token() -> anyhow::Result<()> {
    let token = new_token()?;
    let hash: String = sha256(token.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(print(&format!("{token}\ntoken = \"sha256:{hash}\"\n"))?)
}

/// Reads the token in the file of `--token-file`.
pub(crate) fn read_token(file: &Path) -> anyhow::Result<String> {
    let text = read_text(file).map_err(|error| match file.exists() {
        true => fail(NO_INPUT, format!("--token-file {}: {error}", file.display())),
        false => fail(NO_INPUT, format!("--token-file (the name is hidden, because it may be a token): {error}")),
    })?;
    match token_in(&text) {
        "" => Err(fail(CONFIG, format!("--token-file {} is empty", file.display()))),
        token => Ok(token.to_owned()),
    }
}

/// Extracts the token. `text` is either the token alone, or the output of `broky token`: the token and its hash line.
pub(crate) fn token_in(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    match text.rsplit_once('\n') {
        Some((token, hash)) if hash.starts_with("token = \"sha256:") => token.trim(),
        _ => text,
    }
}
