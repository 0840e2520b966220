//! Loads the certificates and the token with which a command connects to nodes.

use std::path::Path;

use anyhow::Context as _;
use broky_net::tls::{ClientTls, NodeFiles};
use broky_net::token::{TokenFile, TokenFileError, token_in};
use broky_node::platform::host_name;
use broky_shell::connect::{Token, use_tls, use_token};
use broky_shell::exit::{CONFIG, NO_INPUT, OrExit as _, USAGE, fail};
use broky_shell::say;

use crate::args::{Args, Command, TlsArgs};

/// The variable with a token that opens the admin port of each node that has the same variable.
pub(crate) const ADMIN_TOKEN: &str = "BROKY_ADMIN_TOKEN";

pub(crate) fn admin_token() -> Option<String> {
    let variable = std::env::var(ADMIN_TOKEN).ok()?;
    Some(token_in(&variable).to_owned()).filter(|token| !token.is_empty())
}

/// Loads the certificates and the token for subcommands that act as a client. `serve` loads the node's certificates
/// separately.
pub(crate) fn prepare(args: &Args) -> anyhow::Result<()> {
    if matches!(
        args.command,
        Command::Serve(_)
            | Command::Cert(_)
            | Command::Token(_)
            | Command::Demo(_)
            | Command::Chaos(_)
            | Command::Manual(_)
            | Command::StopOrphans(_)
    ) {
        return Ok(());
    }
    let TlsArgs { tls_ca, tls_cert, tls_key, token_file } = &args.tls;
    let name = if is_for_admin_port(&args.command) && admin_token().is_some() { ADMIN_TOKEN } else { "BROKY_TOKEN" };
    let variable = std::env::var(name).unwrap_or_default();
    let token = match (token_file, token_in(&variable)) {
        (Some(file), _) => Some(Token::File(open_token_file(file)?)),
        (None, "") => None,
        (None, text) => Some(Token::Fixed(text.to_owned())),
    };
    token.map(use_token).transpose().context(name).or_exit(CONFIG)?;
    let tls = match (tls_ca, tls_cert, tls_key) {
        (None, None, None) => {
            use_files_of_node(&args.command);
            return Ok(());
        }
        (Some(ca), None, None) if is_for_admin_port(&args.command) => ClientTls::for_admin_ports(ca, None),
        (Some(ca), Some(certificate), Some(key)) if is_for_admin_port(&args.command) => {
            ClientTls::for_admin_ports(ca, Some([certificate, key]))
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
    let Some(folder) = variable("BROKY_TLS").filter(|_| is_for_admin_port(command)) else { return };
    match NodeFiles::in_folder(Path::new(&folder), &variable("BROKY_NAME").unwrap_or_else(host_name)).client() {
        Ok(tls) => use_tls(tls),
        Err(error) => say!("broky: BROKY_TLS is ignored: {error}"),
    }
}

/// Whether a command that connects to nodes uses their admin port.
fn is_for_admin_port(command: &Command) -> bool {
    !matches!(
        command,
        Command::Push(_)
            | Command::Sub(_)
            | Command::Request(_)
            | Command::Reply(_)
            | Command::Enqueue(_)
            | Command::Work(_)
            | Command::Jobs(_)
            | Command::Lock(_)
            | Command::Backup(_)
            | Command::Restore(_)
            | Command::Bench(_)
            | Command::Verify(_)
            | Command::Tool(_)
    )
}

fn open_token_file(file: &Path) -> anyhow::Result<TokenFile> {
    TokenFile::open(file).map_err(|error| {
        let (code, cure) = match error {
            TokenFileError::Unreadable { .. } => (NO_INPUT, ""),
            TokenFileError::Empty(_) => (CONFIG, ""),
            TokenFileError::Invalid(_) => (CONFIG, "; if it looks right, save it as UTF-8 without control characters"),
        };
        fail(code, format!("--token-file {error}{cure}"))
    })
}
