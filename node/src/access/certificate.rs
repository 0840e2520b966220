//! Keeps the node's certificate fresh: reads its files again when they change, and warns before it expires.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use broky_net::tls::NodeTls;

/// How often the node checks whether the certificate's files have changed.
const PERIOD: Duration = Duration::from_secs(2);
/// The node begins to log warnings this long before the certificate expires.
const WARN_BEFORE: Duration = Duration::from_secs(14 * 86_400);
/// The time between two warnings that the certificate expires soon.
const WARN_EVERY: Duration = Duration::from_secs(86_400);

/// Reloads the certificate whenever its files change. Warns when the certificate is not valid for `address`, the node's
/// advertised address for clients. Never returns.
pub(crate) async fn keep_fresh(tls: Arc<NodeTls>, address: String) {
    let (mut complaint, mut warned) = (String::new(), None);
    warn_of_address(&tls, &address);
    loop {
        warned = warn_of_expiry(&tls, warned);
        tokio::time::sleep(PERIOD).await;
        match tls.refresh() {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!(valid_for = ?tls.expires().duration_since(SystemTime::now()).ok(), "new certificate");
                warn_of_address(&tls, &address);
                (complaint, warned) = (String::new(), None);
            }
            // Log each error only once. A reload can fail for a while, because the certificate's files are replaced one
            // after the other.
            Err(error) if complaint == error.to_string() => {}
            Err(error) => {
                complaint = error.to_string();
                tracing::warn!(%error, "the new certificate cannot be used, and the old one stays");
            }
        }
    }
}

fn warn_of_address(tls: &NodeTls, address: &str) {
    if !tls.is_valid_for(address) {
        tracing::warn!(
            address,
            "the certificate lacks the address at which clients look for this node: they refuse it"
        );
    }
}

/// Logs a warning when the certificate expires soon, and an error when it has expired. `warned` is when the last such
/// line was logged. Returns the new value of `warned`.
fn warn_of_expiry(tls: &NodeTls, warned: Option<SystemTime>) -> Option<SystemTime> {
    let (now, expires) = (SystemTime::now(), tls.expires());
    if !is_warning_due(now, expires, warned) {
        return warned;
    }
    match expires.duration_since(now) {
        Ok(left) => tracing::warn!(days = left.as_secs() / 86_400, "the certificate of this node expires soon"),
        Err(_) => tracing::error!("the certificate of this node has expired: new connections fail, renew it"),
    }
    Some(now)
}

fn is_warning_due(now: SystemTime, expires: SystemTime, warned: Option<SystemTime>) -> bool {
    now + WARN_BEFORE >= expires
        && warned.is_none_or(|warned| now >= warned + WARN_EVERY || (warned..now).contains(&expires))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_logged_once_despite_a_recent_warning() {
        let expires = SystemTime::UNIX_EPOCH + 2 * WARN_BEFORE;
        let (before, after) = (expires - PERIOD, expires + PERIOD);
        assert!(!is_warning_due(before, expires, Some(before - PERIOD)));
        assert!(is_warning_due(after, expires, Some(before)));
        assert!(!is_warning_due(after + PERIOD, expires, Some(after)));
    }
}
