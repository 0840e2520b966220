//! Permissions that contain the claims of a token, such as `order.{sub}.*`.
//!
//! **Invariant:** a claim stays data. It is inserted after the entry was parsed, and contains no character that ends a
//! claim. So different claims give permissions without a common key.

use broky_delivery::is_system_key;
use serde_json::{Map, Value};

use crate::access::permission::{Entry, Permission};

const CLAIM_BYTES_MAX: usize = 255;
/// The wildcards of patterns, the usual separators of keys, and the start of the broker's own keys.
const RESERVED: &str = "*?\\./:!";

pub(super) type Claims = Map<String, Value>;

/// The lists `push`, `subscribe` and `groups` of one table.
#[derive(Debug)]
pub(super) struct Templates {
    lists: [Vec<Template>; 3],
    /// The characters that no claim may contain: [`RESERVED`], and those that follow a claim in some entry.
    reserved: String,
}

#[derive(Debug)]
struct Template {
    head: String,
    /// The name of each claim, and the text after it.
    claims: Vec<(String, String)>,
    is_prefix: bool,
}

impl Templates {
    pub(super) fn parse(lists: [&[String]; 3]) -> Result<Self, String> {
        let parse = |list: &[String]| {
            Permission::parse(list)?.to_texts().iter().map(|it| Template::parse(it)).collect::<Result<Vec<_>, _>>()
        };
        let [push, subscribe, groups] = lists.map(parse);
        let lists = [push?, subscribe?, groups?];
        let ends = lists.iter().flatten().flat_map(|it| &it.claims).filter_map(|(_, after)| after.chars().next());
        let reserved = RESERVED.chars().chain(ends.filter(|it| !RESERVED.contains(*it))).collect();
        Ok(Self { lists, reserved })
    }

    /// The permissions of a token with these claims. The error does not quote their values.
    pub(super) fn fill(&self, claims: &Claims) -> Result<[Permission; 3], String> {
        let fill = |list: &Vec<Template>| {
            list.iter().map(|it| it.fill(claims, &self.reserved)).collect::<Result<_, _>>().map(Permission)
        };
        let [push, subscribe, groups] = self.lists.each_ref().map(fill);
        Ok([push?, subscribe?, groups?])
    }

    /// A permission that includes the keys that any token may push.
    pub(super) fn widest_push(&self) -> Permission {
        let [push, ..] = &self.lists;
        Permission(push.iter().map(|it| entry(it.head.clone(), it.is_prefix || !it.claims.is_empty())).collect())
    }
}

impl Template {
    fn parse(text: &str) -> Result<Self, String> {
        let is_prefix = text.ends_with('*');
        let mut pieces = text.trim_end_matches('*').split('{').peekable();
        let unpaired = || format!("{text:?} must have each claim in one pair of braces, such as {{sub}}");
        let head = pieces.next().filter(|head| !head.contains('}')).ok_or_else(unpaired)?.to_owned();
        let mut claims = Vec::new();
        while let Some(piece) = pieces.next() {
            let (name, after) = piece
                .split_once('}')
                .filter(|(name, after)| !name.is_empty() && !after.contains('}'))
                .ok_or_else(unpaired)?;
            let is_last = after.is_empty() && !is_prefix && pieces.peek().is_none();
            if !is_last && after.chars().next().is_none_or(char::is_alphanumeric) {
                return Err(format!(
                    "{text:?} needs a separator after {{{name}}}, or the claim 1 would include the claim 12"
                ));
            }
            claims.push((name.to_owned(), after.to_owned()));
        }
        Ok(Self { head, claims, is_prefix })
    }

    fn fill(&self, claims: &Claims, reserved: &str) -> Result<Entry, String> {
        let mut text = self.head.clone();
        for (name, after) in &self.claims {
            let value = claim(claims, name)?;
            if value.contains(|it: char| it.is_control() || reserved.contains(it)) {
                return Err(format!("the token's claim {name} has a control character, or one of {reserved}"));
            }
            text.extend([&value, after].map(String::as_str));
        }
        if is_system_key(text.as_bytes()) && !is_system_key(self.head.as_bytes()) {
            return Err("the token's claims would name a key of the broker itself".to_owned());
        }
        Ok(entry(text, self.is_prefix))
    }
}

/// A claim as a text.
pub(super) fn claim(claims: &Claims, name: &str) -> Result<String, String> {
    match claims.get(name) {
        Some(Value::String(text)) if (1..=CLAIM_BYTES_MAX).contains(&text.len()) => Ok(text.clone()),
        Some(Value::Number(number)) if !number.is_f64() => Ok(number.to_string()),
        Some(_) => {
            Err(format!("the token's claim {name} must be a whole number, or a text of 1 to {CLAIM_BYTES_MAX} bytes"))
        }
        None => Err(format!("the token lacks the claim {name}")),
    }
}

fn entry(text: String, is_prefix: bool) -> Entry {
    if is_prefix { Entry::Prefix(text.into()) } else { Entry::Exact(text.into()) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn fill(template: &str, sub: impl Into<Value>) -> Result<Permission, String> {
        let templates = Templates::parse([&[template.to_owned()], &[], &[]])?;
        templates.fill(&Claims::from_iter([("sub".to_owned(), sub.into())])).map(|[push, ..]| push)
    }

    #[test]
    fn claim_is_inserted_as_it_is() {
        assert_eq!(fill("order.{sub}.*", "auth0|a-{sub}").unwrap().to_texts(), ["order.auth0|a-{sub}.*"]);
        assert_eq!(fill("{sub}", 17).unwrap().to_texts(), ["17"]);
    }

    #[test]
    fn claim_that_could_widen_a_permission_is_refused() {
        for sub in json!(["*", "a?", "a.b", "a/b", "a\0", "!system", "a-b", "", "x".repeat(256), ["a"], null, 1.5])
            .as_array()
            .unwrap()
        {
            assert!(fill("{sub}-*", sub.clone()).unwrap_err().contains("claim sub"), "{sub}");
        }
        assert!(fill("!{sub}/*", "system").unwrap_err().contains("broker itself"));
    }

    #[test]
    fn claim_without_a_clear_end_is_a_mistake_of_the_file() {
        for template in ["a.{sub}*", "{sub}{sub}", "{sub}x", "{sub", "sub}", "{}", "{{sub}}", "*.{sub}"] {
            assert!(fill(template, "a").unwrap_err().starts_with(&format!("{template:?}")), "{template}");
        }
    }

    proptest! {
        #[test]
        fn no_subject_reaches_the_keys_of_another(one in "[a_.*]{1,3}", other in "[a_.*]{1,3}", end in "[_.]") {
            let template = format!("k.{{sub}}{end}*");
            if let (Ok(permission), Ok(_)) = (fill(&template, one.clone()), fill(&template, other.clone())) {
                prop_assert_eq!(permission.allows(format!("k.{other}{end}a").as_bytes()), one == other);
            }
        }
    }
}
