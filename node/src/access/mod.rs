//! Identifies the users behind calls, and checks their permissions.
//!
//! The node identifies a user by the name in its client certificate, or by a token in the call's metadata. The *access
//! file* (`--access`) lists the users and their permissions ([`rules`]). MQTT clients can also have the passwords of
//! mosquitto ([`devices`]). When the file changes, the node reloads it,
//! and closes the connections of users whose permissions have changed.
//!
//! Files are parsed and signatures are verified on other threads, so neither stalls a worker or the control plane.
//!
//! Without a file, a client with a certificate of the cluster's CA may do everything, and so may every client of a port
//! without TLS.

pub(crate) mod certificate;
mod devices;
mod files;
mod limit;
mod mosquitto;
mod mqtt;
mod quotas;
mod rules;
mod signed;
mod template;
mod topics;
mod user;
mod writers;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use broky_delivery::Quota;
use broky_host::permission::may_not_subscribe;
use broky_net::log_limit::LogLimit;
use broky_net::tls::Users;
use broky_proto::error::{Cause, Refusal};
use broky_proto::id::UserId;
use broky_proto::v1::{ErrorCode, Join};
use bytes::Bytes;
use http::{HeaderMap, header};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::spawn_blocking;

pub(crate) use self::writers::Writers;
use files::Files;
pub(crate) use limit::{CountedConnection, Meter};
pub(crate) use mqtt::MqttUser;
pub use rules::AccessError;
use rules::{Rules, TokenHash};

use crate::helpers::words::shutting_down;
pub(crate) use user::User;

/// How often the node checks whether the access file has changed.
const PERIOD: Duration = Duration::from_secs(1);

/// The name of a consumer group option. The option's value is the key to which the group pushes dead letters.
const DEAD_LETTER: &str = "dead_letter_key";

/// The credentials of a call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Credential {
    /// A token, as its hash. Tokens themselves are never kept.
    Token(TokenHash),
    /// The name in a client certificate.
    Certificate(String),
    /// The name of a device whose password the node has verified.
    Password(String),
    /// The call has no token and no certificate, and the port uses TLS.
    Nothing,
    /// The call has no token, and the port does not use TLS.
    Plaintext,
}

/// The users of the cluster, and their permissions.
#[derive(Debug)]
pub struct Access {
    file: Option<PathBuf>,
    /// The node's `--memory`, from its start on.
    memory_bytes: OnceLock<usize>,
    /// The files of the latest read. The lock is held during a read.
    files: Arc<Mutex<Files>>,
    /// One permit for each signature that the node may verify at the same time. Callers get them in turn.
    verifiers: Arc<Semaphore>,
    /// The same for passwords.
    password_verifiers: Arc<Semaphore>,
    /// The users that this process has known, and when a reload has removed each.
    removed: RwLock<HashMap<(u64, String), Instant>>,
    rules: RwLock<(u64, Arc<Rules>)>,
    /// The tokens of this node itself. They are in no access file, and open only the admin port.
    admin_tokens: RwLock<Vec<TokenHash>>,
    /// The number of rejected calls: without an identity, or with a wrong one.
    refused: AtomicU64,
    /// The number of messages and calls that the permissions or limits of a user did not allow.
    denied: AtomicU64,
    /// Limits how often the node logs a rejected call.
    complaints: LogLimit,
}

impl Access {
    /// Reads the permissions from a file.
    ///
    /// # Errors
    /// When the file cannot be read or is wrong; see [`AccessError`].
    pub fn new(file: PathBuf) -> Result<Self, AccessError> {
        let mut files = Files::default();
        let rules = Rules::read(&file, &Rules::default(), &mut files)?;
        Ok(Self { files: Arc::new(Mutex::new(files)), ..Self::with(rules, Some(file)) })
    }

