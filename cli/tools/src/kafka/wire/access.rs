//! Loads the certificates and the password for Kafka.
//!
//! No flag takes the password, because every user of the machine can read a command line.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use broky_flags::kafka::{AccessArgs, Mechanism};
use broky_net::tls::{ClientTls, read_text};
use broky_shell::exit::{CONFIG, NO_INPUT, OrExit as _, USAGE, fail};
use broky_shell::say;

const PASSWORD_VARIABLE: &str = "BROKY_KAFKA_PASSWORD";

/// How to connect to the brokers of a Kafka cluster.
pub(crate) struct Access {
    pub(super) tls: Option<ClientTls>,
    pub(super) login: Option<Login>,
}

/// The user for SASL. It has no `Debug`, so that the password cannot get into a log.
pub(super) struct Login {
    pub(super) mechanism: Mechanism,
    pub(super) user: String,
    file: Option<PathBuf>,
    password: Mutex<String>,
}

impl Access {
    /// Reads the files that the flags name.
    ///
    /// # Errors
    /// When a file or the password is missing or unusable. The error has its exit code.
    pub(crate) fn load(args: &AccessArgs) -> anyhow::Result<Self> {
        let tls = args.kafka_tls_ca.as_ref().map(|ca| match (&args.kafka_tls_cert, &args.kafka_tls_key) {
            (Some(certificate), Some(key)) => ClientTls::with_identity(ca, certificate, key),
            _ => ClientTls::new(ca),
        });
        let login = args.kafka_sasl.zip(args.kafka_user.clone()).map(|(mechanism, user)| {
            let file = args.kafka_password_file.clone();
            let password = file.as_deref().map_or_else(read_variable, read_file)?;
            if password.trim() != password {
                say!("kafka: the password begins or ends with a blank, which counts as part of it");
            }
            anyhow::Ok(Login { mechanism, user, file, password: Mutex::new(password) })
        });
        Ok(Self { tls: tls.transpose().or_exit(CONFIG)?, login: login.transpose()? })
    }
}

impl Login {
    /// The present password. While its file is missing or unusable, the previous password stays.
    pub(super) fn password(&self) -> String {
        let mut password = self.password.lock().unwrap_or_else(PoisonError::into_inner);
        // A second read of a pipe could block.
        if let Some(Ok(new)) = self.file.as_deref().filter(|file| file.is_file()).map(read_file) {
            *password = new;
        }
        password.clone()
    }
}

fn read_variable() -> anyhow::Result<String> {
    let Some(text) = std::env::var_os(PASSWORD_VARIABLE).filter(|text| !text.is_empty()) else {
        return Err(fail(USAGE, format!("--kafka-sasl needs --kafka-password-file or {PASSWORD_VARIABLE}")));
    };
    password_in(&text.to_string_lossy()).map_err(|fault| fail(CONFIG, format!("{PASSWORD_VARIABLE} {fault}")))
}

fn read_file(path: &Path) -> anyhow::Result<String> {
    let flag = "--kafka-password-file";
    let text = read_text(path).map_err(|error| match path.exists() {
        true => fail(NO_INPUT, format!("{flag} {}: {error}", path.display())),
        false => fail(NO_INPUT, format!("{flag} (the name is hidden, because it may be a password): {error}")),
    })?;
    password_in(&text).map_err(|fault| fail(CONFIG, format!("{flag} {} {fault}", path.display())))
}

/// Removes the line ends and the blank lines around a password. The blanks in its own line belong to it.
fn password_in(text: &str) -> Result<String, &'static str> {
    let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n', '\u{1a}']);
    match Vec::from_iter(lines.filter(|line| !line.trim().is_empty())).as_slice() {
        [] => Err("is empty"),
        _ if text.contains(['\0', char::REPLACEMENT_CHARACTER]) => Err("is not text in UTF-8"),
        [password] => Ok((*password).to_owned()),
        _ => Err("has several lines; it must hold the password alone"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_keeps_its_blanks_and_loses_its_line_end() {
        for text in [" a b ", " a b \n", "\u{feff} a b \r\n\r\n", "\n a b \r", " a b \r\n\u{1a}"] {
            assert_eq!(password_in(text).as_deref(), Ok(" a b "), "{text:?}");
        }
        for text in ["", "\r\n", "user\npassword\n", "a\0b\0", "caf\u{fffd}"] {
            assert!(password_in(text).is_err(), "{text:?}");
        }
    }
}
