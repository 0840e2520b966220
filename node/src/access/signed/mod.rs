//! Signed tokens (JWT): the credentials that a backend gives to its end users.
//!
//! A table `[signed.NAME]` of the access file names the trusted keys, and the permissions of their tokens. A token only
//! fills in claims ([`super::template`]). It cannot name a permission, a key file or an algorithm of its own.
//!
//! **Invariant:** no error and no user name quotes a part of a token.
//!
//! Source: RFC 7519 and RFC 8725.

mod crypto;
mod keys;
mod required;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use broky_net::log_limit::LogLimit;
use broky_net::tls::sha256;
use broky_proto::error::{Cause, Refusal, TOKEN_EXPIRED_REASON};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, AlgorithmFamily, EncodingKey, Header, Validation};
use serde::Deserialize;
use serde_json::Value;

use self::keys::{Format, Key, material};
use self::required::Requirement;
use super::files::Files;
use super::limit::{Limit, Meters};
use super::rules::warn_of_wildcards;
use super::template::{Claims, Lists, Templates, claim, find};
use super::unauthenticated;
use super::user::{Grant, User, id_of};

/// A token must fit into the 16 KiB of headers that HTTP/2 takes, together with the other ones.
const TOKEN_BYTES_MAX: usize = 14 << 10;
/// The allowances for wrong clocks: a token is valid for this long after `exp`, and before `nbf`.
const AFTER_EXPIRY_SECONDS: f64 = 5.0;
const BEFORE_START_SECONDS: u64 = 30;
/// An `exp` in milliseconds is further away than this: 100 years.
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// A table `[signed.NAME]`, as the access file has it.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Table {
    secret_file: Option<Paths>,
    public_key_file: Option<Paths>,
    jwks_file: Option<Paths>,
    algorithm: Option<Algorithm>,
    audience: Option<String>,
    issuer: Option<String>,
    push: Vec<String>,
    subscribe: Vec<String>,
    groups: Vec<String>,
    read: Vec<String>,
    write: Vec<String>,
    deny: Vec<String>,
    require: BTreeMap<String, Value>,
    limit: Option<toml::Value>,
    pub(super) retained_max: Option<toml::Value>,
    pub(super) share: Option<toml::Value>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a path, or a list of paths")]
enum Paths {
    One(PathBuf),
    Several(Vec<PathBuf>),
}

/// The keys of one table, and the permissions of their tokens.
#[derive(Debug)]
pub(super) struct Signer {
    table: String,
    /// Each key with the fingerprint of its [`Grant`]s.
    keys: Vec<(Key, [u8; 32])>,
    audience: Option<String>,
    issuer: Option<String>,
    required: BTreeMap<String, Requirement>,
    templates: Templates,
    meters: Option<Arc<Meters>>,
    complaints: Arc<LogLimit>,
}

/// Whether a token has the three parts of a JWT.
pub(super) fn is_signed(token: &[u8]) -> bool {
    token.split(|byte| *byte == b'.').count() == 3
}

/// The user of a token, by the first table whose key, audience, issuer and required claims fit. This can take milliseconds.
pub(super) fn verify<'a>(signers: impl Iterator<Item = &'a Signer>, token: &[u8]) -> Result<User, Refusal> {
    if token.len() > TOKEN_BYTES_MAX {
        return Err(unauthenticated(format!("the token has more than {TOKEN_BYTES_MAX} bytes")));
    }
    let header = jsonwebtoken::decode_header(token);
    let header = header.map_err(|_| unauthenticated("the token is unsigned, or its header is invalid"))?;
    let mut unverified = "no trusted key has the token's algorithm and key id";
    let mut mismatch = None;
    for (signer, (key, fingerprint)) in signers.flat_map(|signer| signer.keys.iter().map(move |key| (signer, key))) {
        if key.algorithm != header.alg || key.id.as_ref().zip(header.kid.as_ref()).is_some_and(|(id, kid)| id != kid) {
            continue;
        }
        match jsonwebtoken::decode(token, &key.key, &signer.validation(key)).map_err(|error| error.into_kind()) {
            Ok(verified) => match signer.unmet_claim(&verified.claims) {
                None => return signer.user(&verified.claims, *fingerprint),
                Some(name) => mismatch = Some(format!("the token's claim {name} lacks the required value")),
            },
            Err(ErrorKind::InvalidSignature) => unverified = "no trusted key has made the token's signature",
            Err(error) => mismatch = mismatch.or_else(|| Some(describe(&error))),
        }
    }
    Err(unauthenticated(mismatch.unwrap_or_else(|| unverified.to_owned())))
}

