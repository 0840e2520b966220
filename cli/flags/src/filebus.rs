//! The flags of `broky filebus`.

use std::path::PathBuf;
use std::time::Duration;

use broky_shell::units::parse_bytes;
use clap::{ArgAction, Subcommand, ValueEnum};

/// The largest accepted `--block-size`. The limit exists because a producer holds a whole chunk in memory.
const BLOCK_BYTES_MAX: usize = 1 << 30;
/// The interval that is used for `--sleep-interval 0`, so that a waiting process does not use a whole core.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// The longest `--sleep-interval`: more than 30 years.
const INTERVAL_SECONDS_MAX: f64 = 1e9;

/// The usage line in the help text and in errors.
pub const USAGE_LINE: &str = "broky filebus --filename <FILE> [OPTIONS] <producer|consumer>";
const EXAMPLE: &str = "Example:
  broky filebus --lossless --filename /tmp/bus consumer > copy &
  broky filebus --lossless --filename /tmp/bus producer < file";

// `--filename` is mandatory, but the tool checks that itself. clap cannot require an option that is accepted both
// before and after the subcommand.
//
// The original accepts every unique prefix of a flag, as Python's argparse does. Hidden aliases keep those prefixes
// that further flags make ambiguous here.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true, infer_long_args = true, override_usage = USAGE_LINE, after_help = EXAMPLE)]
pub struct FilebusArgs {
    #[command(subcommand)]
    pub side: Side,
    /// The file that connects producers and consumers. Mandatory. Its folder must exist.
    #[arg(long, global = true, value_name = "FILE")]
    pub filename: Option<PathBuf>,
    /// Lose nothing: a producer waits until a consumer has taken the chunk. Each chunk goes to one consumer.
    #[arg(long, global = true, visible_alias = "lossless")]
    pub back_pressure: bool,
    /// Maximum size of a chunk in bytes.
    #[arg(long, global = true, value_name = "N", default_value = "4096", value_parser = parse_block_size)]
    pub block_size: usize,
    /// After N seconds without input, publish the buffered bytes, even if they are fewer than --block-size. Also check
    /// FILE at least every N seconds.
    #[arg(long, global = true, value_name = "N", default_value = "0.1", value_parser = parse_interval)]
    pub sleep_interval: Duration,
    /// Which original filebus to imitate: `python` divides the input anywhere, `bash` only between lines.
    #[arg(long = "impl", global = true, visible_alias = "implementation", value_name = "NAME")]
    #[arg(value_enum, default_value_t = Implementation::Python)]
    pub implementation: Implementation,
    /// Do not use file events (inotify). Look at FILE every --sleep-interval instead.
    #[arg(long, global = true)]
    pub no_file_monitoring: bool,
    /// Report on stderr what happens. Twice: also report each chunk.
    #[arg(long, short, global = true, aliases = ["v", "ve", "ver"], action = ArgAction::Count)]
    pub verbose: u8,
}

#[derive(Debug, Subcommand)]
pub enum Side {
    /// Copy stdin to FILE.
    Producer(ProducerArgs),
    /// Copy FILE to stdout.
    Consumer,
}

#[derive(Debug, clap::Args)]
#[command(args_override_self = true)]
pub struct ProducerArgs {
    /// Accepted for old scripts, without an effect: the producer never changes the mode of stdin.
    #[arg(long, aliases = ["bl", "blo", "bloc", "block"])]
    blocking_read: bool,
    /// End a lossless stream when this producer ends, even if other producers still write. The original filebus program
    /// behaves this way.
    #[arg(long)]
    pub end_at_first: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Implementation {
    #[value(alias = "go")]
    Python,
    Bash,
}

fn parse_block_size(text: &str) -> Result<usize, String> {
    let size = parse_bytes(text)?;
    if (1..=BLOCK_BYTES_MAX).contains(&size) { Ok(size) } else { Err("must be 1 B to 1 GiB".to_owned()) }
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|error| format!("{error}"))?;
    let interval = Duration::try_from_secs_f64(seconds).ok().filter(|_| seconds <= INTERVAL_SECONDS_MAX);
    let interval = interval.ok_or_else(|| format!("must be 0 to {INTERVAL_SECONDS_MAX} seconds"))?;
    Ok(interval.max(INTERVAL_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_sizes_have_a_range() {
        assert_eq!(parse_block_size("4096"), Ok(4096));
        assert_eq!(parse_block_size("1GiB"), Ok(BLOCK_BYTES_MAX));
        for bad in ["0", "-1", "2GiB", "", "many"] {
            assert!(parse_block_size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn intervals_are_whole_or_decimal_numbers() {
        let ms = |text| parse_interval(text).map(|interval| interval.as_millis()).ok();
        assert_eq!(["2", "0.25", ".5", "0"].map(ms), [Some(2000), Some(250), Some(500), Some(1)]);
        assert_eq!(["-1", "nan", "inf", "", "1s", "1e10"].map(ms), [None; 6]);
    }
}
