//! The broker's side of SASL: PLAIN (RFC 4616), SCRAM (RFC 5802), and sessions that expire (KIP-368).

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::{digest, hmac, pbkdf2};

use super::apis::{Call, Code};
use super::releases::Api;

const SALT: &[u8] = b"salt of the mock";
/// The least number that Kafka accepts.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(4096).unwrap();

/// The only user of the cluster.
#[derive(Clone)]
pub(crate) struct Account {
    pub(crate) mechanisms: Vec<&'static str>,
    pub(crate) user: &'static str,
    pub(crate) password: &'static str,
    pub(crate) session_lifetime: Option<Duration>,
}

/// How far a connection has authenticated.
pub(super) enum Session {
    New,
    AwaitsHandshake,
    AwaitsFirst {
        mechanism: String,
    },
    /// `messages` has the two first SCRAM messages, which the proof covers.
    AwaitsProof {
        mechanism: String,
        nonce: String,
        messages: String,
    },
    Open {
        until: Option<Instant>,
    },
    Failed,
}

impl Session {
    /// Whether the broker handles this request. Otherwise it closes the connection.
    pub(super) fn admits(&mut self, api: Api) -> bool {
        match self {
            Self::New if api == Api::Versions => {
                *self = Self::AwaitsHandshake;
                true
            }
            Self::New | Self::AwaitsHandshake => api == Api::SaslHandshake,
            Self::AwaitsFirst { .. } | Self::AwaitsProof { .. } => api == Api::SaslAuthenticate,
            Self::Open { until } => api == Api::SaslHandshake || until.is_none_or(|until| Instant::now() < until),
            Self::Failed => false,
        }
    }

    pub(super) fn handshake(&mut self, account: &Account, Call { request, response, .. }: &mut Call) {
        let mechanism = request.string();
        let is_offered = account.mechanisms.contains(&mechanism.as_str());
        *self = if is_offered { Self::AwaitsFirst { mechanism } } else { Self::Failed };
        response.int(2, if is_offered { 0 } else { Code::UnsupportedSaslMechanism as i64 });
        response.structures(&account.mechanisms, |response, mechanism| {
            response.string(*mechanism);
        });
    }

    pub(super) fn authenticate(&mut self, account: &Account, Call { version, request, response, .. }: &mut Call) {
        let token = std::str::from_utf8(request.bytes()).unwrap();
        let open = Self::Open { until: account.session_lifetime.map(|lifetime| Instant::now() + lifetime) };
        let step = match std::mem::replace(self, Self::Failed) {
            Self::AwaitsFirst { mechanism } if mechanism == "PLAIN" => {
                is_plain_right(account, token).then_some((open, String::new()))
            }
            Self::AwaitsFirst { mechanism } => challenge(account, mechanism, token),
            Self::AwaitsProof { mechanism, nonce, messages } => {
                verify(account, &mechanism, &nonce, &messages, token).map(|signature| (open, signature))
            }
            Self::New | Self::AwaitsHandshake | Self::Open { .. } | Self::Failed => panic!("no handshake came first"),
        };
        if let Some((next, answer)) = step {
            *self = next;
            response.int(2, 0).string(None).bytes(answer.as_bytes());
        } else {
            response.int(2, Code::SaslAuthenticationFailed as i64).string("Authentication failed").bytes(&[]);
        }
        if *version >= 1 {
            let lifetime = account.session_lifetime.filter(|_| matches!(self, Self::Open { .. }));
            response.int(8, lifetime.unwrap_or_default().as_millis());
        }
    }
}

fn is_plain_right(Account { user, password, .. }: &Account, token: &str) -> bool {
    token.strip_prefix(user).unwrap_or(token) == format!("\0{user}\0{password}")
}

/// Answers the first SCRAM message. Kafka accepts only ASCII there, also in the user's name.
fn challenge(account: &Account, mechanism: String, token: &str) -> Option<(Session, String)> {
    let bare = token.strip_prefix("n,,").filter(|bare| bare.is_ascii())?;
    let user = account.user.replace('=', "=3D").replace(',', "=2C");
    let nonce = bare.strip_prefix(&format!("n={user},r="))?;
    assert!(!nonce.is_empty() && nonce.chars().all(|c| c.is_ascii_graphic() && c != ','), "the nonce {nonce:?}");
    let nonce = format!("{nonce}mock");
    let answer = format!("r={nonce},s={},i={ITERATIONS}", STANDARD.encode(SALT));
    Some((Session::AwaitsProof { mechanism, nonce, messages: format!("{bare},{answer}") }, answer))
}

/// Checks the client's proof, and returns the final SCRAM message. Kafka does not normalize the password.
fn verify(account: &Account, mechanism: &str, nonce: &str, messages: &str, token: &str) -> Option<String> {
    let (derivation, mac) = match mechanism {
        "SCRAM-SHA-256" => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
        "SCRAM-SHA-512" => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
        _ => panic!("the mock lacks {mechanism}"),
    };
    let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(mac, key), text.as_bytes()).as_ref().to_vec();
    let hash = |bytes: &[u8]| digest::digest(mac.digest_algorithm(), bytes).as_ref().to_vec();
    let mut salted = vec![0; mac.digest_algorithm().output_len()];
    pbkdf2::derive(derivation, ITERATIONS, SALT, account.password.as_bytes(), &mut salted);
    let stored_key = hash(&sign(&salted, "Client Key"));
    let proof = STANDARD.decode(token.strip_prefix(&format!("c=biws,r={nonce},p="))?).ok()?;
    let messages = format!("{messages},c=biws,r={nonce}");
    let client_key: Vec<u8> = proof.iter().zip(sign(&stored_key, &messages)).map(|(one, other)| one ^ other).collect();
    let signature = sign(&sign(&salted, "Server Key"), &messages);
    (hash(&client_key) == stored_key).then(|| format!("v={}", STANDARD.encode(signature)))
}
