//! The file with the users and their permissions.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use broky_delivery::Quota;
use broky_host::permission::Permission;
use broky_net::tls::sha256;
use broky_proto::topic::has_wildcard;
use serde::Deserialize;
use thiserror::Error;

use super::Credential;
use super::devices::{self, Devices, Login, subject_of};
use super::files::Files;
use super::limit::{Limit, Meter};
use super::quotas::Quotas;
use super::signed::{self, Signer};
use super::topics::Rule;
use super::user::{User, id_of};
use super::writers::Writers;

/// In the access file, the hash of a token begins with this text.
const HASH_PREFIX: &str = "sha256:";

/// The value of [`Rules::file_hash`] on a node without an access file.
const NO_FILE: &str = "none";
/// [`Rules::file_hash`] shows this many bytes of the access file's SHA-256.
const FILE_HASH_BYTES: usize = 8;
/// The log gets at most this many warnings for each read of the files.
const WARNINGS_MAX: usize = 100;

/// Why a file with permissions cannot be used.
#[derive(Debug, Error)]
pub enum AccessError {
    /// The file cannot be read.
    #[error("{}: {error}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        error: io::Error,
    },
    /// The file has a mistake.
    #[error("{}: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The mistake, and where it is.
        reason: String,
    },
}

/// The SHA-256 hash of a token.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TokenHash([u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash")
    }
}

impl TokenHash {
    pub(crate) fn of(token: &[u8]) -> Self {
        Self(sha256(token))
    }

    /// Parses `sha256:` and 64 hexadecimal digits.
    fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix(HASH_PREFIX).filter(|digits| digits.len() == 64 && digits.is_ascii())?;
        let mut hash = [0; 32];
        for (at, byte) in hash.iter_mut().enumerate() {
            *byte = u8::from_str_radix(digits.get(2 * at..2 * at + 2)?, 16).ok()?;
        }
        Some(Self(hash))
    }
}

/// The users of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    by_token: HashMap<TokenHash, Arc<User>>,
    by_certificate: HashMap<String, Arc<User>>,
    /// The rights of clients without credentials.
    anonymous: Option<Arc<User>>,
    /// The rights that apply without an access file, to clients with a certificate and to clients of a port without
    /// TLS. `None` when there is an access file.
    without_file: Option<Arc<User>>,
    /// The first part of a SHA-256 of the access file and the files that it names, in hexadecimal digits, or `none`.
    /// `broky status` uses it to find nodes with different files.
    pub(crate) file_hash: String,
    /// Each user with a limit has a [`Meter`], which counts connections and pushed bytes. The key is the name of the
    /// user's TOML table in the access file.
    meters: HashMap<String, Arc<Meter>>,
    pub(super) quotas: Quotas,
    /// The tables for signed tokens, by name.
    pub(super) signers: BTreeMap<String, Signer>,
    /// The tables for devices, by name.
    devices: BTreeMap<String, Devices>,
    /// Whether a denied publish of MQTT is dropped, where it would otherwise end the connection.
    pub(super) drops_denied: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    users: BTreeMap<String, Entry>,
    anonymous: Option<Entry>,
    #[serde(default)]
    signed: BTreeMap<String, signed::Table>,
    #[serde(default)]
    devices: BTreeMap<String, devices::Table>,
    #[serde(default)]
    mqtt: Mqtt,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mqtt {
    drop_denied: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    /// One hash, or a list of hashes.
    token: Option<toml::Value>,
    certificate: Option<String>,
    #[serde(default)]
    push: Vec<String>,
    #[serde(default)]
    subscribe: Vec<String>,
    #[serde(default)]
    groups: Vec<String>,
    #[serde(default)]
    read: Vec<String>,
    #[serde(default)]
    write: Vec<String>,
    #[serde(default)]
    deny: Vec<String>,
    /// Only for `[anonymous]`.
    acl_file: Option<PathBuf>,
    #[serde(default)]
    admin: bool,
    limit: Option<toml::Value>,
    retained_max: Option<toml::Value>,
    share: Option<toml::Value>,
}

