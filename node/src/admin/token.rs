//! The token with which commands on the node's machine use the admin port of a node with an access file or TLS.
//!
//! At each start, the node writes a new token into its data directory, and only the node's user can read it. The node names
//! that file when it refuses a local caller without an identity. So a command needs no setting to find it.
//!
//! Any program can give such an answer. So the token ends with the address of its admin port, and a command sends it only there.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{self, Path, PathBuf};

use broky_admin::Answer;
use broky_net::tls::new_token;
use broky_net::token::TokenFile;
use http::{HeaderMap, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};

use crate::config::NodeConfig;

const FILE: &str = "admin.token";
/// In the refusal of a local caller without an identity, this header has the path of the file, percent-encoded.
const FILE_HEADER: &str = "broky-token-file";

/// The token of a node on this machine.
pub struct LocalToken {
    text: String,
    listener: SocketAddr,
}

impl LocalToken {
    /// Reads the file that a node's refusal names. `None` for another answer, or when this user may not read the file.
    #[must_use]
    pub fn named_in(refusal: &HeaderMap) -> Option<Self> {
        let path = percent_decode(refusal.get(FILE_HEADER)?.as_bytes()).decode_utf8().ok()?;
        let path = Path::new(&*path);
        if !path.ends_with(FILE) || !path.is_file() {
            return None;
        }
        let text = TokenFile::open(path).ok()?.token();
        let listener = text.split_once('@')?.1.parse().ok()?;
        Some(Self { text, listener })
    }

    /// The token, if a connection from the address `own` to `server` ends at the token's node.
    #[must_use]
    pub fn for_connection(&self, own: IpAddr, server: SocketAddr) -> Option<&str> {
        let Self { text, listener } = self;
        let is_local = server.ip().is_loopback() || server.ip() == own;
        let is_covered = listener.ip().is_unspecified() && is_local && (listener.is_ipv6() || server.is_ipv4());
        (server.port() == listener.port() && (server.ip() == listener.ip() || is_covered)).then_some(text)
    }
}

/// Makes the token of the admin port at `listener`, and returns its file. `None` for an open node, or
/// one without a data directory. A failure does not keep the node from serving.
pub(crate) fn issue(config: &NodeConfig, listener: SocketAddr) -> Option<PathBuf> {
    let directory = config.data_dir.as_deref().filter(|_| config.has_identities())?;
    let (token, file) = write(directory, listener)
        .inspect_err(|error| tracing::warn!(%error, "cannot write {FILE}, so local commands need an admin's token"))
        .ok()?;
    config.access.add_admin_token(&token);
    Some(file)
}

/// The refusal of a local caller without an identity. It names the file of the token.
pub(super) fn refusal(file: &Path) -> Answer {
    let path = file.to_string_lossy();
    let reason = format!(
        "this call has no identity: use the token or certificate of an admin, or be a user who may read {path}"
    );
    let header = (FILE_HEADER, utf8_percent_encode(&path, NON_ALPHANUMERIC).to_string());
    Answer::Refusal(StatusCode::UNAUTHORIZED, reason, header)
}

fn write(directory: &Path, listener: SocketAddr) -> io::Result<(String, PathBuf)> {
    let token = format!("{}@{listener}", new_token()?);
    let file = path::absolute(directory.join(FILE))?;
    // An earlier file may have a wider mode. If it stays, `create_new` fails.
    let _ = fs::remove_file(&file);
    writeln!(File::options().write(true).create_new(true).mode(0o600).open(&file)?, "{token}")?;
    Ok((token, file))
}
