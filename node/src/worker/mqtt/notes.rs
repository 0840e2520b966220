//! Logs the notes of the brokers. Clients cause most of them, so each cause gets one warning a minute.

use std::sync::LazyLock;
use std::time::Instant;

use broky_mqtt::Note;
use broky_mqtt::codec::Reason;
use broky_net::log_limit::LogLimitPerCause;

/// Faults have a limit of their own, so that they cannot hide a loss.
static FAULTS: LazyLock<LogLimitPerCause> = LazyLock::new(LogLimitPerCause::default);
static OTHERS: LazyLock<LogLimitPerCause> = LazyLock::new(LogLimitPerCause::default);

/// The ends of connections that need no operator.
const USUAL: [Reason; 5] = [
    Reason::ADMINISTRATIVE_ACTION,
    Reason::SHUTTING_DOWN,
    Reason::KEEP_ALIVE_TIMEOUT,
    Reason::TAKEN_OVER,
    Reason::MAXIMUM_CONNECT_TIME,
];

pub(super) fn log(note: Note) {
    let now = Instant::now();
    match note {
        Note::Closed(client, fault) if !USUAL.contains(&fault.reason) && FAULTS.is_due(now, fault.text) => {
            tracing::warn!(client, %fault, "an MQTT connection is closed");
        }
        Note::Lost(client, loss) if OTHERS.is_due(now, loss.name()) => {
            tracing::warn!(client, reason = loss.name(), "an MQTT session loses messages");
        }
        Note::SameId(client) if OTHERS.is_due(now, "same id") => {
            tracing::warn!(client, "two MQTT clients keep disconnecting each other; give each its own client id");
        }
        Note::WillRejected(client, reason) if OTHERS.is_due(now, "will") => {
            tracing::warn!(client, reason = reason.0, "the will of an MQTT client is rejected");
        }
        Note::WillNotRetained(client) if OTHERS.is_due(now, "unretained will") => {
            tracing::warn!(client, "the retained values are full, so the will of an MQTT client is not retained");
        }
        Note::Unreadable(host, record) if OTHERS.is_due(now, "record") => {
            tracing::error!(%host, record, "a record of MQTT sessions cannot be read, and is ignored");
        }
        Note::Retries(refusal) if !refusal.code.is_retryable() && OTHERS.is_due(now, refusal.code.name()) => {
            tracing::warn!(%refusal, "a request for MQTT sessions has failed, and is retried");
        }
        Note::Closed(..)
        | Note::Lost(..)
        | Note::SameId(_)
        | Note::WillRejected(..)
        | Note::WillNotRetained(_)
        | Note::Unreadable(..)
        | Note::Retries(_) => {
            tracing::debug!(?note, "MQTT");
        }
    }
}
