//! The commands of the tools that broky replaces, and the program names that select them.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use broky_flags::fanout::FanoutArgs;
use broky_flags::filebus::FilebusArgs;
use broky_flags::kafka::KafkaArgs;
use broky_flags::lbroker::LbrokerArgs;
use broky_flags::pubsub::{PubmsgArgs, SubmsgArgs};
use clap::Subcommand;

/// The names of the programs that broky replaces, each with its `broky` subcommand.
pub(crate) const NAMES: [(&str, &str); 6] = [
    ("pubmsg", "pubmsg"),
    ("submsg", "submsg"),
    ("filebus", "filebus"),
    ("pipebus", "filebus"),
    ("lbroker", "lbroker"),
    ("fanout", "fanout"),
];

/// The commands of the tools.
#[derive(Debug, Subcommand)]
pub enum Tool {
    /// Publish the lines of stdin to a topic, as its only publisher.
    #[command(version)]
    Pubmsg(PubmsgArgs),
    /// Print the lines of topics.
    #[command(version)]
    Submsg(SubmsgArgs),
    /// Connect programs through a file, without a broker.
    #[command(version)]
    Filebus(FilebusArgs),
    /// Serve clients of the lbroker protocol.
    #[command(version)]
    Lbroker(LbrokerArgs),
    /// Share the records of a topic among service instances, with the fanout protocol.
    #[command(version)]
    Fanout(FanoutArgs),
    /// Copy the records of a Kafka topic into broky.
    #[command(version)]
    Kafka(KafkaArgs),
    /// Create symbolic links, so that broky runs under the names of the tools that it replaces.
    Tools(ToolsArgs),
}

impl Tool {
    /// The addresses of the cluster that the tool connects to. `None` for a tool without this setting.
    pub fn servers(&mut self) -> Option<&mut Vec<String>> {
        match self {
            Self::Pubmsg(args) => Some(&mut args.server),
            Self::Submsg(args) => Some(&mut args.server),
            Self::Lbroker(args) => args.servers(),
            Self::Fanout(args) => Some(&mut args.server),
            Self::Kafka(args) => Some(&mut args.server),
            Self::Filebus(_) | Self::Tools(_) => None,
        }
    }
}

#[derive(Debug, clap::Args)]
pub struct ToolsArgs {
    #[command(subcommand)]
    pub(crate) action: ToolsAction,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ToolsAction {
    /// Link the tools into a folder: pubmsg, submsg, filebus, pipebus, lbroker, fanout.
    Link {
        /// The folder, such as /usr/local/bin.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

/// The `broky` subcommand to run when the binary is started under the path `program`. `None` if the file name is not
/// the name of a tool.
pub fn command_of(program: &OsString) -> Option<&'static str> {
    let name = Path::new(program).file_name().and_then(OsStr::to_str)?;
    NAMES.iter().find(|(link, _)| *link == name).map(|(_, command)| *command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_name_selects_the_tool() {
        assert_eq!(command_of(&OsString::from("/usr/bin/pipebus")), Some("filebus"));
        assert_eq!(command_of(&OsString::from("broky")), None);
    }
}
