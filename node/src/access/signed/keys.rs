//! Reads the keys that verify signed tokens. Each key has exactly one algorithm (RFC 8725, section 3.1).
//!
//! **Invariant:** no error quotes the content of a file.

use broky_net::tls::pem_blocks;
use broky_net::token::token_in;
use jsonwebtoken::jwk::{Jwk, KeyOperations, PublicKeyUse};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind};
use ring::agreement::{self, ECDH_P256, ECDH_P384, EphemeralPrivateKey, UnparsedPublicKey, agree_ephemeral};
use serde_json::Value;

const SECRET_BYTES_MIN: usize = 32;
const RSA_BYTES_MIN: usize = 256;
const PEM_BEGIN: &str = "-----BEGIN ";

/// Reads the keys in the text of a file. The second argument is the algorithm that the access file states. The third
/// gets a text for each key that is not used.
pub(super) type Format = fn(&str, Option<Algorithm>, &mut Vec<String>) -> Result<Vec<Key>, String>;

#[derive(Debug)]
pub(super) struct Key {
    /// The `kid` of a key in a JWKS file.
    pub(super) id: Option<String>,
    pub(super) algorithm: Algorithm,
    pub(super) key: DecodingKey,
}

impl Key {
    fn new(key: DecodingKey, stated: Option<Algorithm>) -> Result<Self, String> {
        let family = key.family();
        let fitting = match (family, material(&key).len()) {
            (AlgorithmFamily::Hmac, SECRET_BYTES_MIN..)
            | (AlgorithmFamily::Rsa, RSA_BYTES_MIN..)
            | (AlgorithmFamily::Ed, 32) => family.algorithms(),
            (AlgorithmFamily::Ec, 65) if is_on(&ECDH_P256, &key) => &[Algorithm::ES256],
            (AlgorithmFamily::Ec, 97) if is_on(&ECDH_P384, &key) => &[Algorithm::ES384],
            (AlgorithmFamily::Hmac, _) => return Err(format!("a secret needs at least {SECRET_BYTES_MIN} bytes")),
            _ => return Err("a key must be P-256, P-384, Ed25519, or RSA with at least 2048 bits".to_owned()),
        };
        let algorithm = fitting.iter().copied().find(|it| stated.is_none_or(|stated| stated == *it));
        Ok(Self {
            id: None,
            algorithm: algorithm.ok_or_else(|| format!("this key needs an algorithm of {fitting:?}"))?,
            key,
        })
    }
}

/// The keys of other curves can have the same length. ring checks a point only when it uses it.
fn is_on(curve: &'static agreement::Algorithm, key: &DecodingKey) -> bool {
    let own = EphemeralPrivateKey::generate(curve, &ring::rand::SystemRandom::new());
    own.and_then(|own| agree_ephemeral(own, &UnparsedPublicKey::new(curve, material(key)), |_| ())).is_ok()
}

/// The bytes that tell a key from other keys.
pub(super) fn material(key: &DecodingKey) -> &[u8] {
    match key.kind() {
        DecodingKeyKind::SecretOrDer(bytes) | DecodingKeyKind::RsaModulusExponent { n: bytes, .. } => bytes,
    }
}

pub(super) fn secret(text: &str, algorithm: Option<Algorithm>, _: &mut Vec<String>) -> Result<Vec<Key>, String> {
    let secret = token_in(text);
    // With a public key as the secret, any reader of that key could sign.
    if secret.contains(PEM_BEGIN) || secret.contains("\"kty\"") {
        return Err("this is no secret: name the file in public_key_file or jwks_file".to_owned());
    }
    if secret.contains(|it: char| it.is_control() || it == char::REPLACEMENT_CHARACTER) {
        return Err("a secret must be one line of UTF-8".to_owned());
    }
    Ok(vec![Key::new(DecodingKey::from_secret(secret.as_bytes()).map_err(|_| "the file is empty")?, algorithm)?])
}

