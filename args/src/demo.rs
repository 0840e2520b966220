//! The flags of `broky demo`.

use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct DemoArgs {
    /// File with the lines to push. Default: broky's own Cargo.lock.
    pub file: Option<PathBuf>,
    /// Number of lines to push. A shorter file is repeated.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub lines: u64,
}
