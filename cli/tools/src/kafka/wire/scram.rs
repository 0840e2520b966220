//! The client's messages of SCRAM (RFC 5802), without channel binding. The library `ring` does the cryptography.
//!
//! Kafka hashes a password as it is. Libraries for SCRAM first normalize it with SASLprep, as the RFC demands, so a
//! broker would reject some valid passwords.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use ring::{digest, hmac, pbkdf2};

use super::error::Failure;

/// Fewer iterations would make it easier for a false broker to guess the password. More would block a thread.
const ITERATIONS: RangeInclusive<u32> = 4096..=1_000_000;

/// The hash function of a SCRAM mechanism.
pub(super) struct Hash {
    hmac: &'static hmac::Algorithm,
    pbkdf2: &'static pbkdf2::Algorithm,
}

pub(super) static SHA_256: Hash = Hash { hmac: &hmac::HMAC_SHA256, pbkdf2: &pbkdf2::PBKDF2_HMAC_SHA256 };
pub(super) static SHA_512: Hash = Hash { hmac: &hmac::HMAC_SHA512, pbkdf2: &pbkdf2::PBKDF2_HMAC_SHA512 };

/// A login before the broker's challenge.
pub(super) struct Scram {
    hash: &'static Hash,
    nonce: String,
    /// The first message without its header.
    bare: String,
}

/// The client's second message, and the means to check the broker's answer.
pub(super) struct Proof {
    pub(super) message: String,
    server_key: hmac::Key,
    transcript: String,
}

impl Scram {
    pub(super) fn new(hash: &'static Hash, user: &str, nonce: String) -> Self {
        let bare = format!("n={},r={nonce}", user.replace('=', "=3D").replace(',', "=2C"));
        Self { hash, nonce, bare }
    }

    pub(super) fn first(&self) -> String {
        format!("n,,{}", self.bare)
    }

    /// Answers the broker's challenge.
    pub(super) fn prove(&self, password: &str, challenge: &[u8]) -> Result<Proof, Failure> {
        let challenge = String::from_utf8_lossy(challenge);
        let nonce = field(&challenge, "r=").filter(|nonce| nonce.starts_with(&self.nonce));
        let salt = field(&challenge, "s=").and_then(|salt| BASE64_STANDARD.decode(salt).ok());
        let count = field(&challenge, "i=").and_then(|count| count.parse::<NonZeroU32>().ok());
        let (Some(nonce), Some(salt), Some(count)) = (nonce, salt, count.filter(|it| ITERATIONS.contains(&it.get())))
        else {
            return Err(Failure::malformed("SCRAM needs the client's nonce, a salt, and 4096 to 1000000 iterations"));
        };
        let (key, digest) = (|bytes: &[u8]| hmac::Key::new(*self.hash.hmac, bytes), self.hash.hmac.digest_algorithm());
        let mut salted = vec![0; digest.output_len()];
        pbkdf2::derive(*self.hash.pbkdf2, count, &salt, password.as_bytes(), &mut salted);
        let client_key = hmac::sign(&key(&salted), b"Client Key");
        // `biws` is the header `n,,` of the first message, in base64.
        let unproven = format!("c=biws,r={nonce}");
        let transcript = format!("{},{challenge},{unproven}", self.bare);
        let signature = hmac::sign(&key(digest::digest(digest, client_key.as_ref()).as_ref()), transcript.as_bytes());
        let proof: Vec<u8> = client_key.as_ref().iter().zip(signature.as_ref()).map(|(one, two)| one ^ two).collect();
        let server_key = key(hmac::sign(&key(&salted), b"Server Key").as_ref());
        Ok(Proof { message: format!("{unproven},p={}", BASE64_STANDARD.encode(proof)), server_key, transcript })
    }
}

impl Proof {
    /// Checks that the broker knows the password too.
    pub(super) fn verify(&self, answer: &[u8]) -> Result<(), Failure> {
        let answer = String::from_utf8_lossy(answer);
        if field(&answer, "e=").is_some() {
            return Err(Failure::Login(String::new()));
        }
        let signature = field(&answer, "v=").and_then(|it| BASE64_STANDARD.decode(it).ok()).ok_or(Failure::Unproven)?;
        hmac::verify(&self.server_key, self.transcript.as_bytes(), &signature).map_err(|_| Failure::Unproven)
    }
}

fn field<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    message.split(',').find_map(|field| field.strip_prefix(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";

    fn prove(nonce: &str, iterations: u32) -> Result<Proof, Failure> {
        let scram = Scram::new(&SHA_256, "user", "rOprNGfwEbeRWgbNEkqO".to_owned());
        scram.prove("pencil", format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i={iterations}").as_bytes())
    }

    #[test]
    fn messages_are_those_of_rfc_7677() {
        let proof = prove(NONCE, 4096).unwrap();
        assert_eq!(proof.message, format!("c=biws,r={NONCE},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        proof.verify(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=").unwrap();
    }

    #[test]
    fn false_broker_is_rejected() {
        assert!(prove("another nonce", 4096).is_err());
        assert!(prove(NONCE, 1).is_err());
        for answer in ["", "v=", "v=7rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="] {
            assert!(matches!(prove(NONCE, 4096).unwrap().verify(answer.as_bytes()), Err(Failure::Unproven)));
        }
    }
}
