//! The flags of `broky cert`.

use std::path::PathBuf;

use broky_net::tls::Subject;

#[derive(Debug, clap::Args)]
pub(crate) struct CertArgs {
    /// A node, and the host names and IP addresses under which clients and nodes reach it: `n1=10.0.0.1,db1.example`.
    #[arg(value_name = "NODE[=ADDR,..]", value_parser = parse_node)]
    pub node: Vec<Subject>,
    /// The name of a client; may be given more than once.
    #[arg(long, value_name = "NAME")]
    pub client: Vec<String>,
    /// The folder for the certificates. If the folder has no CA, the command creates one there.
    #[arg(long, value_name = "DIR", default_value = "tls")]
    pub dir: PathBuf,
}

fn parse_node(text: &str) -> Result<Subject, String> {
    let (name, addresses) = text.split_once('=').unwrap_or((text, ""));
    let addresses = addresses.split(',').map(str::trim).filter(|address| !address.is_empty());
    Ok(Subject::Node { name: name.trim().to_owned(), addresses: addresses.map(str::to_owned).collect() })
}
