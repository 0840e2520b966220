//! Lets `jsonwebtoken` use `ring`, which TLS needs anyway. Its own back ends would add a second library for cryptography.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};
use ring::hmac;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |algorithm, key| {
        let hash = hash_of(*algorithm).ok_or(ErrorKind::UnsupportedAlgorithm)?;
        Ok(Box::new(Keyed(*algorithm, hmac::Key::new(hash, key.as_bytes()))))
    },
    verifier_factory: |algorithm, key| {
        if key.family() != algorithm.family() {
            return Err(ErrorKind::InvalidAlgorithm.into());
        }
        Ok(Box::new(Keyed(*algorithm, key.clone())))
    },
    // Only the export of keys needs them.
    key_utils: KeyUtils::new_unimplemented(),
};

struct Keyed<K>(Algorithm, K);

/// Call this before the first use of `jsonwebtoken`. Later calls have no effect.
pub(super) fn install() {
    let _ = PROVIDER.install_default();
}

impl JwtVerifier for Keyed<DecodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for Keyed<DecodingKey> {
    fn verify(&self, message: &[u8], tag: &Vec<u8>) -> Result<(), Error> {
        let bytes = self.1.try_get_as_bytes().unwrap_or_default();
        let public = |scheme| UnparsedPublicKey::new(scheme, bytes).verify(message, tag);
        let rsa = |scheme: &'static signature::RsaParameters| match self.1.kind() {
            DecodingKeyKind::SecretOrDer(_) => public(scheme),
            // Some JWKS files have a leading zero, which ring rejects.
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                RsaPublicKeyComponents { n: n.strip_prefix(&[0]).unwrap_or(n), e }.verify(scheme, message, tag)
            }
        };
        let verified = match self.0 {
            Algorithm::RS256 => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => public(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => public(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => public(&signature::ED25519),
            other => hmac::verify(&hmac::Key::new(hash_of(other).ok_or_else(Error::new)?, bytes), message, tag),
        };
        verified.map_err(|_| Error::new())
    }
}

impl JwtSigner for Keyed<hmac::Key> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Signer<Vec<u8>> for Keyed<hmac::Key> {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(hmac::sign(&self.1, message).as_ref().to_vec())
    }
}

fn hash_of(algorithm: Algorithm) -> Option<hmac::Algorithm> {
    match algorithm {
        Algorithm::HS256 => Some(hmac::HMAC_SHA256),
        Algorithm::HS384 => Some(hmac::HMAC_SHA384),
        Algorithm::HS512 => Some(hmac::HMAC_SHA512),
        _ => None,
    }
}