impl Signer {
    /// `earlier` is the same table before this reload. With an unchanged limit, its subjects keep their meters. `others` are
    /// as in [`Templates::parse`].
    pub(super) fn new(
        name: &str,
        table: &Table,
        earlier: Option<&Self>,
        others: &[String],
        files: &mut Files,
    ) -> Result<Self, String> {
        crypto::install();
        let Table { audience, issuer, push, subscribe, groups, read, write, deny, require, .. } = table;
        let lists = Lists { push, subscribe, groups, topics: [read, write, deny] };
        warn_of_wildcards(&format!("signed.{name}"), push, subscribe, files);
        let required = require.iter().map(|(claim, stated)| Ok((claim.clone(), Requirement::parse(claim, stated)?)));
        let required = required.collect::<Result<_, String>>()?;
        let limit = table.limit.as_ref().map(Limit::parse).transpose()?;
        let known = earlier.and_then(|it| it.meters.clone()).filter(|meters| Some(meters.limit) == limit);
        let templates = Templates::parse(&lists, others)?;
        let with_fingerprint = |key: Key| {
            let settings = format!("{:?}", (name, key.algorithm, audience, issuer, &templates, require, limit));
            let fingerprint = sha256(&[settings.as_bytes(), material(&key.key)].concat());
            (key, fingerprint)
        };
        Ok(Self {
            table: format!("signed.{name}"),
            keys: table.keys(files)?.into_iter().map(with_fingerprint).collect(),
            audience: audience.clone(),
            issuer: issuer.clone(),
            required,
            templates,
            meters: known.or_else(|| limit.map(|limit| Arc::new(Meters::new(limit)))),
            complaints: Arc::default(),
        })
    }

    /// Whether this table still has the key and the settings with which a token was verified.
    pub(super) fn upholds(&self, grant: &Grant) -> bool {
        self.keys.iter().any(|(_, fingerprint)| *fingerprint == grant.fingerprint)
    }

    /// The name of all users of this table.
    pub(super) fn user_name(&self) -> String {
        format!("a user of {}", self.table)
    }

    /// The first required claim that is missing, or has a wrong value.
    fn unmet_claim(&self, claims: &Claims) -> Option<&str> {
        let is_met = |name, wanted: &Requirement| find(claims, name).is_some_and(|it| wanted.is_met_by(it));
        self.required.iter().find(|(name, wanted)| !is_met(name, wanted)).map(|(name, _)| name.as_str())
    }

    /// All subjects as one user, for `retained_max` and `share`.
    pub(super) fn all_subjects(&self) -> User {
        User {
            id: id_of(&self.table),
            groups: self.templates.widest_groups(),
            push: self.templates.widest_push(),
            ..User::default()
        }
    }

    /// Signs a token with the table's first secret.
    pub(super) fn mint(&self, stated: &[(String, String)], lifetime: Duration) -> Result<String, String> {
        let secret = self.keys.iter().map(|(key, _)| key).find(|key| key.key.family() == AlgorithmFamily::Hmac);
        let secret =
            secret.ok_or_else(|| format!("{} has no secret_file, and a public key cannot sign", self.table))?;
        let mut claims = Claims::from_iter([("exp".to_owned(), unix_time().saturating_add(lifetime).as_secs().into())]);
        for (name, value) in [("aud", &self.audience), ("iss", &self.issuer)] {
            claims.extend(value.clone().map(|value| (name.to_owned(), value.into())));
        }
        for (name, wanted) in &self.required {
            claims.extend(wanted.example().map(|value| (name.clone(), value)));
        }
        claims.extend(stated.iter().cloned().map(|(name, value)| (name, value.into())));
        let key = EncodingKey::from_secret(material(&secret.key));
        let token = key.and_then(|key| jsonwebtoken::encode(&Header::new(secret.algorithm), &claims, &key));
        let token = token.map_err(|error| error.to_string())?;
        verify([self].into_iter(), token.as_bytes()).map(|_| token).map_err(|refusal| refusal.reason)
    }

