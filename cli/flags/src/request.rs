//! The flags of `broky request`.

use std::ffi::OsString;
use std::time::Duration;

use broky_shell::units::parse_seconds;
use clap::builder::{OsStringValueParser, TypedValueParser as _};

use crate::push::{parse_header, parse_key};

#[derive(Debug, clap::Args)]
pub struct RequestArgs {
    /// The key of the request. Responders subscribe to it.
    #[arg(value_parser = OsStringValueParser::new().try_map(parse_key))]
    pub key: OsString,
    /// The content of the request. `-` reads it from stdin. Default: empty.
    #[arg(default_value = "")]
    pub payload: OsString,
    /// Nodes to connect to: host:port, separated by commas.
    #[arg(long, env = "BROKY_SERVER", value_name = "ADDR,..", value_delimiter = ',', default_value = "127.0.0.1:7400")]
    pub server: Vec<String>,
    /// The key_partition of the request. Default: the key.
    #[arg(long, value_name = "KP")]
    pub partition: Option<OsString>,
    /// A header of the request; may be given more than once.
    #[arg(long, value_name = "NAME=VALUE", value_parser = OsStringValueParser::new().try_map(parse_header))]
    pub header: Vec<(String, Vec<u8>)>,
    /// How long to wait for the reply, in seconds.
    #[arg(long, value_name = "S", default_value = "10", value_parser = parse_seconds)]
    pub timeout: Duration,
}
