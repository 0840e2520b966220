//! Reads the password files and the ACL files of mosquitto.
//!
//! **Invariant:** a line that is not understood allows nothing, and no report quotes a line of a password file.
//!
//! Sources: the manual pages `mosquitto.conf(5)` and `mosquitto_passwd(1)`.

use std::collections::HashMap;
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{self, SHA512, SHA512_OUTPUT_LEN};
use ring::pbkdf2::{self, PBKDF2_HMAC_SHA512};

use super::topics::{Effect, Rule};

/// With more, one login would take about a second.
const ITERATIONS_MAX: u32 = 1_000_000;

/// The hash of a password.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Password {
    /// `None` for the form `$6$` of mosquitto 1: one SHA-512 of the password and the salt.
    iterations: Option<NonZeroU32>,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

/// The rules of an ACL file.
#[derive(Default, Debug)]
pub(super) struct Acl {
    /// The rules before the first line `user`.
    pub(super) anonymous: Vec<Rule>,
    pub(super) of_users: HashMap<String, Vec<Rule>>,
    /// The lines `pattern`, which apply to all clients.
    pub(super) patterns: Vec<Rule>,
    /// The number of the first line in `anonymous`.
    pub(super) anonymous_line: Option<usize>,
    /// The number and the name of each line `user`.
    pub(super) user_lines: Vec<(usize, String)>,
}

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Password")
    }
}

impl Password {
    fn parse(text: &str) -> Result<Self, &'static str> {
        const DAMAGED: &str = "its hash is damaged";
        let (iterations, salt, hash) = match text.split('$').collect::<Vec<_>>()[..] {
            ["", "6", salt, hash] => (None, salt, hash),
            ["", "7", count, salt, hash] => (Some(count.parse::<NonZeroU32>().map_err(|_| DAMAGED)?), salt, hash),
            ["", "6" | "7", ..] => return Err(DAMAGED),
            ["", _, _, ..] => return Err("its hash is neither sha512 nor sha512-pbkdf2"),
            _ => return Err("its password is not hashed: run `mosquitto_passwd -U` on a file with only such lines"),
        };
        if iterations.is_some_and(|count| count.get() > ITERATIONS_MAX) {
            return Err("its hash has more than 1,000,000 iterations");
        }
        let hash = STANDARD.decode(hash).ok().filter(|hash| hash.len() == SHA512_OUTPUT_LEN).ok_or(DAMAGED)?;
        Ok(Self { iterations, salt: STANDARD.decode(salt).map_err(|_| DAMAGED)?, hash })
    }

    /// This can take milliseconds.
    pub(super) fn verifies(&self, password: &[u8]) -> bool {
        match self.iterations {
            Some(count) => pbkdf2::verify(PBKDF2_HMAC_SHA512, count, &self.salt, password, &self.hash).is_ok(),
            // The time of this comparison tells nothing, because a client knows neither the salt nor its own hash.
            None => digest::digest(&SHA512, &[password, &self.salt].concat()).as_ref() == self.hash,
        }
    }
}

/// The users of a password file. `skipped` gets a text for each line without effect.
pub(super) fn passwords(text: &str, skipped: &mut Vec<String>) -> HashMap<String, Password> {
    let mut users = HashMap::new();
    for (number, line) in lines(text) {
        let entry = line.split_once(':').map(|(name, hash)| (name.trim(), hash.trim()));
        let parsed = match entry {
            None | Some(("", _)) => Err("it is not NAME:HASH"),
            Some((name, _)) if name.contains(char::REPLACEMENT_CHARACTER) => Err("its name is not UTF-8"),
            Some((name, _)) if users.contains_key(name) => Err("an earlier line has the same name"),
            Some((name, hash)) => Password::parse(hash).map(|password| users.insert(name.to_owned(), password)),
        };
        skipped.extend(parsed.err().map(|reason| format!("line {number} is skipped, because {reason}")));
    }
    users
}