    fn validation(&self, key: &Key) -> Validation {
        let required = [self.audience.as_ref().map(|_| "aud"), self.issuer.as_ref().map(|_| "iss")];
        Validation {
            required_spec_claims: required.into_iter().flatten().map(str::to_owned).collect(),
            aud: self.audience.clone().map(|it| [it].into()),
            iss: self.issuer.clone().map(|it| [it].into()),
            // `Signer::user` checks it, so that new calls fail from the moment at which open calls end.
            validate_exp: false,
            validate_nbf: true,
            // The library subtracts it from the time, which can be 0 on a machine without a clock.
            leeway: BEFORE_START_SECONDS.min(unix_time().as_secs()),
            ..Validation::new(key.algorithm)
        }
    }

    fn user(&self, claims: &Claims, fingerprint: [u8; 32]) -> Result<User, Refusal> {
        let end = claims.get("exp").and_then(|it| it.as_f64());
        let end = end.ok_or_else(|| unauthenticated("the token lacks the claim exp, as a number"))?;
        let seconds_left = end + AFTER_EXPIRY_SECONDS - unix_time().as_secs_f64();
        if seconds_left > LIFETIME_MAX.as_secs_f64() {
            return Err(unauthenticated("the token's claim exp is more than 100 years away: give it in seconds"));
        }
        let expired = |_| unauthenticated(TOKEN_EXPIRED_REASON).with_cause(Cause::TokenExpired);
        let left = Duration::try_from_secs_f64(seconds_left).map_err(expired)?;
        let subject = claim(claims, "sub").map_err(unauthenticated)?;
        let [push, subscribe, groups] = self.templates.fill(claims).map_err(unauthenticated)?;
        Ok(User {
            name: self.user_name(),
            subject_name: Some(format!("{subject} of {}", self.table)),
            id: id_of(&self.table),
            subject: Some(id_of(&format!("{}\0{subject}", self.table))),
            push,
            subscribe,
            groups,
            is_admin: false,
            meter: self.meters.as_ref().map(|meters| meters.of(&subject)),
            complaints: self.complaints.clone(),
            grant: Some(Grant { expires: Instant::now() + left, fingerprint }),
            ..User::default()
        })
    }
}

impl Table {
    pub(super) fn key_lists(&self) -> [&[String]; 5] {
        [&self.push, &self.subscribe, &self.read, &self.write, &self.deny]
    }

    fn keys(&self, files: &mut Files) -> Result<Vec<Key>, String> {
        let fields: [(_, _, Format); 3] = [
            ("secret_file", &self.secret_file, keys::secret),
            ("public_key_file", &self.public_key_file, keys::public),
            ("jwks_file", &self.jwks_file, keys::jwks),
        ];
        let mut keys = Vec::new();
        for (field, paths, format) in fields {
            let paths = match paths {
                Some(Paths::One(path)) => std::slice::from_ref(path),
                Some(Paths::Several(paths)) => paths,
                None => &[],
            };
            for (path, number) in paths.iter().zip(1..) {
                // A path that does not exist may be the secret itself.
                let text = files.read(path).map_err(|error| format!("file {number} of {field}: {error}"))?;
                let place = format!("{field} {}", path.display());
                let mut unused = Vec::new();
                keys.extend(format(&text, self.algorithm, &mut unused).map_err(|error| format!("{place}: {error}"))?);
                unused.iter().for_each(|reason| files.warn(format!("{place}: {reason}")));
            }
        }
        if keys.is_empty() { Err("give secret_file, public_key_file or jwks_file".to_owned()) } else { Ok(keys) }
    }
}

fn describe(error: &ErrorKind) -> String {
    match error {
        ErrorKind::ImmatureSignature => "the token is not valid yet: compare the clocks".to_owned(),
        ErrorKind::InvalidAudience => "the token is for another audience".to_owned(),
        ErrorKind::InvalidIssuer => "the token is from another issuer".to_owned(),
        ErrorKind::MissingRequiredClaim(name) => format!("the token lacks the claim {name}"),
        ErrorKind::InvalidClaimFormat(name) => format!("the token's claim {name} has a wrong type"),
        _ => "the token is no valid JWT, or needs an unknown extension".to_owned(),
    }
}

fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