impl File {
    /// The entries of all tables that name keys.
    fn key_entries(&self) -> Vec<String> {
        let of_users = self.users.values().chain(&self.anonymous);
        let lists = of_users
            .map(|it| [&it.push, &it.subscribe, &it.read, &it.write, &it.deny].map(Vec::as_slice))
            .chain(self.signed.values().map(signed::Table::key_lists))
            .chain(self.devices.values().map(devices::Table::key_lists));
        lists.flatten().flatten().cloned().collect()
    }
}

impl Entry {
    /// The hashes of the user's tokens. `None` when a value is not such a hash.
    fn tokens(&self) -> Option<HashSet<TokenHash>> {
        let values = match &self.token {
            Some(toml::Value::Array(values)) => values.as_slice(),
            one => one.as_slice(),
        };
        values.iter().map(|value| TokenHash::parse(value.as_str()?)).collect()
    }

    /// `table` names the user's section of the access file.
    fn user(&self, table: &str, name: &str, meter: Option<Arc<Meter>>, files: &mut Files) -> Result<User, String> {
        let id = id_of(table);
        if self.admin && !self.deny.is_empty() {
            return Err("an admin may do everything, so `deny` cannot apply".to_owned());
        }
        if self.admin {
            return Ok(User { id, meter, ..User::all_powerful(name) });
        }
        warn_of_wildcards(table, &self.push, &self.subscribe, files);
        let permission = |list: &[String], of: &str| Permission::parse(list).map_err(|error| format!("{of}: {error}"));
        let mut user = User {
            name: name.to_owned(),
            id,
            push: permission(&self.push, "push")?,
            subscribe: permission(&self.subscribe, "subscribe")?,
            groups: permission(&self.groups, "groups")?,
            meter,
            ..User::default()
        };
        user.add_rules(Rule::of_lists([&self.read, &self.write, &self.deny])?);
        if let Some(path) = &self.acl_file {
            let acl = files.read_acl(path)?;
            user.add_rules(acl.anonymous);
            user.add_patterns(&acl.patterns, None);
        }
        Ok(user)
    }
}

/// In `push` and `subscribe`, the wildcards of MQTT are ordinary characters.
pub(super) fn warn_of_wildcards(table: &str, push: &[String], subscribe: &[String], files: &mut Files) {
    for (list, name, cure) in [(push, "push", "write"), (subscribe, "subscribe", "read")] {
        for entry in list.iter().filter(|entry| entry.split('/').any(|level| level.len() == 1 && has_wildcard(level))) {
            files.warn(format!(
                "{table}: {name} takes + and # in {entry:?} literally; put an MQTT filter into `{cure}`"
            ));
        }
    }
}

impl Rules {
    /// The rules of a node without an access file.
    pub(crate) fn open() -> Self {
        let without_file = Some(Arc::new(User::all_powerful("any client")));
        Self { without_file, file_hash: NO_FILE.to_owned(), ..Self::default() }
    }

    /// Reads the rules from a file. `earlier` holds the rules from before this reload. A user with an unchanged limit
    /// keeps its [`Meter`] from `earlier`, so that its open connections still count towards the limit.
    pub(super) fn read(path: &Path, earlier: &Self, files: &mut Files) -> Result<Self, AccessError> {
        let text = files.read(path).map_err(|error| AccessError::File { path: path.to_owned(), error })?;
        let rules = Self::build(&text, earlier, files)
            .map_err(|reason| AccessError::Content { path: path.to_owned(), reason: without_secrets(&reason) })?;
        let warnings = std::mem::take(&mut files.warnings);
        for warning in warnings.iter().take(WARNINGS_MAX) {
            tracing::warn!(file = %path.display(), "{}", without_secrets(warning));
        }
        if warnings.len() > WARNINGS_MAX {
            tracing::warn!(file = %path.display(), count = warnings.len() - WARNINGS_MAX, "further warnings are omitted");
        }
        Ok(rules)
    }

