//! The flags of `broky cert` and `broky token`.

use std::path::PathBuf;
use std::time::Duration;

use broky_net::tls::Subject;
use broky_shell::units::parse_time;

#[derive(Debug, clap::Args)]
#[expect(missing_docs, reason = "clap would show the comment as a help text")]
pub struct CertArgs {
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

#[derive(Debug, clap::Args)]
#[expect(missing_docs, reason = "clap would show the comment as a help text")]
pub struct TokenArgs {
    /// Sign a token for this end user: its claim `sub`.
    #[arg(long, value_name = "ID", requires = "access")]
    pub subject: Option<String>,
    /// The access file. Its table [signed.NAME] has the secret, the audience and the issuer.
    #[arg(long, value_name = "FILE", requires = "subject")]
    pub access: Option<PathBuf>,
    /// The name of that table, if the file has several.
    #[arg(long, value_name = "NAME", requires = "subject")]
    pub signed: Option<String>,
    /// A further claim; may be given more than once.
    #[arg(long, value_name = "NAME=VALUE", requires = "subject", value_parser = parse_claim)]
    pub claim: Vec<(String, String)>,
    /// The token expires after this time.
    #[arg(long, value_name = "TIME", default_value = "1h", requires = "subject", value_parser = parse_time)]
    pub ttl: Duration,
}

fn parse_claim(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or("give NAME=VALUE")
}

fn parse_node(text: &str) -> Result<Subject, String> {
    let (name, addresses) = text.split_once('=').unwrap_or((text, ""));
    let addresses = addresses.split(',').map(str::trim).filter(|address| !address.is_empty());
    Ok(Subject::Node { name: name.trim().to_owned(), addresses: addresses.map(str::to_owned).collect() })
}
