//! The flags of `broky demo`.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct DemoArgs {
    /// File with the lines to push. Default: broky's own Cargo.lock.
    pub file: Option<PathBuf>,
    /// Number of lines to push. A shorter file is repeated. Default: 2000000, or 200000 in a build without optimization.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub lines: Option<u64>,
    /// Threads of each node. Default: a quarter of the cores, from 1 to 4.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=6))]
    pub workers: Option<u16>,
}