    #[cfg(test)]
    pub(super) fn parse(text: &str, earlier: &Self) -> Result<Self, String> {
        Self::build(text, earlier, &mut Files::default()).map_err(|reason| without_secrets(&reason))
    }

    fn build(text: &str, earlier: &Self, files: &mut Files) -> Result<Self, String> {
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err("this file has an unknown encoding: save it as UTF-8".to_owned());
        }
        let file: File = toml::from_str(text).map_err(|error| explain(text, &error))?;
        if file.users.is_empty() && file.anonymous.is_none() && file.signed.is_empty() && file.devices.is_empty() {
            // Reject a file without users, because it would lock out all clients. A reload can find the file empty
            // while an operator is overwriting it.
            return Err("this file names no user".to_owned());
        }
        let mut rules = Self { drops_denied: file.mqtt.drop_denied, ..Self::default() };
        for (name, entry) in &file.users {
            let table = format!("users.{name}");
            let wrong = |reason: &str| format!("{table}: {reason}");
            let meter = rules.meter(&table, entry, earlier)?;
            if entry.acl_file.is_some() {
                return Err(wrong("acl_file belongs into a table [devices.NAME], or into [anonymous]"));
            }
            let user = Arc::new(entry.user(&table, name, meter, files).map_err(|error| wrong(&error))?);
            rules
                .quotas
                .add(name, &user, [&entry.retained_max, &entry.share], &earlier.quotas)
                .map_err(|error| wrong(&error))?;
            let tokens = entry.tokens().ok_or_else(|| wrong("token is not the hash that `broky token` prints"))?;
            if tokens.is_empty() && entry.certificate.is_none() {
                return Err(wrong("this user has neither a token nor a certificate"));
            }
            for hash in tokens {
                if rules.by_token.insert(hash, user.clone()).is_some() {
                    return Err(wrong("another user has the same token"));
                }
            }
            if let Some(certificate) = &entry.certificate
                && rules.by_certificate.insert(certificate.clone(), user).is_some()
            {
                return Err(wrong("another user has the same certificate"));
            }
        }
        if let Some(entry) = &file.anonymous {
            if entry.token.is_some() || entry.certificate.is_some() || entry.admin {
                return Err("anonymous: this table has permissions only, and never admin".to_owned());
            }
            let meter = rules.meter("anonymous", entry, earlier)?;
            let user = entry.user("anonymous", "a client without an identity", meter, files);
            let user = user.map_err(|error| format!("anonymous: {error}"))?;
            rules
                .quotas
                .add("[anonymous]", &user, [&entry.retained_max, &entry.share], &earlier.quotas)
                .map_err(|error| format!("anonymous: {error}"))?;
            rules.anonymous = Some(Arc::new(user));
        }
        let entries = file.key_entries();
        rules.add_devices(&file, earlier, &entries, files)?;
        for (name, table) in file.signed {
            let wrong = |reason: &str| format!("signed.{name}: {reason}");
            let signer = Signer::new(&name, &table, earlier.signers.get(&name), &entries, files)
                .map_err(|error| wrong(&error))?;
            let all = signer.all_subjects();
            rules
                .quotas
                .add(&format!("[signed.{name}]"), &all, [&table.retained_max, &table.share], &earlier.quotas)
                .map_err(|error| wrong(&error))?;
            rules.signers.insert(name, signer);
        }
        let hash = sha256(&[text.as_bytes(), &files.further_hash].concat());
        rules.file_hash = hash.iter().take(FILE_HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
        Ok(rules)
    }

