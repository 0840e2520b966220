//! Reads the settings of every command from flags and `BROKY_*` variables.
//!
//! clap parses both. This module adds rules that accept the usual ways to write a value:
//!
//! - An empty variable counts as unset. Compose files create such variables with `${X:-}`.
//! - Blanks around a value and around the elements of a list are dropped, and so are empty elements.
//! - `1`, `yes`, `True` and `on` turn a flag on. `0`, `no`, `false` and `off` turn it off.
//! - IPv6 addresses need no brackets.

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::str::FromStr;

use broky_command::units::parse_host_port;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::error::ContextKind;
use clap::parser::ValueSource;
use clap::{Arg, CommandFactory as _, FromArgMatches as _};

use crate::tools::command_of;
use crate::{Args, Command, TlsArgs};

/// Reads the command line and the environment. When they are wrong, or the user asks for help, prints a text and ends
/// the process.
pub fn read() -> Args {
    let mut command = Args::command().mut_subcommands(|command| map_args(command, without_empty_variable));
    let mut words: Vec<_> = std::env::args_os().collect();
    if let Some(tool) = words.first().and_then(command_of) {
        words.splice(..1, ["broky".into(), tool.into()]);
    }
    let matches = command.try_get_matches_from_mut(&words).unwrap_or_else(|error| correct_usage(error, &words).exit());
    let mut args = Args::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit());
    if let Some(addresses) = addresses(&mut args.command) {
        tidy(addresses);
    }
    if matches!(&args.command, Command::Serve(serve) if serve.tls.is_some()) {
        drop_tls_variables(&mut args.tls, &matches);
    }
    args
}

/// Drops the TLS file names that come from environment variables. A node with `--tls` ignores these variables. The user
/// may have set them for client commands in the same shell, so they may name a client's certificate.
fn drop_tls_variables(tls: &mut TlsArgs, matches: &clap::ArgMatches) {
    for (id, file) in [("tls_ca", &mut tls.tls_ca), ("tls_cert", &mut tls.tls_cert), ("tls_key", &mut tls.tls_key)] {
        if matches.value_source(id) == Some(ValueSource::EnvVariable) {
            *file = None;
        }
    }
}

/// Corrects the usage line of an error. When an environment variable sets a flag, clap shows the flag there as if it
/// were mandatory. Parsing the arguments again without the variables yields the correct line.
fn correct_usage(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let plain = map_args(Args::command(), |arg| arg.env(None::<&str>)).try_get_matches_from(words).err();
    let plain = plain.filter(|plain| plain.kind() == error.kind());
    if let Some(usage) = plain.as_ref().and_then(|plain| plain.get(ContextKind::Usage)) {
        error.insert(ContextKind::Usage, usage.clone());
    }
    error
}

/// Changes each argument of a command, and of its subcommands at every level.
fn map_args(command: clap::Command, change: fn(Arg) -> Arg) -> clap::Command {
    command.mut_args(change).mut_subcommands(|command| map_args(command, change))
}

fn without_empty_variable(arg: Arg) -> Arg {
    let value = arg.get_env().and_then(std::env::var_os);
    let is_empty = value.is_some_and(|value| value.to_str().is_some_and(|value| value.trim().is_empty()));
    if is_empty { arg.env(None::<&str>) } else { arg }
}

/// The command's list of node addresses (`--join` or `--server`). `None` for a command without such a list.
fn addresses(command: &mut Command) -> Option<&mut Vec<String>> {
    match command {
        Command::Serve(args) => Some(&mut args.join),
        Command::Push(args) => Some(&mut args.server),
        Command::Sub(args) => Some(&mut args.server),
        Command::Request(args) => Some(&mut args.server),
        Command::Reply(args) => Some(&mut args.server),
        Command::Bench(args) => Some(&mut args.server),
        Command::Tool(tool) => tool.servers(),
        Command::Demo(_)
        | Command::Status(_)
        | Command::Subscribers(_)
        | Command::Groups(_)
        | Command::Top(_)
        | Command::Explain(_)
        | Command::Drain(_)
        | Command::Forget(_)
        | Command::Cert(_)
        | Command::Token
        | Command::Manual(_) => None,
    }
}

/// Converts addresses to the form `host:port`, and removes empty addresses. An invalid address stays, so that the
/// command can show it in its error.
///
/// If all addresses are empty, the list stays unchanged, and the command rejects it. A cleared `--join` list would mean
/// "no `--join`", and the node would create a new cluster by mistake.
fn tidy(addresses: &mut Vec<String>) {
    let usual = |address: &String| parse_host_port(address).unwrap_or_else(|_| address.trim().to_owned());
    let all: Vec<_> = addresses.iter().map(usual).filter(|address| !address.is_empty()).collect();
    if !all.is_empty() {
        *addresses = all;
    }
}

/// Parses the value of a setting, without the blanks around it. When the value comes from an environment variable, an
/// error names that variable.
#[derive(Clone)]
pub(crate) struct Setting<T>(pub(crate) fn(&str) -> Result<T, String>);

impl<T: Clone + Send + Sync + 'static> TypedValueParser for Setting<T> {
    type Value = T;

    fn parse_ref(&self, command: &clap::Command, arg: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        self.parse_ref_(command, arg, value, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &clap::Command,
        arg: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<T, clap::Error> {
        let variable = arg.and_then(Arg::get_env).filter(|_| source == ValueSource::EnvVariable);
        let origin = variable.map(|name| format!(" (from {})", name.to_string_lossy())).unwrap_or_default();
        let read = self.0;
        let parser = move |text: &str| read(text.trim()).map_err(|error| format!("{error}{origin}"));
        parser.parse_ref(command, arg, value)
    }
}

/// A setting that is a text.
pub(crate) const TEXT: Setting<String> = Setting(|text| Ok(text.to_owned()));

/// A setting that is on or off.
pub(crate) const SWITCH: Setting<bool> = Setting(|text| match text.to_ascii_lowercase().as_str() {
    "1" | "true" | "t" | "yes" | "y" | "on" => Ok(true),
    "0" | "false" | "f" | "no" | "n" | "off" => Ok(false),
    _ => Err("this is neither true nor false".to_owned()),
});

/// A setting that is a number.
pub(crate) fn number<T: FromStr<Err: std::fmt::Display>>() -> Setting<T> {
    Setting(|text| text.parse().map_err(|error: T::Err| error.to_string()))
}

/// A setting that names a file or a folder. The name need not be valid UTF-8.
pub(crate) fn path() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| path.to_str().map(|path| path.trim().into()).unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_trimmed_and_empty_ones_removed() {
        let tidied = |list: &str| {
            let mut addresses = list.split(',').map(str::to_owned).collect();
            tidy(&mut addresses);
            addresses.join(",")
        };
        assert_eq!(tidied("a:1, b:2 ,,::1:3,"), "a:1,b:2,[::1]:3");
        assert_eq!(tidied("a:1,b"), "a:1,b", "a wrong address is left to the command");
        assert_eq!(tidied(""), "", "an empty list is left to the command");
    }

    #[test]
    fn usual_spellings_of_booleans_are_read() {
        for (text, expected) in
            [("1", true), ("True", true), ("YES", true), ("off", false), ("0", false), ("No", false)]
        {
            assert_eq!((SWITCH.0)(text), Ok(expected), "{text}");
        }
        assert!((SWITCH.0)("maybe").is_err());
    }
}
