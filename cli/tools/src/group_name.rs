//! Makes names of consumer groups from names that can be longer, or have other characters.

use broky_net::tls::sha256;
use broky_proto::limits::NAME_BYTES_MAX;

/// The bytes of a hash that a name gets, each as two hexadecimal digits.
const HASH_BYTES: usize = 8;

pub(super) fn is_valid(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed)
}

/// Replaces the characters that a group's name may not contain. Different names can become equal.
pub(super) fn with_allowed_characters(name: &str) -> String {
    name.replace(|c| !is_allowed(c), "_")
}

/// `name` itself if it is valid, else as [`with_hash`].
pub(super) fn shortened(name: String, identity: &str) -> String {
    if is_valid(&name) { name } else { with_hash(&name, identity) }
}

/// A valid name that begins like `name`, and differs for each `identity`.
pub(super) fn with_hash(name: &str, identity: &str) -> String {
    let mut name = with_allowed_characters(name);
    name.truncate(NAME_BYTES_MAX - 2 * HASH_BYTES - 1);
    name.push('-');
    name.extend(sha256(identity.as_bytes()).iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")));
    name
}

fn is_allowed(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-".contains(c)
}
