//! Finds this machine's Docker engine and docker-compose, and runs their commands.

use std::process::{Command, Stdio};

use thiserror::Error;

use super::inspect::Inspected;
use crate::error::HarnessError;

/// The two possible ways to call docker-compose: as a standalone program, or as a plugin of `docker`.
const COMPOSE: [&[&str]; 2] = [&["docker-compose"], &["docker", "compose"]];
/// Maximum number of characters that an error shows of a failed command's output. If the output is longer, the error
/// omits the beginning.
const WORDS_MAX: usize = 1_000;

/// A Docker engine that answers commands.
#[derive(Clone, Debug)]
pub struct Engine {
    compose: &'static [&'static str],
}

/// The reason why containers are not available. Nothing was changed; retry on a machine that has an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum NoEngine {
    /// `docker info` fails.
    #[error("`docker info` fails; install and start Docker, and give this user access to it")]
    Docker,
    /// Neither `docker-compose` nor `docker compose` works.
    #[error("neither `docker-compose` nor `docker compose` works; install one of them")]
    Compose,
}

impl Engine {
    /// Finds the Docker engine of this machine.
    ///
    /// # Errors
    /// When there is no engine or no docker-compose.
    pub fn find() -> Result<Self, NoEngine> {
        if !succeeds(&["docker", "info"]) {
            return Err(NoEngine::Docker);
        }
        let compose = COMPOSE.into_iter().find(|words| succeeds(&[words, ["version"].as_slice()].concat()));
        compose.map(|compose| Self { compose }).ok_or(NoEngine::Compose)
    }

    /// The words that start docker-compose: `["docker-compose"]` or `["docker", "compose"]`.
    pub(super) fn compose(&self) -> &'static [&'static str] {
        self.compose
    }

    /// Runs a Docker command and returns its output.
    ///
    /// # Errors
    /// When the command fails.
    pub(super) fn docker(&self, arguments: &[&str]) -> Result<String, HarnessError> {
        run(Command::new("docker").args(arguments))
    }

    /// Runs `docker inspect` for a container.
    ///
    /// # Errors
    /// When there is no such container.
    pub(super) fn inspect(&self, id: &str) -> Result<Inspected, HarnessError> {
        Inspected::parse(&self.docker(&["inspect", "--type", "container", id])?)
    }
}

/// Runs a command to its end and returns its output.
pub(super) fn run(command: &mut Command) -> Result<String, HarnessError> {
    let words = || {
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    };
    let what = words();
    let done = command.stdin(Stdio::null()).output().map_err(HarnessError::io(&*what))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).into_owned());
    }
    let said = format!("{}{}", String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    let skipped = said.chars().count().saturating_sub(WORDS_MAX);
    Err(HarnessError::answer(what, said.chars().skip(skipped).collect::<String>().trim()))
}

fn succeeds(words: &[&str]) -> bool {
    let Some((program, arguments)) = words.split_first() else { return false };
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
