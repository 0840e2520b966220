//! Parsers for the settings of every command, from flags and `BROKY_*` variables.
//!
//! clap parses both. This module adds rules that accept the usual ways to write a value:
//!
//! - Blanks around a value and around the elements of a list are dropped, and so are empty elements.
//! - `1`, `yes`, `True` and `on` turn a flag on. `0`, `no`, `false` and `off` turn it off.
//! - IPv6 addresses need no brackets.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::str::FromStr;

use clap::Arg;
use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::parser::ValueSource;

use super::units::parse_host_port;

/// Converts addresses to the form `host:port`, and removes empty addresses. An invalid address stays, so that the
/// command can show it in its error.
///
/// If all addresses are empty, the list stays unchanged, and the command rejects it. A cleared `--join` list would mean
/// "no `--join`", and the node would create a new cluster by mistake.
pub fn tidy(addresses: &mut Vec<String>) {
    let usual = |address: &String| parse_host_port(address).unwrap_or_else(|_| address.trim().to_owned());
    let all: Vec<_> = addresses.iter().map(usual).filter(|address| !address.is_empty()).collect();
    if !all.is_empty() {
        *addresses = all;
    }
}

/// Parses the value of a setting, without the blanks around it. When the value comes from an environment variable, an
/// error names that variable.
#[derive(Clone)]
pub struct Setting<T>(pub fn(&str) -> Result<T, String>);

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
pub const TEXT: Setting<String> = Setting(|text| Ok(text.to_owned()));

/// A setting that is on or off.
pub const SWITCH: Setting<bool> = Setting(|text| match text.to_ascii_lowercase().as_str() {
    "1" | "true" | "t" | "yes" | "y" | "on" => Ok(true),
    "0" | "false" | "f" | "no" | "n" | "off" => Ok(false),
    _ => Err("this is neither true nor false".to_owned()),
});

/// A setting that is a number.
pub fn number<T: FromStr<Err: std::fmt::Display>>() -> Setting<T> {
    Setting(|text| text.parse().map_err(|error: T::Err| error.to_string()))
}

/// A setting that names a file or a folder. The name need not be valid UTF-8.
pub fn path() -> impl TypedValueParser<Value = PathBuf> {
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
