//! Logs in at a broker with SASL: PLAIN (RFC 4616) or SCRAM.

use std::time::Duration;

use broky_flags::kafka::Mechanism;
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{ApiKey, SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest};
use kafka_protocol::protocol::StrBytes;

use super::access::Login;
use super::connection::Connection;
use super::error::Failure;
use super::scram::{Hash, SHA_256, SHA_512, Scram};

/// Logs in. Returns the lifetime of the session, if the broker limits it.
pub(super) async fn log_in(connection: &mut Connection, login: &Login) -> Result<Option<Duration>, Failure> {
    let (name, hash) = match login.mechanism {
        Mechanism::Plain => ("PLAIN", None),
        Mechanism::ScramSha256 => ("SCRAM-SHA-256", Some(&SHA_256)),
        Mechanism::ScramSha512 => ("SCRAM-SHA-512", Some(&SHA_512)),
    };
    choose(connection, name).await?;
    let (user, password) = (&login.user, &login.password());
    let last = match hash {
        Some(hash) => scram(connection, hash, user, password).await?,
        None => send(connection, format!("\0{user}\0{password}"), password).await?,
    };
    Ok(u64::try_from(last.session_lifetime_ms).ok().filter(|ms| *ms > 0).map(Duration::from_millis))
}

async fn choose(connection: &mut Connection, mechanism: &'static str) -> Result<(), Failure> {
    let version = connection.version(ApiKey::SaslHandshake, 1..=1)?;
    let request = SaslHandshakeRequest::default().with_mechanism(StrBytes::from_static_str(mechanism));
    let answer = connection.call(version, &request).await?;
    match ResponseError::try_from_code(answer.error_code) {
        None => Ok(()),
        Some(ResponseError::IllegalSaslState) => Err(Failure::NoSasl),
        Some(ResponseError::UnsupportedSaslMechanism) => {
            let offered: Vec<_> = answer.mechanisms.iter().map(StrBytes::as_str).collect();
            Err(Failure::Mechanism { wanted: mechanism, offered: offered.join(", ") })
        }
        Some(error) => Err(Failure::Refused(error)),
    }
}

async fn scram(
    connection: &mut Connection,
    hash: &'static Hash,
    user: &str,
    password: &str,
) -> Result<SaslAuthenticateResponse, Failure> {
    let scram = Scram::new(hash, user, broky_net::tls::new_token()?);
    let challenge = send(connection, scram.first(), password).await?;
    let proof = scram.prove(password, &challenge.auth_bytes)?;
    let last = send(connection, proof.message.clone(), password).await?;
    proof.verify(&last.auth_bytes)?;
    Ok(last)
}

async fn send(connection: &mut Connection, text: String, password: &str) -> Result<SaslAuthenticateResponse, Failure> {
    let version = connection.version(ApiKey::SaslAuthenticate, 0..=2)?;
    let answer =
        connection.call(version, &SaslAuthenticateRequest::default().with_auth_bytes(Bytes::from(text))).await?;
    if answer.error_code != ResponseError::SaslAuthenticationFailed.code() {
        return Failure::check(answer.error_code).map(|()| answer);
    }
    // A broker with a login module of its own may repeat the password.
    let reason = answer.error_message.filter(|reason| !reason.is_empty() && !reason.contains(password));
    let mut details = reason.map_or_else(String::new, |reason| format!(" ({})", reason.as_str()));
    if password.trim() != password {
        details += "; the password begins or ends with a blank";
    }
    Err(Failure::Login(details))
}