pub(super) fn public(text: &str, algorithm: Option<Algorithm>, unused: &mut Vec<String>) -> Result<Vec<Key>, String> {
    const INVALID: &str = "this is no whole public key in PEM form";
    if text.contains("PRIVATE KEY-----") {
        return Err("this is a private key: `openssl pkey -pubout` prints its public key".to_owned());
    }
    let blocks = pem_blocks(text.as_bytes()).map_err(|error| format!("{INVALID}: {error}"))?;
    if blocks.is_empty() {
        return Err(INVALID.to_owned());
    }
    let key = |pem: &String| {
        let readers = [DecodingKey::from_rsa_pem, DecodingKey::from_ec_pem, DecodingKey::from_ed_pem];
        Key::new(readers.iter().find_map(|read| read(pem.as_bytes()).ok()).ok_or(INVALID)?, algorithm)
    };
    // The further certificates of a chain belong to CAs, which must not sign tokens.
    let blocks_max = if text.contains("CERTIFICATE-----") { 1 } else { usize::MAX };
    for (number, _) in (1..).zip(&blocks).skip(blocks_max) {
        unused
            .push(format!("key {number} is not used, because only the first one counts in a file with a certificate"));
    }
    blocks.iter().take(blocks_max).map(key).collect()
}

/// Skips the keys of other kinds and for other purposes (RFC 7517, section 5).
pub(super) fn jwks(text: &str, algorithm: Option<Algorithm>, unused: &mut Vec<String>) -> Result<Vec<Key>, String> {
    let set: Value = serde_json::from_str(text).map_err(|error| format!("this is no whole JSON document: {error}"))?;
    let mut keys = Vec::new();
    for (number, value) in (1..).zip(set.get("keys").and_then(Value::as_array).into_iter().flatten()) {
        match web_key(value, algorithm) {
            Ok(key) => keys.push(key),
            Err(reason) => unused.push(format!("key {number} is not used: {reason}")),
        }
    }
    if keys.is_empty() {
        let first = unused.first().map_or(String::new(), |reason| format!("; {reason}"));
        return Err(format!("`keys` has no key for signatures with a usable algorithm{first}"));
    }
    Ok(keys)
}

fn web_key(value: &Value, stated: Option<Algorithm>) -> Result<Key, String> {
    let jwk: Jwk = serde_json::from_value(value.clone()).map_err(|_| "its type or a field is unknown")?;
    let has_other_use = !matches!(jwk.common.public_key_use, None | Some(PublicKeyUse::Signature));
    // A secret that signs also verifies.
    let is_for_signatures = |it: &KeyOperations| matches!(it, KeyOperations::Verify | KeyOperations::Sign);
    if has_other_use || jwk.common.key_operations.as_ref().is_some_and(|all| !all.iter().any(is_for_signatures)) {
        return Err("its `use` or `key_ops` is not for signatures".to_owned());
    }
    let own = jwk.common.key_algorithm.map(Algorithm::try_from).transpose();
    let own = own.map_err(|_| "its `alg` is not for signatures, or is unknown")?;
    if own.zip(stated).is_some_and(|(own, stated)| own != stated) {
        return Err("its `alg` differs from the table's `algorithm`".to_owned());
    }
    let key = Key::new(DecodingKey::from_jwk(&jwk).map_err(|_| "its numbers are invalid")?, own.or(stated))?;
    Ok(Key { id: jwk.common.key_id, ..key })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_key_of_a_set_is_used_or_reported() {
        let key = |field: &str, value: Value| json!({"kty": "oct", "k": "A".repeat(44), field: value});
        let keys = [
            key("use", json!("sig")),
            key("use", json!("enc")),
            key("key_ops", json!(["encrypt", "wrapKey"])),
            key("alg", json!("RSA-OAEP")),
            key("k", json!("AAAA")),
            json!({"kty": "new"}),
        ];
        let mut unused = Vec::new();
        assert_eq!(jwks(&json!({"keys": keys}).to_string(), None, &mut unused).unwrap().len(), 1);
        let numbers: Vec<_> = unused.iter().map(|reason| reason.split(' ').nth(1).unwrap()).collect();
        assert_eq!(numbers, ["2", "3", "4", "5", "6"], "{unused:?}");
    }
}
