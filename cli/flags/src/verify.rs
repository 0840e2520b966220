//! The flags of `broky verify`.

use std::time::Duration;

use broky_proto::request::INBOX_PREFIX;
use broky_shell::connect::NodeFlags;
use broky_shell::units::parse_time;

const PREFIX_BYTES_MAX: usize = 200;

#[derive(Debug, clap::Args)]
pub struct VerifyArgs {
    /// How long to push, such as `90s` or `2h`. Default: until Ctrl-C.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub duration: Option<Duration>,
    /// The start of the keys. The user must be allowed to push and subscribe to `PREFIX*`. With the default,
    /// subscribers and groups with the pattern `*` do not get the messages.
    #[arg(long, default_value = INBOX_PREFIX, value_parser = parse_prefix)]
    pub prefix: String,
    /// Fail when a push or a delivery waits longer than this. Default: only report the waits.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub max_wait: Option<Duration>,
    /// Print the verdict and the timeline as JSON.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub nodes: NodeFlags,
}

pub(crate) fn parse_prefix(text: &str) -> Result<String, String> {
    if text.contains(['*', '?', '\\']) || text.len() > PREFIX_BYTES_MAX {
        return Err(format!("a prefix is no pattern: it has no *, ? or \\, and at most {PREFIX_BYTES_MAX} bytes"));
    }
    Ok(text.to_owned())
}
