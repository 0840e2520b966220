//! Replaces names, such as those of readers and keys, with numbers. This gives the checker's records a small, fixed
//! size.
//!
//! The number of a name depends on the order in which the checker reads the history files. The verdict must not depend
//! on this order. So no decision depends on which of two numbers is greater, and reports show the names.

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        pub(crate) struct $name(pub(crate) $inner);
    };
}

number! {
    ClusterNo(u16)
}
number! {
    ReaderNo(u32)
}
number! {
    GroupNo(u32)
}
number! {
    /// Identifies one member of a consumer group, from its join until it leaves.
    MemberNo(u32)
}
number! {
    KeyNo(u32)
}
number! {
    FilterNo(u32)
}

/// Names and their numbers. The first new name gets the number 0, and the next new name gets 1.
#[derive(Default, Debug)]
pub(crate) struct Names {
    numbers: FxHashMap<String, u32>,
    names: Vec<String>,
}

impl Names {
    /// The number of a name. A new name gets the next free number. `None` if the name is new and there are already
    /// `names_max` names.
    pub(crate) fn number(&mut self, name: &str, names_max: usize) -> Option<u32> {
        if let Some(number) = self.numbers.get(name) {
            return Some(*number);
        }
        if self.names.len() >= names_max {
            return None;
        }
        let number = u32::try_from(self.names.len()).ok()?;
        self.names.push(name.to_owned());
        self.numbers.insert(name.to_owned(), number);
        Some(number)
    }

    pub(crate) fn find(&self, name: &str) -> Option<u32> {
        self.numbers.get(name).copied()
    }

    pub(crate) fn name(&self, number: u32) -> &str {
        usize::try_from(number).ok().and_then(|number| self.names.get(number)).map_or("?", String::as_str)
    }
}
