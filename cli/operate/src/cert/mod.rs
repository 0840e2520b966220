//! `broky cert` makes a certificate authority (CA), and certificates for nodes and clients. `broky token` makes an
//! access token for a user.

mod args;

use broky_net::tls::{Subject, TlsError, issue, new_token, sha256};
use broky_node::Access;
use broky_shell::exit::{CONFIG, IO_ERROR, OrExit as _, USAGE, fail};
use broky_shell::stdio::print;

pub use self::args::{CertArgs, TokenArgs};

/// Makes the certificates, and prints the names of their files.
pub fn run(args: &CertArgs) -> anyhow::Result<()> {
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

/// Prints a signed token. Or prints a new token, and a line with its hash to paste into the access file (`--access`).
pub fn print_token(args: &TokenArgs) -> anyhow::Result<()> {
    if let (Some(subject), Some(file)) = (&args.subject, &args.access) {
        let claims = [&args.claim[..], &[("sub".to_owned(), subject.clone())]].concat();
        let token = Access::new(file.clone()).or_exit(CONFIG)?.mint(args.signed.as_deref(), &claims, args.ttl);
        return Ok(print(&(token.map_err(|reason| fail(USAGE, reason))? + "\n"))?);
    }
    let token = new_token()?;
    let hash: String = sha256(token.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(print(&format!("{token}\ntoken = \"sha256:{hash}\"\n"))?)
}