    /// Signs a token with the secret of a table `[signed.NAME]`. A file with only one such table needs no `name`.
    ///
    /// # Errors
    /// A text for people: there is no such table or secret, or a node would reject these claims.
    pub fn mint(&self, name: Option<&str>, claims: &[(String, String)], lifetime: Duration) -> Result<String, String> {
        let signers = &self.rules().signers;
        let signer = name.map_or(signers.values().next().filter(|_| signers.len() == 1), |name| signers.get(name));
        let unknown =
            || format!("name one of the file's tables [signed.NAME] with --signed; it has {:?}", signers.keys());
        signer.ok_or_else(unknown)?.mint(claims, lifetime)
    }

    /// The permissions without an access file: all clients with a certificate, and all clients of a port without TLS,
    /// may do everything.
    #[must_use]
    pub fn open() -> Self {
        Self::with(Rules::open(), None)
    }

    fn with(rules: Rules, file: Option<PathBuf>) -> Self {
        let (refused, denied) = (AtomicU64::new(0), AtomicU64::new(0));
        Self {
            file,
            memory_bytes: OnceLock::new(),
            files: Arc::default(),
            verifiers: Arc::new(Semaphore::new(crate::platform::CORES.div_ceil(4))),
            password_verifiers: Arc::new(Semaphore::new(crate::platform::CORES.div_ceil(4))),
            removed: RwLock::default(),
            rules: RwLock::new((0, Arc::new(rules))),
            admin_tokens: RwLock::default(),
            refused,
            denied,
            complaints: LogLimit::default(),
        }
    }

    /// Returns the credentials of a call: its bearer token, or else `certificate`, the name in the client's
    /// certificate.
    ///
    /// A node without an access file ignores tokens, because only that file defines them. Every node ignores
    /// `authorization` headers with a scheme other than `Bearer`, because they may be meant for a proxy.
    pub fn credential(&self, is_encrypted: bool, certificate: Option<&str>, headers: &HeaderMap) -> Credential {
        let hash = token_of(headers).map(TokenHash::of);
        if let Some(hash) = hash.filter(|hash| self.file.is_some() || self.is_admin_token(hash)) {
            return Credential::Token(hash);
        }
        match certificate {
            Some(name) => Credential::Certificate(name.to_owned()),
            None if is_encrypted => Credential::Nothing,
            None => Credential::Plaintext,
        }
    }

    /// Gives this token the rights of an admin at the admin port.
    pub fn add_admin_token(&self, token: &str) {
        self.admin_tokens.write().unwrap_or_else(PoisonError::into_inner).push(TokenHash::of(token.as_bytes()));
    }

    /// The user with these credentials at the admin port. The client port has [`Access::log_in`].
    pub(crate) fn identify(&self, credential: &Credential) -> Result<Arc<User>, Refusal> {
        self.find(credential).map_err(|reason| self.refuse(reason))
    }

    fn find(&self, credential: &Credential) -> Result<Arc<User>, String> {
        match credential {
            Credential::Token(hash) if self.is_admin_token(hash) => Ok(Arc::new(User::all_powerful("the admin token"))),
            _ => self.rules().identify(credential),
        }
    }

    fn is_admin_token(&self, hash: &TokenHash) -> bool {
        self.admin_tokens.read().unwrap_or_else(PoisonError::into_inner).contains(hash)
    }

    /// The name for the log. Unlike [`Access::identify`], this counts no failed login.
    pub(crate) fn name_of(&self, credential: &Credential) -> Option<String> {
        self.file.as_ref().and_then(|_| self.find(credential).ok()).map(|user| user.name.clone())
    }

    /// The user with these credentials, by the rules that apply when this returns. `headers` have the token.
    pub(crate) async fn log_in(
        self: &Arc<Self>,
        credential: &Credential,
        headers: &HeaderMap,
    ) -> Result<Arc<User>, Refusal> {
        // Only a reload repeats this.
        loop {
            let version = self.version();
            let mut found = self.rules().identify(credential).map_err(unauthenticated);
            if let Some(token) = token_of(headers).filter(|_| found.is_err()) {
                if signed::is_signed(token) && !self.rules().signers.is_empty() {
                    found = self.verify(token).await?.map(Arc::new);
                }
                if found.is_err() {
                    // A client may have its new token before the periodic check has found it. A refusal would end the client.
                    self.refresh().await;
                }
            }
            if self.version() == version {
                return found.map_err(|refusal| self.note_refused(refusal));
            }
        }
    }

