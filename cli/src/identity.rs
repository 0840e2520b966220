//! Loads the certificates and the token with which a command connects to nodes.

use std::path::Path;

use anyhow::Context as _;
use broky_net::tls::{ClientTls, NodeFiles, read_text};
use broky_node::host_name;

use crate::args::{Args, Command, TlsArgs};
use crate::shell::connect::{use_tls, use_token};
use crate::shell::exit::{CONFIG, NO_INPUT, OrExit as _, USAGE, fail};
use crate::shell::say::say;

/// Loads the certificates and the token for subcommands that act as a client. `serve` loads the node's certificates
/// separately.
pub(crate) fn prepare(args: &Args) -> anyhow::Result<()> {
    if matches!(
        args.command,
        Command::Serve(_) | Command::Cert(_) | Command::Token | Command::Demo(_) | Command::Manual(_)
    ) {
        return Ok(());
    }
    let TlsArgs { tls_ca, tls_cert, tls_key, token_file } = &args.tls;
    let token = match token_file {
        Some(file) => read_token(file)?,
        None => token_in(&std::env::var("BROKY_TOKEN").unwrap_or_default()).to_owned(),
    };
    if !token.is_empty() {
        use_token(token).context("BROKY_TOKEN or --token-file").or_exit(CONFIG)?;
    }
    let tls = match (tls_ca, tls_cert, tls_key) {
        (None, None, None) => {
            use_files_of_node(&args.command);
            return Ok(());
        }
        (Some(ca), None, None) => ClientTls::new(ca),
        (Some(ca), Some(certificate), Some(key)) => ClientTls::with_identity(ca, certificate, key),
        _ => return Err(fail(USAGE, "--tls-cert and --tls-key need each other, and --tls-ca")),
    };
    use_tls(tls.or_exit(CONFIG)?);
    Ok(())
}

/// Lets a command for the admin port use the certificate of the node that `BROKY_TLS` and `BROKY_NAME` describe.
///
/// Unusable files are no error, because an admin port on loopback needs none.
fn use_files_of_node(command: &Command) {
    let variable = |name| std::env::var(name).ok().map(|it| it.trim().to_owned()).filter(|it| !it.is_empty());
    let is_for_client_port = matches!(
        command,
        Command::Push(_)
            | Command::Sub(_)
            | Command::Request(_)
            | Command::Reply(_)
            | Command::Bench(_)
            | Command::Tool(_)
    );
    let Some(folder) = variable("BROKY_TLS").filter(|_| !is_for_client_port) else { return };
    match NodeFiles::in_folder(Path::new(&folder), &variable("BROKY_NAME").unwrap_or_else(host_name)).client() {
        Ok(tls) => use_tls(tls),
        Err(error) => say!("broky: BROKY_TLS is ignored: {error}"),
    }
}

/// Reads the token in the file of `--token-file`.
fn read_token(file: &Path) -> anyhow::Result<String> {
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
fn token_in(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    match text.rsplit_once('\n') {
        Some((token, hash)) if hash.starts_with("token = \"sha256:") => token.trim(),
        _ => text,
    }
}