impl Acl {
    /// Any wrong line is an error, because it may have been meant as a denial, or as the start of another user.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut acl = Self::default();
        let mut user = None;
        for (number, line) in lines(text) {
            let wrong = |reason: &str| format!("line {number}: {reason}");
            if line.contains(char::REPLACEMENT_CHARACTER) {
                return Err(wrong("this line is not UTF-8"));
            }
            match (first_word(line), user) {
                (("user", ""), _) => return Err(wrong("`user` needs a name")),
                (("user", name), _) => {
                    user = Some(name);
                    acl.user_lines.push((number, name.to_owned()));
                }
                (("pattern", rest), _) => acl.patterns.push(rule(rest).map_err(|error| wrong(&error))?),
                (("topic", rest), Some(name)) => {
                    acl.of_users.entry(name.to_owned()).or_default().push(rule(rest).map_err(|error| wrong(&error))?);
                }
                (("topic", rest), None) => {
                    acl.anonymous.push(rule(rest).map_err(|error| wrong(&error))?);
                    acl.anonymous_line.get_or_insert(number);
                }
                _ => return Err(wrong("a line begins with `user`, `topic`, `pattern` or #")),
            }
        }
        // A reload can find the file empty while an operator is overwriting it.
        if lines(text).next().is_none() { Err("this file has no rule".to_owned()) } else { Ok(acl) }
    }
}

fn rule(text: &str) -> Result<Rule, String> {
    let (effect, filter) = match first_word(text) {
        (filter, "") => (Effect::Both, filter),
        ("read", filter) => (Effect::Read, filter),
        ("write", filter) => (Effect::Write, filter),
        ("readwrite", filter) => (Effect::Both, filter),
        ("deny", filter) => (Effect::Deny, filter),
        _ => return Err("the access is `read`, `write`, `readwrite` or `deny`".to_owned()),
    };
    Rule::new(effect, filter)
}

fn first_word(text: &str) -> (&str, &str) {
    text.split_once([' ', '\t']).map_or((text, ""), |(word, rest)| (word, rest.trim_start()))
}

/// The lines that are neither blank nor comments, each with its number.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let all = text.lines().flat_map(|line| line.split('\r')).map(str::trim);
    (1..).zip(all).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// `mosquitto_passwd` 2.0.11 has written these lines for the password `secret`.
    pub(in crate::access) const PASSWORDS: &str = "\
        ann:$7$101$ThKf5bgClVOw+0rz$RojrwR2LcypDucDfjco6/queLEXW7uSixGnCktJxntgNN/Q+C0pCtMk2bKeiRdz8XxHoEwTaGL7bZAArCfh3UQ==\n\
        bob:$6$If/5sz/VD8YSTI5I$SwBNlsfVH/WopHqoM6xhwRoO8AnHRrDCTDbD8L9Z6evKiNepI7pOZMH/ONCJPmrPLHKezv5ordXUXKjdK1kHsQ==\n";

    #[test]
    fn both_hashes_of_mosquitto_verify_with_any_line_end() {
        for end in ["\n", "\r\n", "\r", " \n\n# note\n"] {
            let mut skipped = Vec::new();
            let users = passwords(&PASSWORDS.replace('\n', end), &mut skipped);
            assert_eq!((users.len(), skipped), (2, Vec::new()), "{end:?}");
            assert!(users.values().all(|it| it.verifies(b"secret") && !it.verifies(b"secre") && !it.verifies(b"")));
        }
    }

    #[test]
    fn unusable_password_is_named_by_its_line_alone() {
        let text =
            format!("{PASSWORDS}eve:hunter2\nann:$6$AA==$AA==\nold:$argon2id$v=19$m=1$a$b\nlone\ncut:$7$101$AAAA");
        let mut skipped = Vec::new();
        assert_eq!(passwords(&text, &mut skipped).len(), 2);
        for (report, (line, words)) in
            skipped.iter().zip((3..).zip(["not hashed", "same name", "neither", "NAME:", "damaged"]))
        {
            assert!(report.starts_with(&format!("line {line} ")) && report.contains(words), "{report}");
        }
        assert!(skipped.len() == 5 && !skipped.concat().contains("hunter2"));
    }

    #[test]
    fn acl_has_sections_and_topics_with_spaces() {
        let acl = Acl::parse("topic read $SYS/#\r\n\r\nuser ann b\r\n\ttopic\tdeny a b/#\r\npattern %u/#\r\n").unwrap();
        assert_eq!(acl.anonymous, [Rule::new(Effect::Read, "$SYS/#").unwrap()]);
        assert_eq!(acl.of_users["ann b"], [Rule::new(Effect::Deny, "a b/#").unwrap()]);
        assert_eq!(acl.patterns, [Rule::new(Effect::Both, "%u/#").unwrap()]);
    }

    #[test]
    fn wrong_rule_is_named_with_its_line() {
        for wrong in ["topic", "topic reed a", "topic a/#/b", "user", "User ann", "topic !system/#"] {
            assert!(Acl::parse(&format!("# rules\n{wrong}")).unwrap_err().starts_with("line 2: "), "{wrong}");
        }
        assert!(Acl::parse("# rules\n").unwrap_err().contains("no rule"));
    }
}