    /// The device with this name and password, by the rules that apply when this returns. `None` when no device has both.
    pub(crate) async fn log_in_device(
        self: &Arc<Self>,
        name: &str,
        password: &[u8],
    ) -> Result<Option<Arc<User>>, Refusal> {
        // Only a reload repeats this.
        while self.rules().has_devices() {
            let version = self.version();
            let is_right = self.verify_password(name, password).await?;
            if !is_right {
                self.refresh().await;
            }
            let found = is_right.then(|| self.rules().identify(&Credential::Password(name.to_owned())));
            if self.version() == version {
                return found.transpose().map_err(|reason| self.refuse(reason));
            }
        }
        Ok(None)
    }

    async fn verify_password(&self, name: &str, password: &[u8]) -> Result<bool, Refusal> {
        let Some(login) = self.rules().login(name).cloned() else { return Ok(false) };
        let _turn = login.turn.lock().await;
        let permit = self.password_verifiers.clone().acquire_owned().await;
        let expected = login.password.clone();
        let password = password.to_vec();
        let verified = spawn_blocking(move || {
            let _permit = permit;
            expected.verifies(&password)
        });
        verified.await.map_err(|_| shutting_down())
    }

    async fn verify(&self, token: &[u8]) -> Result<Result<User, Refusal>, Refusal> {
        let permit = self.verifiers.clone().acquire_owned().await;
        let rules = self.rules();
        let token = token.to_vec();
        let verified = spawn_blocking(move || {
            let _permit = permit;
            signed::verify(rules.signers.values(), &token)
        });
        verified.await.map_err(|_| shutting_down())
    }

    fn refuse(&self, reason: String) -> Refusal {
        self.note_refused(unauthenticated(reason))
    }

    fn note_refused(&self, refusal: Refusal) -> Refusal {
        self.refused.fetch_add(1, Ordering::Relaxed);
        if self.complaints.is_due() {
            tracing::warn!(reason = refusal.reason, "a call is refused");
        }
        refusal
    }

    /// Whether these credentials still identify this user, with the same permissions and limits.
    pub(crate) fn is_unchanged(&self, credential: &Credential, user: &User) -> bool {
        match &user.grant {
            Some(grant) => self.rules().signers.values().any(|signer| signer.upholds(grant)),
            None => self.rules().identify(credential).is_ok_and(|now| *now == *user),
        }
    }

    /// How long ago a reload has removed the user of an MQTT session. A user that this process has never known may be new, and
    /// other nodes may have it already.
    pub(crate) fn removed_for(&self, (id, name): (UserId, &str)) -> Option<Duration> {
        let removed = self.removed.read().unwrap_or_else(PoisonError::into_inner);
        if removed.is_empty() {
            return None;
        }
        [id.0, 0].into_iter().find_map(|id| removed.get(&(id, name.to_owned()))).map(Instant::elapsed)
    }

    /// Records that a user had no permission for this many messages or calls.
    pub fn note_denied(&self, user: &User, count: usize, what: &str) {
        self.denied.fetch_add(count as u64, Ordering::Relaxed);
        if count > 0 && user.complaints.is_due() {
            tracing::warn!(user = user.name, what, "a user lacks a permission");
        }
    }

    /// Checks that a user may subscribe to all these patterns.
    pub fn check_patterns(&self, user: &User, patterns: &[Bytes]) -> Result<(), Refusal> {
        let Some(pattern) = user.forbidden_pattern(patterns) else { return Ok(()) };
        Err(self.deny(user, "subscribe", may_not_subscribe(&user.name, pattern)))
    }

