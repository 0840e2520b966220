//! The rules for topics of a table: its lists `read`, `write` and `deny`, or the lines of an ACL file of mosquitto.

use broky_delivery::is_system_key;
use broky_host::permission::{Entry, Permission};
use broky_proto::topic::{has_wildcard, is_filter};

/// In a `pattern` of mosquitto, these texts stand for the name of the user and for the client id.
pub(super) const USER: &str = "%u";
pub(super) const CLIENT: &str = "%c";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    Read,
    Write,
    Both,
    Deny,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rule {
    pub(super) effect: Effect,
    pub(super) filter: String,
}

impl Rule {
    pub(super) fn new(effect: Effect, filter: &str) -> Result<Self, String> {
        if !is_filter(filter) {
            return Err(format!("{filter:?} is no MQTT filter: + and # must be whole levels, and # the last one"));
        }
        if is_system_key(filter.as_bytes()) {
            return Err(format!("{filter:?} names keys of the broker itself: only `push` and `subscribe` allow those"));
        }
        Ok(Self { effect, filter: filter.to_owned() })
    }

    /// The rules in the lists `read`, `write` and `deny`.
    pub(super) fn of_lists([read, write, deny]: [&[String]; 3]) -> Result<Vec<Self>, String> {
        let mut rules = Vec::new();
        for (name, effect, list) in
            [("read", Effect::Read, read), ("write", Effect::Write, write), ("deny", Effect::Deny, deny)]
        {
            for filter in list {
                rules.push(Self::new(effect, filter).map_err(|error| format!("{name}: {error}"))?);
            }
        }
        Ok(rules)
    }

    /// This pattern for any user and client id.
    pub(super) fn widest(&self) -> Self {
        let widest = |level| if str::contains(level, USER) || str::contains(level, CLIENT) { "+" } else { level };
        Self { effect: self.effect, filter: self.filter.split('/').map(widest).collect::<Vec<_>>().join("/") }
    }

    /// This pattern for one user and client id. An unknown value, or one that is not one plain level, never widens a permission:
    /// it removes an allowance, and makes a denial apply to all topics from that level on.
    pub(super) fn filled(&self, user: Option<&str>, client: Option<&str>) -> Option<Self> {
        let mut levels = Vec::new();
        for level in self.filter.split('/') {
            let is_hidden = |text: &String| levels.is_empty() && level.starts_with('%') && text.starts_with(['$', '!']);
            match fill_level(level, user, client).filter(|text| !is_hidden(text)) {
                Some(text) => levels.push(text),
                None if self.effect == Effect::Deny => {
                    levels.push("#".to_owned());
                    break;
                }
                None => return None,
            }
        }
        Some(Self { effect: self.effect, filter: levels.join("/") })
    }

    pub(super) fn apply(self, push: &mut Permission, subscribe: &mut Permission) {
        let Self { effect, filter } = self;
        let entry = if effect == Effect::Deny { Entry::Denied(filter) } else { Entry::Allowed(filter) };
        push.0.extend((effect != Effect::Read).then(|| entry.clone()));
        subscribe.0.extend((effect != Effect::Write).then_some(entry));
    }
}

fn fill_level(mut level: &str, user: Option<&str>, client: Option<&str>) -> Option<String> {
    let mut text = String::new();
    while let Some((before, after)) = level.split_once('%') {
        let (value, rest) = match after.split_at_checked(1) {
            Some(("u", rest)) => (user?, rest),
            Some(("c", rest)) => (client?, rest),
            _ => ("%", after),
        };
        if value.is_empty() || has_wildcard(value) || value.contains('/') {
            return None;
        }
        text.extend([before, value]);
        level = rest;
    }
    Some(text + level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_a_wildcard_or_a_separator_gains_nothing() {
        let filled =
            |effect, name| Some(Rule::new(effect, "%u/%c/x-%u%").unwrap().filled(Some(name), Some("%u"))?.filter);
        assert_eq!(filled(Effect::Both, "ann").as_deref(), Some("ann/%u/x-ann%"));
        for name in ["+", "#", "a/b", "", "$SYS", "!system"] {
            assert_eq!((filled(Effect::Both, name), filled(Effect::Deny, name).as_deref()), (None, Some("#")));
        }
    }
}
