//! The ids, names and receipts of workers that take and settle jobs in single calls. HTTP and `PubSub` share them.

use broky_net::tls::sha256;
use broky_proto::error::Refusal;
use broky_proto::limits::{ERROR_BYTES_MAX, JOBS_MAX, NAME_BYTES_MAX};
use broky_proto::v1::{ErrorCode, GroupDefinition, Receipt, SettleKind};

/// Shorter than the idle timeouts of common proxies.
pub(super) const WAIT_MS_DEFAULT: u32 = 20_000;
const RECEIPT_BYTES_MAX: usize = 64;

/// The nodes of all releases must agree on this number.
pub(super) fn id_of(member: &[u8]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = sha256(member);
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
}

/// The name under which operators see a member.
pub(super) fn name_of(text: &[u8]) -> String {
    let mut name = String::from_utf8_lossy(text).into_owned();
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name
}

/// An option of a group that is a time. A definition omits a time limit of 0.
pub(super) fn milliseconds(definition: &GroupDefinition, option: &str) -> u64 {
    definition.options.get(option).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Gives all these receipts the same outcome.
pub(super) fn receipts_of(
    texts: Vec<String>,
    kind: SettleKind,
    delay_ms: u32,
    mut error: String,
) -> Result<Vec<Receipt>, Refusal> {
    if texts.len() > JOBS_MAX as usize || texts.iter().any(|text| text.len() > RECEIPT_BYTES_MAX) {
        let reason = format!("give at most {JOBS_MAX} receipts, of at most {RECEIPT_BYTES_MAX} bytes each");
        return Err(Refusal::new(ErrorCode::Malformed, reason));
    }
    error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
    let receipt = |receipt| Receipt { receipt, kind: kind.into(), delay_ms, error: error.clone() };
    Ok(texts.into_iter().map(receipt).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_of_a_member_never_changes() {
        assert_eq!(id_of(b"abc"), 0xeacf_018f_bf16_78ba);
    }
}
