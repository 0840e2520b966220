//! A table `[devices.NAME]`: many users with one template. Their names come from a password file, or from their certificates.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use broky_host::permission::Permission;
use broky_net::log_limit::LogLimit;
use broky_proto::id::UserId;
use serde::Deserialize;
use tokio::sync::Mutex;

use super::files::Files;
use super::limit::{Limit, Meters};
use super::mosquitto::{self, Acl, Password};
use super::template::{Claims, Lists, Templates};
use super::topics::Rule;
use super::user::{User, id_of};

/// The only claim of a device.
const NAME: &str = "name";

/// A table `[devices.NAME]`, as the access file has it.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Table {
    password_file: Option<PathBuf>,
    pub(super) certificates: bool,
    pub(super) acl_file: Option<PathBuf>,
    push: Vec<String>,
    subscribe: Vec<String>,
    groups: Vec<String>,
    read: Vec<String>,
    write: Vec<String>,
    deny: Vec<String>,
    limit: Option<toml::Value>,
    pub(super) retained_max: Option<toml::Value>,
    pub(super) share: Option<toml::Value>,
}

#[derive(Debug)]
pub(super) struct Devices {
    table: String,
    pub(super) passwords: HashMap<String, Arc<Login>>,
    pub(super) takes_certificates: bool,
    pub(super) acl: Acl,
    templates: Templates,
    meters: Option<Arc<Meters>>,
    complaints: Arc<LogLimit>,
}

/// The password of one device.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) password: Password,
    /// The node checks one password of a name at a time. So wrong ones delay the logins of other names very little.
    pub(super) turn: Mutex<()>,
    complaints: Arc<LogLimit>,
}

impl Devices {
    /// `earlier` is the same table before this reload. With an unchanged limit, its devices keep their meters. `others` are
    /// as in [`Templates::parse`].
    pub(super) fn new(
        name: &str,
        table: &Table,
        earlier: Option<&Self>,
        others: &[String],
        files: &mut Files,
    ) -> Result<Self, String> {
        let Table { push, subscribe, groups, read, write, deny, .. } = table;
        let templates = Templates::parse(&Lists { push, subscribe, groups, topics: [read, write, deny] }, others)?;
        if let Some(other) = templates.claims().find(|claim| *claim != NAME) {
            return Err(format!("a device has only {{{NAME}}}, and no {{{other}}}"));
        }
        if table.password_file.is_none() && !table.certificates {
            return Err("give password_file, or certificates = true".to_owned());
        }
        let limit = table.limit.as_ref().map(Limit::parse).transpose()?;
        let known = earlier.and_then(|it| it.meters.clone()).filter(|meters| Some(meters.limit) == limit);
        let devices = Self {
            table: format!("devices.{name}"),
            passwords: table.passwords(files)?,
            takes_certificates: table.certificates,
            acl: table.acl_file.as_ref().map(|path| files.read_acl(path)).transpose()?.unwrap_or_default(),
            templates,
            meters: known.or_else(|| limit.map(|limit| Arc::new(Meters::new(limit)))),
            complaints: Arc::default(),
        };
        for name in devices.passwords.keys() {
            devices
                .permissions(name)
                .err()
                .into_iter()
                .for_each(|reason| files.warn(format!("{reason}, and cannot log in")));
        }
        let unknown = devices
            .acl
            .user_lines
            .iter()
            .filter(|(_, name)| !table.certificates && !devices.passwords.contains_key(name));
        for (path, (line, name)) in table.acl_file.iter().cycle().zip(unknown) {
            files.warn(format!(
                "acl_file {}: line {line} has no effect in {}: no password has the name {name:?}",
                path.display(),
                devices.table
            ));
        }
        Ok(devices)
    }

    fn permissions(&self, name: &str) -> Result<[Permission; 3], String> {
        let unfit = |_| format!("the name {name:?} has a character that the patterns of {} reserve", self.table);
        self.templates.fill(&Claims::from_iter([(NAME.to_owned(), name.into())])).map_err(unfit)
    }

    /// The device with this name. Without a password, it has shown a certificate.
    pub(super) fn user(&self, name: &str, login: Option<&Login>) -> Result<User, String> {
        let [push, subscribe, groups] = self.permissions(name)?;
        let password = login.map(|login| &login.password);
        let mut user = User {
            name: name.to_owned(),
            id: id_of(&self.table),
            subject: Some(if password.is_some() { subject_of(name) } else { id_of(&format!("certificate\0{name}")) }),
            push,
            subscribe,
            groups,
            meter: self.meters.as_ref().map(|meters| meters.of(name)),
            complaints: login.map_or(&self.complaints, |login| &login.complaints).clone(),
            password: password.cloned(),
            ..User::default()
        };
        user.add_rules(self.acl.of_users.get(name).into_iter().flatten().cloned());
        user.add_patterns(&self.acl.patterns, Some(name));
        Ok(user)
    }

    /// All devices as one user, for `retained_max` and `share`.
    pub(super) fn all_subjects(&self) -> User {
        let mut push = self.templates.widest_push();
        let rules = self.acl.of_users.values().flatten().cloned().chain(self.acl.patterns.iter().map(Rule::widest));
        rules.for_each(|rule| rule.apply(&mut push, &mut Permission::default()));
        push.0.sort();
        push.0.dedup();
        User { id: id_of(&self.table), groups: self.templates.widest_groups(), push, ..User::default() }
    }
}

/// A device keeps its sessions when it moves to another table.
pub(super) fn subject_of(name: &str) -> UserId {
    id_of(&format!("password\0{name}"))
}

impl Table {
    pub(super) fn key_lists(&self) -> [&[String]; 5] {
        [&self.push, &self.subscribe, &self.read, &self.write, &self.deny]
    }

    fn passwords(&self, files: &mut Files) -> Result<HashMap<String, Arc<Login>>, String> {
        let Some(path) = &self.password_file else { return Ok(HashMap::new()) };
        let place = format!("password_file {}", path.display());
        let text = files.read(path).map_err(|error| format!("{place}: {error}"))?;
        let mut skipped = Vec::new();
        let users = mosquitto::passwords(&text, &mut skipped);
        // `mosquitto_passwd` empties the file before it writes it again.
        if users.is_empty() {
            return Err(format!(
                "{place} has no usable line{}",
                skipped.first().map_or(String::new(), |it| format!("; {it}"))
            ));
        }
        skipped.iter().for_each(|line| files.warn(format!("{place}: {line}")));
        let login = |password| Arc::new(Login { password, turn: Mutex::new(()), complaints: Arc::default() });
        Ok(users.into_iter().map(|(name, password)| (name, login(password))).collect())
    }
}