    /// Checks that a user may join a group with these patterns and options.
    pub fn check_join(&self, user: &User, join: &Join) -> Result<(), Refusal> {
        self.check_patterns(user, &join.patterns)?;
        if !user.may_join(&join.group) {
            return Err(self.deny(user, "join", format!("{} may not join the group {:?}", user.name, join.group)));
        }
        // Check now that the user may push to the dead letter key. The group's coordinator later pushes dead letters
        // without checking permissions. An empty key means that the group has none.
        match join.options.get(DEAD_LETTER).filter(|key| !key.is_empty() && !user.may_push(key.as_bytes())) {
            Some(key) => Err(self.deny(user, "push", format!("{} may not push dead letters to {key:?}", user.name))),
            None => Ok(()),
        }
    }

    fn deny(&self, user: &User, what: &str, reason: String) -> Refusal {
        self.note_denied(user, 1, what);
        Refusal::new(ErrorCode::Denied, reason)
    }

    /// Counts a connection towards the limit of its user.
    pub fn count_connection(&self, user: &User, meter: &Arc<Meter>) -> Result<CountedConnection, Refusal> {
        meter.connect().map_err(|max| {
            self.denied.fetch_add(1, Ordering::Relaxed);
            if user.complaints.is_due() {
                tracing::warn!(user = user.name, max, "a user has too many connections");
            }
            // The packages of 0.7.0 need the word "connection".
            let reason = format!("{} has {max} connections to this node, which is the limit of this user", user.name);
            Refusal::new(ErrorCode::Overloaded, reason).with_cause(Cause::ConnectionLimit)
        })
    }

    /// Checks that the shares fit into the node's memory, now and at each reload.
    pub(crate) fn set_memory(&self, bytes: usize) -> Result<(), AccessError> {
        self.memory_bytes.get_or_init(|| bytes);
        self.check_shares(&self.rules())
    }

    fn check_shares(&self, rules: &Rules) -> Result<(), AccessError> {
        let Some((path, bytes)) = self.file.as_ref().zip(self.memory_bytes.get()) else { return Ok(()) };
        rules.quotas.check_memory(*bytes).map_err(|reason| AccessError::Content { path: path.clone(), reason })
    }

    /// The users' limits for retained values, and their shares.
    pub(crate) fn quotas(&self) -> Vec<Arc<Quota>> {
        self.rules().quotas()
    }

    pub(crate) fn writers(&self) -> Writers {
        self.rules().writers()
    }

    /// Whether the permissions come from a file, which the node may reload.
    pub fn can_change(&self) -> bool {
        self.file.is_some()
    }

    /// Two counters: the calls without a known identity, and the messages and calls that a user's permissions or limits
    /// did not allow.
    pub fn counts(&self) -> [u64; 2] {
        [&self.refused, &self.denied].map(|count| count.load(Ordering::Relaxed))
    }

    /// A hash of the access file that is in effect. Without a file, the text `none`.
    pub fn file_hash(&self) -> String {
        self.rules().file_hash.clone()
    }

    /// A number that rises each time the node reloads the access file.
    pub fn version(&self) -> u64 {
        self.rules.read().unwrap_or_else(PoisonError::into_inner).0
    }

    fn rules(&self) -> Arc<Rules> {
        self.rules.read().unwrap_or_else(PoisonError::into_inner).1.clone()
    }

    /// Reads the access file again if it or a key file has changed. Returns only with the new rules in place.
    pub(crate) async fn refresh(self: &Arc<Self>) {
        let mut files = self.files.clone().lock_owned().await;
        if files.has_changed() {
            let access = self.clone();
            // This fails only when the node stops.
            let _ = spawn_blocking(move || access.reload(&mut files)).await;
        }
    }

    fn reload(&self, files: &mut Files) {
        let Some(file) = &self.file else { return };
        *files = Files::default();
        // This reference frees the old rules outside the lock.
        let earlier = self.rules();
        match Rules::read(file, &earlier, files).and_then(|rules| self.check_shares(&rules).map(|()| rules)) {
            Ok(rules) => {
                self.replace(rules);
                tracing::info!(file = %file.display(), "new permissions");
            }
            Err(error) => tracing::warn!(%error, "the new permissions cannot be used, and the old ones stay"),
        }
    }