    fn add_devices(
        &mut self,
        file: &File,
        earlier: &Self,
        entries: &[String],
        files: &mut Files,
    ) -> Result<(), String> {
        for (name, table) in &file.devices {
            let wrong = |reason: &str| format!("devices.{name}: {reason}");
            let devices =
                Devices::new(name, table, earlier.devices.get(name), entries, files).map_err(|error| wrong(&error))?;
            if table.certificates && self.devices.values().any(|other| other.takes_certificates) {
                return Err(wrong("another table has certificates = true"));
            }
            if let Some(twice) = devices.passwords.keys().find(|device| self.login(device).is_some()) {
                return Err(wrong(&format!("the password file of another table has {twice:?} too")));
            }
            if let Some((line, path)) = devices.acl.anonymous_line.zip(table.acl_file.as_ref())
                && file.anonymous.as_ref().is_none_or(|it| it.acl_file != table.acl_file)
            {
                let cure = "they are for clients without a name, so name this acl_file in [anonymous] too";
                files.warn(format!(
                    "acl_file {}: line {line}: the rules before the first user have no effect: {cure}",
                    path.display()
                ));
            }
            let all = devices.all_subjects();
            self.quotas
                .add(&format!("[devices.{name}]"), &all, [&table.retained_max, &table.share], &earlier.quotas)
                .map_err(|error| wrong(&error))?;
            self.devices.insert(name.clone(), devices);
        }
        Ok(())
    }

    /// All subjects of a table for signed tokens or devices count as one user.
    pub(super) fn writers(&self) -> Writers {
        let signers =
            self.signers.iter().map(|(name, it)| User { name: format!("[signed.{name}]"), ..it.all_subjects() });
        let devices =
            self.devices.iter().map(|(name, it)| User { name: format!("[devices.{name}]"), ..it.all_subjects() });
        let tables: Vec<_> = signers.chain(devices).collect();
        let users = self.by_token.values().chain(self.by_certificate.values()).chain(&self.anonymous);
        Writers::new(users.map(Arc::as_ref).chain(&tables))
    }

    pub(super) fn has_devices(&self) -> bool {
        !self.devices.is_empty()
    }

    /// The password of a device.
    pub(super) fn login(&self, name: &str) -> Option<&Arc<Login>> {
        self.devices.values().find_map(|devices| devices.passwords.get(name))
    }

    /// The id and the name of each listed user, as its MQTT sessions have them. The holders of signed tokens have the id 0.
    pub(super) fn identities(&self) -> HashSet<(u64, String)> {
        let users = self.by_token.values().chain(self.by_certificate.values()).chain(&self.anonymous);
        let devices = self.devices.values().flat_map(|devices| devices.passwords.keys());
        users
            .map(|user| (user.id.0, user.name.clone()))
            .chain(devices.map(|name| (subject_of(name).0, name.clone())))
            .chain(self.signers.values().map(|signer| (0, signer.user_name())))
            .collect()
    }

    /// Returns the [`Meter`] that counts a user's connections and pushed bytes, or `None` if the user has no limit.
    /// `table` names the user's section of the access file, such as `users.alice`. If the limit is unchanged, reuses
    /// the meter from `earlier`, the rules before the reload.
    fn meter(&mut self, table: &str, entry: &Entry, earlier: &Self) -> Result<Option<Arc<Meter>>, String> {
        let Some(limit) = &entry.limit else { return Ok(None) };
        let limit = Limit::parse(limit).map_err(|error| format!("{table}: {error}"))?;
        let known = earlier.meters.get(table).filter(|meter| meter.limit == limit).cloned();
        let meter = known.unwrap_or_else(|| Arc::new(Meter::new(limit)));
        self.meters.insert(table.to_owned(), meter.clone());
        Ok(Some(meter))
    }

    /// The users' limits for retained values, and their shares.
    pub(crate) fn quotas(&self) -> Vec<Arc<Quota>> {
        self.quotas.all()
    }

    pub(super) fn is_ordinary(&self, certificate: &str) -> bool {
        self.by_certificate.get(certificate).is_some_and(|user| !user.is_admin)
    }

