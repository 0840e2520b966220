//! The name under which operators see a client.

use std::path::Path;

use broky_proto::limits::NAME_BYTES_MAX;
use http::HeaderValue;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// The variable with the default name.
const VARIABLE: &str = "BROKY_CLIENT_NAME";
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%');

/// A name of at most [`NAME_BYTES_MAX`] bytes.
#[derive(Clone, Debug)]
pub(crate) struct ClientName(String);

impl ClientName {
    /// `None` for a blank text.
    pub(crate) fn new(text: &str) -> Option<Self> {
        let text = text.trim();
        let (text, _) = text.split_at(text.floor_char_boundary(NAME_BYTES_MAX));
        (!text.is_empty()).then(|| Self(text.to_owned()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// The name of a group's member. `program@host` becomes `program[pid]@host`, because a host often runs several workers.
    pub(crate) fn of_member(&self) -> String {
        self.0.replacen('@', &format!("[{}]@", std::process::id()), 1)
    }

    /// The value of [`broky_proto::NAME_HEADER`].
    pub(crate) fn header(&self) -> HeaderValue {
        let encoded = utf8_percent_encode(&self.0, ESCAPED).to_string();
        encoded.try_into().unwrap_or_else(|_| unreachable!("the encoding leaves only visible ASCII"))
    }
}

impl Default for ClientName {
    fn default() -> Self {
        let stated = std::env::var_os(VARIABLE).and_then(|text| Self::new(&text.to_string_lossy()));
        stated.or_else(|| Self::new(&program_at_host())).unwrap_or_else(|| unreachable!("the name has an @"))
    }
}

/// Returns `program@host`, for this process.
pub(crate) fn program_at_host() -> String {
    let program = std::env::args_os().next().unwrap_or_default();
    let program = Path::new(&program).file_name().unwrap_or_default().to_string_lossy().into_owned();
    format!("{program}@{}", gethostname::gethostname().to_string_lossy())
}