    fn replace(&self, rules: Rules) {
        let present = rules.identities();
        let gone: Vec<_> = self.rules().identities().into_iter().filter(|user| !present.contains(user)).collect();
        let mut removed = self.removed.write().unwrap_or_else(PoisonError::into_inner);
        removed.retain(|user, _| !present.contains(user));
        removed.extend(gone.into_iter().map(|user| (user, Instant::now())));
        let mut current = self.rules.write().unwrap_or_else(PoisonError::into_inner);
        *current = (current.0 + 1, Arc::new(rules));
    }
}

/// Reads the permissions again whenever their file changes. Never returns.
pub(crate) async fn keep_fresh(access: Arc<Access>) {
    while access.can_change() {
        tokio::time::sleep(PERIOD).await;
        access.refresh().await;
    }
    std::future::pending().await
}

impl Users for Access {
    fn is_ordinary(&self, holder: &str) -> bool {
        self.rules().is_ordinary(holder)
    }
}

fn token_of(headers: &HeaderMap) -> Option<&[u8]> {
    bearer_token(headers.get(header::AUTHORIZATION)?.as_bytes())
}

/// The token in the value of an `authorization` header. HTTP ignores the case of the scheme.
fn bearer_token(value: &[u8]) -> Option<&[u8]> {
    const SCHEME: &[u8] = b"Bearer ";
    let (scheme, token) = value.split_at_checked(SCHEME.len())?;
    scheme.eq_ignore_ascii_case(SCHEME).then(|| token.trim_ascii())
}

fn unauthenticated(reason: impl Into<String>) -> Refusal {
    Refusal::new(ErrorCode::Unauthenticated, reason)
}

#[cfg(test)]
mod tests {
    use broky_host::permission::check_rights;
    use broky_proto::v1::Rights;

    use super::*;

    #[tokio::test]
    async fn change_of_the_file_during_the_start_is_applied() {
        let file = std::env::temp_dir().join(format!("broky-access-at-start-{}.toml", std::process::id()));
        std::fs::write(&file, "[users.old]\ncertificate = 'old'\n").unwrap();
        let access = Arc::new(Access::new(file.clone()).unwrap());
        std::fs::write(&file, "[users.newer]\ncertificate = 'newer'\n").unwrap();
        tokio::spawn(keep_fresh(access.clone()));
        let reloaded = async {
            while access.version() == 0 {
                tokio::time::sleep(PERIOD / 10).await;
            }
        };
        let reloaded = tokio::time::timeout(PERIOD * 30, reloaded).await;
        std::fs::remove_file(file).unwrap();
        assert!(reloaded.is_ok(), "the old permissions stay");
    }

