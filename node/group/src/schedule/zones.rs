//! The time zones of cron expressions. This crate reads no file, so the node supplies their rules.

use std::sync::Arc;

use jiff::tz::TimeZone;

/// A database of time zones. Its rules can change between two calls.
pub trait ZoneRules: Send + Sync {
    /// The zone with a name in any letter case. The result has the database's spelling of that name.
    fn find(&self, name: &str) -> Option<TimeZone>;
    /// Whether the database has a zone. Each group asks for all its zones once a second.
    fn contains(&self, name: &str) -> bool {
        self.find(name).is_some()
    }
}

/// The time zones that a node knows. The default has only UTC.
#[derive(Clone, Default)]
pub struct Zones(Option<Arc<dyn ZoneRules>>);

impl Zones {
    /// UTC, and the zones of a database.
    #[must_use]
    pub fn new(rules: Arc<dyn ZoneRules>) -> Self {
        Self(Some(rules))
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.as_ref().is_some_and(|rules| rules.contains(name)) || self.find(name).is_some()
    }

    /// An empty name stands for UTC.
    pub(crate) fn find(&self, name: &str) -> Option<TimeZone> {
        if name.is_empty() || name.eq_ignore_ascii_case("UTC") {
            return Some(TimeZone::UTC);
        }
        self.0.as_ref()?.find(name)
    }
}