    /// The user with these credentials. The error says why there is none, and is the same for all wrong tokens.
    pub(crate) fn identify(&self, credential: &Credential) -> Result<Arc<User>, String> {
        let found = match credential {
            Credential::Token(hash) => {
                return self.by_token.get(hash).cloned().ok_or_else(|| "no user has this token".to_owned());
            }
            Credential::Password(name) => {
                let mut tables = self.devices.values();
                let found = tables.find_map(|it| Some(it.user(name, Some(it.passwords.get(name)?))));
                return found.unwrap_or_else(|| Err("no user has this name".to_owned())).map(Arc::new);
            }
            Credential::Certificate(name) => {
                let listed = self.by_certificate.get(name);
                match self.devices.values().find(|devices| devices.takes_certificates) {
                    Some(devices) if listed.is_none() => return devices.user(name, None).map(Arc::new),
                    _ => listed.or(self.without_file.as_ref()),
                }
            }
            Credential::Nothing => None,
            Credential::Plaintext => self.without_file.as_ref(),
        };
        let reason = || match credential {
            Credential::Certificate(name) => format!("no user has the certificate {name:?}"),
            _ => "this call has no identity: use a client certificate or a token".to_owned(),
        };
        found.or(self.anonymous.as_ref()).cloned().ok_or_else(reason)
    }
}

/// Replaces possible tokens and token hashes in an error text with `...`. These are runs of 16 or more letters and
/// digits, with at least one digit. If an operator puts a token in the wrong place, such as a field name, the error
/// would otherwise quote it.
fn without_secrets(text: &str) -> String {
    const SECRET_MIN: usize = 16;
    let is_secret = |run: &str| run.len() >= SECRET_MIN && run.bytes().any(|byte| byte.is_ascii_digit());
    let runs = text.split_inclusive(|char: char| !char.is_ascii_alphanumeric());
    let shown = runs.map(|part| {
        let run = part.trim_end_matches(|char: char| !char.is_ascii_alphanumeric());
        if is_secret(run) { format!("...{}", &part[run.len()..]) } else { part.to_owned() }
    });
    shown.collect()
}

