//! Finds the files of a node in its TLS folder.
//!
//! A folder has the files of `broky cert`, or those of a Kubernetes TLS Secret.

use std::path::{Path, PathBuf};

/// The certificate in a Kubernetes TLS Secret.
const SECRET_CERTIFICATE: &str = "tls.crt";

/// The PEM files of a node.
#[derive(Clone, Debug)]
pub struct NodeFiles {
    pub(crate) ca: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    /// Where a second certificate and its key for the client port may appear.
    pub(crate) public: Option<[PathBuf; 2]>,
    /// Whether the certificate is that of a Secret. The issuers of Secrets often give clients the same uses as nodes.
    pub(crate) is_secret: bool,
}

impl NodeFiles {
    /// The certificate of the CA, and the node's certificate and key.
    #[must_use]
    pub fn new(ca: PathBuf, certificate: PathBuf, key: PathBuf) -> Self {
        Self { ca, certificate, key, public: None, is_secret: false }
    }

    /// The files of the node `name` in a folder: `ca.pem`, `NAME.pem` and `NAME.key`, or else `ca.crt`, `tls.crt` and
    /// `tls.key`. The folder may also have `public.crt` and `public.key`.
    #[must_use]
    pub fn in_folder(folder: &Path, name: &str) -> Self {
        let has = |file: &str| folder.join(file).exists();
        let own = format!("{name}.pem");
        let is_secret = !has(&own) && has(SECRET_CERTIFICATE);
        let ca = if !has("ca.pem") && (is_secret || has("ca.crt")) { "ca.crt" } else { "ca.pem" };
        let [certificate, key] = match is_secret {
            true => [folder.join(SECRET_CERTIFICATE), folder.join("tls.key")],
            false => [folder.join(own), folder.join(format!("{name}.key"))],
        };
        let public = Some([folder.join("public.crt"), folder.join("public.key")]);
        Self { ca: folder.join(ca), certificate, key, public, is_secret }
    }

    /// Replaces the files for which there is another path.
    #[must_use]
    pub fn replace(self, ca: Option<PathBuf>, certificate: Option<PathBuf>, key: Option<PathBuf>) -> Self {
        Self {
            is_secret: self.is_secret && certificate.is_none(),
            ca: ca.unwrap_or(self.ca),
            certificate: certificate.unwrap_or(self.certificate),
            key: key.unwrap_or(self.key),
            public: self.public,
        }
    }

    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        [&self.ca, &self.certificate, &self.key].into_iter().chain(self.public.iter().flatten()).cloned().collect()
    }
}