    #[test]
    fn rights_allow_the_same_patterns_and_dead_letters_as_their_user() {
        let text = "[users.a]\ncertificate = 'a'\nsubscribe = ['jobs.*', 'x']\npush = ['dead']\n\
                    [users.root]\ncertificate = 'root'\nadmin = true\n";
        let rules = Rules::parse(text, &Rules::default()).unwrap();
        let check = |user: &str, pattern: &'static str, key| {
            let rights = rules.identify(&Credential::Certificate(user.to_owned())).unwrap().rights();
            check_rights(&rights, &["x".into(), pattern.into()], key)
        };
        assert_eq!([check("a", "jobs.a*", "dead"), check("a", "x", "")], [Ok(()), Ok(())]);
        assert_eq!(check("a", "x*", "dead").unwrap_err(), "this user may not subscribe to \"x*\"");
        assert_eq!(check("a", "x", "dead.x").unwrap_err(), "this user may not push dead letters to \"dead.x\"");
        assert_eq!(check("root", "!system*", "any"), Ok(()));
        assert!(check_rights(&Rights::default(), &["x".into()], "").is_err());
    }

    #[test]
    fn retained_max_needs_a_size_and_keeps_its_quota_while_unchanged() {
        let parse = |push: &str, max: &str, earlier: &Rules| {
            Rules::parse(&format!("[users.a]\ncertificate = 'a'\npush = ['{push}']\nretained_max = {max}\n"), earlier)
        };
        let first = parse("a", "'1MiB'", &Rules::default()).unwrap();
        let is_kept = |push, max| Arc::ptr_eq(&parse(push, max, &first).unwrap().quotas()[0], &first.quotas()[0]);
        assert_eq!([is_kept("a", "'1MiB'"), is_kept("b", "'1MiB'"), is_kept("a", "'2MiB'")], [true, false, false]);
        for wrong in ["'much'", "10", "'-1'"] {
            let error = parse("a", wrong, &first).unwrap_err();
            assert!(error.starts_with("users.a: retained_max must be a size"), "{error}");
        }
    }

    #[test]
    fn group_without_dead_letters_needs_no_permission_to_push() {
        let text = "[users.a]\ncertificate = 'a'\nsubscribe = ['x']\ngroups = ['g']\n";
        let access = Access::with(Rules::parse(text, &Rules::default()).unwrap(), None);
        let user = access.identify(&Credential::Certificate("a".to_owned())).unwrap();
        let check = |key: &str| {
            let options = [(DEAD_LETTER.to_owned(), key.to_owned())].into();
            access.check_join(&user, &Join { group: "g".into(), options, ..Join::default() }).is_ok()
        };
        assert_eq!([check(""), check("dead")], [true, false]);
    }

    /// An access file and the files that it names, in a folder of their own.
    fn folder_with(test: &str, files: &[(&str, &str)]) -> PathBuf {
        let folder = std::env::temp_dir().join(format!("broky-access-{test}-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        files.iter().for_each(|(name, text)| std::fs::write(folder.join(name), text).unwrap());
        folder
    }

    #[tokio::test]
    async fn devices_have_their_passwords_templates_and_rules_until_they_are_removed() {
        let table =
            "[devices.fleet]\npassword_file = 'passwd'\nacl_file = 'acl'\ncertificates = true\npush = ['own.{name}']\n";
        let acl = "user ann\ntopic read dev/+/state\npattern write dev/%u/#\npattern write client/%c\n";
        let folder =
            folder_with("devices", &[("access.toml", table), ("passwd", mosquitto::tests::PASSWORDS), ("acl", acl)]);
        let access = Arc::new(Access::new(folder.join("access.toml")).unwrap());
        let ann = access.log_in_device("ann", b"secret").await.unwrap().unwrap();
        assert!(ann.may_push(b"own.ann") && ann.may_push(b"dev/ann/a") && !ann.may_push(b"dev/bob/a"));
        assert!(
            ann.subscribe.allows(b"dev/bob/state")
                && !ann.may_push(b"client/7")
                && ann.as_client("7").may_push(b"client/7")
        );
        for (name, password) in [("ann", "wrong"), ("eve", "secret")] {
            assert!(access.log_in_device(name, password.as_bytes()).await.unwrap().is_none());
        }
        let certified = access.identify(&Credential::Certificate("ann".to_owned())).unwrap();
        assert!(certified.may_push(b"own.ann") && certified.subject != ann.subject);
        access.identify(&Credential::Certificate("a.b".to_owned())).unwrap_err();

        let hash = access.file_hash();
        let without_ann: String = mosquitto::tests::PASSWORDS.lines().filter(|line| !line.starts_with("ann")).collect();
        std::fs::write(folder.join("passwd"), without_ann).unwrap();
        access.refresh().await;
        std::fs::remove_dir_all(folder).unwrap();
        assert!(!access.is_unchanged(&Credential::Password("ann".to_owned()), &ann) && access.file_hash() != hash);
        let is_removed = |name| access.removed_for((devices::subject_of(name), name)).is_some();
        assert_eq!([is_removed("ann"), is_removed("bob"), is_removed("eve")], [true, false, false]);
    }

    #[test]
    fn bearer_scheme_ignores_case() {
        for value in ["Bearer aB", "bearer aB", "BEARER  aB"] {
            assert_eq!(bearer_token(value.as_bytes()), Some(&b"aB"[..]), "{value}");
        }
        for value in ["Basic aB", "BeareraB", ""] {
            assert_eq!(bearer_token(value.as_bytes()), None, "{value}");
        }
    }
}