/// Describes a TOML error by its line number and its kind. The parser's own text quotes the whole line, and so could
/// put a token or its hash into the log.
fn explain(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let line = before.matches('\n').count() + 1;
    let message = error.message();
    // The parser's text for a wrong type quotes the value: `invalid type: string "the value", expected a sequence`.
    // Keep only the expected type.
    let expected = message.strip_prefix("invalid ").and_then(|rest| rest.rsplit_once(", expected "));
    let is_token = |line: &str| line.trim_start().starts_with("token");
    match expected {
        Some((_, expected)) => format!("line {line}: this value has a wrong type: expected {expected}"),
        None if message.contains("duplicate key") && text.lines().nth(line - 1).is_some_and(is_token) => {
            format!(
                "line {line}: {message}; write several tokens as one list: token = [\"sha256:...\", \"sha256:...\"]"
            )
        }
        None => format!("line {line}: {message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
        [users.feed]
        token = "sha256:2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae"
        push = ["orders.*"]

        [users.billing]
        certificate = "billing"
        subscribe = ["orders.*", "refunds"]
        groups = ["billing*"]

        [users.ops]
        certificate = "ops"
        admin = true

        [anonymous]
        subscribe = ["public.*"]
    "#;

    fn parse(text: &str) -> Result<Rules, String> {
        Rules::parse(text, &Rules::default())
    }

    fn certificate(name: &str) -> Credential {
        Credential::Certificate(name.to_owned())
    }

    #[test]
    fn users_are_found_by_token_and_certificate() {
        let rules = parse(FILE).unwrap();
        let name = |credential| rules.identify(&credential).map(|user| user.name.clone());
        assert_eq!(name(Credential::Token(TokenHash::of(b"foo"))), Ok("feed".to_owned()));
        assert_eq!(name(certificate("billing")), Ok("billing".to_owned()));
        assert!(name(Credential::Token(TokenHash::of(b"bar"))).is_err(), "a wrong token is not anonymous");
        for other in [certificate("stranger"), Credential::Nothing, Credential::Plaintext] {
            let user = rules.identify(&other).unwrap();
            assert_eq!(user.forbidden_pattern(&["public.a", "orders.*"]), Some(&"orders.*"));
            assert!(!user.may_push(b"public.a") && !user.may_join("billing") && !user.is_admin);
        }
    }

    #[test]
    fn without_a_file_a_certificate_or_a_port_without_tls_gives_all_rights() {
        let rules = Rules::open();
        for credential in [certificate("any"), Credential::Plaintext] {
            assert!(rules.identify(&credential).unwrap().is_admin);
        }
        rules.identify(&Credential::Nothing).unwrap_err();
        rules.identify(&Credential::Token(TokenHash::of(b"foo"))).unwrap_err();
    }

    #[test]
    fn mistakes_in_the_file_are_named() {
        for (text, expected) in [
            ("[users.a]\npush = [\"a\"]", "neither a token nor a certificate"),
            ("[users.a]\ntoken = \"secret\"", "broky token"),
            ("[users.a]\ncertificate = \"c\"\npush = [\"a*b\"]", "users.a: push"),
            ("[users.a]\ncertificate = \"c\"\n[users.b]\ncertificate = \"c\"", "same certificate"),
            ("[users.a]\ncertificate = \"c\"\nsubscribes = []", "subscribes"),
            ("[anonymous]\nadmin = true", "never admin"),
            ("[users.a]\ncertificate = \"c\"\nlimit = { bytes = \"10 apples\" }", "users.a: limit.bytes must be"),
            ("[anonymous]\nlimit = { connections = 0 }", "anonymous: limit.connections must be"),
            ("[users", "line 1"),
            ("[users.a]\n\npush = \"a\"", "line 3: this value has a wrong type: expected a sequence"),
            ("", "names no user"),
        ] {
            let reason = parse(text).unwrap_err();
            assert!(reason.contains(expected), "{text}: {reason}");
        }
    }

    #[test]
    fn reloaded_user_keeps_its_meter_unless_its_limit_changes() {
        let file = |limit: &str| format!("[users.a]\ncertificate = \"a\"\nlimit = {limit}");
        let user = |rules: &Rules| rules.identify(&certificate("a")).unwrap();
        let first = parse(&file("{ connections = 1 }")).unwrap();
        let same = Rules::parse(&file("{ connections = 1 }"), &first).unwrap();
        let _connection = user(&first).meter.as_ref().unwrap().connect().unwrap();
        assert!(user(&same).meter.as_ref().unwrap().connect().is_err(), "the connection counts after the reload");
        assert_eq!(user(&first), user(&same));
        let other = Rules::parse(&file("{ connections = 2 }"), &same).unwrap();
        assert_ne!(user(&same), user(&other), "the node closes connections with the old limit");
        assert!(user(&other).meter.as_ref().unwrap().connect().is_ok());
    }

    #[test]
    fn hash_changes_with_the_file() {
        let hash = |text: &str| parse(text).unwrap().file_hash;
        assert_eq!((hash(FILE), hash(FILE).len()), (hash(FILE), 2 * FILE_HASH_BYTES));
        assert_ne!(hash(FILE), hash(&FILE.replace("refunds", "refund")));
        assert_eq!(Rules::open().file_hash, NO_FILE);
    }

    #[test]
    fn error_never_quotes_a_secret() {
        let secret = "2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae";
        for text in [
            "[users.a]\ntoken = SECRET",
            "[users.a]\ntoken = \"SECRET",
            "[users.a]\ntoken = \"SECRET\"",
            "[users.a]\ntoken = \"sha256:SECRET\" push = []",
            "[users.a]\ntoken = \"sha256:SECRET\"\ntoken = \"sha256:SECRET\"",
            "[users.a]\ntoken = [\"SECRET\"]",
            "[users.a]\nadmin = \"SECRET\"",
            "[users.a]\nsha256:SECRET",
            "[users]\na = \"SECRET\"",
            "users = \"SECRET\"",
            "[users.a]\nSECRET = \"token\"",
            "[users.a]\ncertificate = \"a\"\n\"sha256:SECRET\" = true",
            "[users.a]\ncertificate = \"a\"\npush = [\"*SECRET\"]",
            "[users.a]\ncertificate = \"a\"\nlimit = { SECRET = 1 }",
            "SECRET",
        ] {
            let reason = parse(&text.replace("SECRET", secret)).unwrap_err();
            assert!(!reason.contains(&secret[..8]), "{text}: {reason}");
        }
    }
}
