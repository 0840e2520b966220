//! Permissions that contain the claims of a token or the name of a device, such as `order.{sub}.*`.
//!
//! **Invariant:** a claim stays data. It is inserted after the entry was parsed, and contains no character that ends a
//! claim. So different claims give permissions without a common key.

use broky_delivery::is_system_key;
use broky_host::permission::{Entry, Permission};
use serde_json::{Map, Value};

use super::topics::{Effect, Rule};

const CLAIM_BYTES_MAX: usize = 255;
/// The most entries that one template can give, when its claims are lists.
const ENTRIES_MAX: usize = 1_024;
/// The wildcards of patterns, the separator of topics, and the start of the broker's own keys.
const RESERVED: &str = "*?\\/!";
/// The other usual separators of keys. A claim may have one if the entries around it do not use it.
const SEPARATORS: &str = ".:";

pub(super) type Claims = Map<String, Value>;

/// The lists of one table, as the access file has them.
#[derive(Debug)]
pub(super) struct Lists<'a> {
    pub(super) push: &'a [String],
    pub(super) subscribe: &'a [String],
    pub(super) groups: &'a [String],
    /// `read`, `write` and `deny`.
    pub(super) topics: [&'a [String]; 3],
}

/// The parsed lists of one table.
#[derive(Debug)]
pub(super) struct Templates {
    all: Vec<(Use, Template)>,
    /// The characters that no claim may contain: in keys, and in the names of groups.
    reserved_in_keys: String,
    reserved_in_groups: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Use {
    Push,
    Subscribe,
    Groups,
    Topics(Effect),
}

#[derive(Debug)]
struct Template {
    head: String,
    /// The name of each claim, and the text after it.
    claims: Vec<(String, String)>,
    is_prefix: bool,
}

impl Templates {
    /// `others` are the entries of all tables that name keys. A claim must not reach into them with a separator.
    pub(super) fn parse(lists: &Lists<'_>, others: &[String]) -> Result<Self, String> {
        let mut all = Vec::new();
        for (of, list) in [(Use::Push, lists.push), (Use::Subscribe, lists.subscribe), (Use::Groups, lists.groups)] {
            for text in Permission::parse(list)?.to_texts() {
                all.push((of, Template::parse(&text, text.ends_with('*'))?));
            }
        }
        for Rule { effect, filter } in Rule::of_lists(lists.topics)? {
            all.push((Use::Topics(effect), Template::parse(&filter, false)?));
        }
        let reserved_in_keys = reserved_by(all.iter().filter(|(of, _)| *of != Use::Groups), others);
        let reserved_in_groups = reserved_by(all.iter().filter(|(of, _)| *of == Use::Groups), &[]) + SEPARATORS;
        Ok(Self { all, reserved_in_keys, reserved_in_groups })
    }

    /// The names of the claims that the lists use.
    pub(super) fn claims(&self) -> impl Iterator<Item = &str> {
        self.all.iter().flat_map(|(_, template)| &template.claims).map(|(name, _)| name.as_str())
    }

    /// The permissions `push`, `subscribe` and `groups` for these claims. The error does not quote their values.
    pub(super) fn fill(&self, claims: &Claims) -> Result<[Permission; 3], String> {
        let [mut push, mut subscribe, mut groups] = <[Permission; 3]>::default();
        for (of, template) in &self.all {
            let reserved = match of {
                Use::Push | Use::Subscribe => self.reserved_in_keys.clone(),
                Use::Groups => self.reserved_in_groups.clone(),
                Use::Topics(_) => format!("{}+#", self.reserved_in_keys),
            };
            for text in template.fill(claims, &reserved, *of == Use::Topics(Effect::Deny))? {
                match *of {
                    Use::Push => push.0.push(entry(text, template.is_prefix)),
                    Use::Subscribe => subscribe.0.push(entry(text, template.is_prefix)),
                    Use::Groups => groups.0.push(entry(text, template.is_prefix)),
                    Use::Topics(_) if text.starts_with('$') && template.head.is_empty() => {
                        return Err("the token's claims would name a topic that begins with $".to_owned());
                    }
                    Use::Topics(effect) => Rule { effect, filter: text }.apply(&mut push, &mut subscribe),
                }
            }
        }
        Ok([push, subscribe, groups])
    }

    /// A permission that includes the groups that any token may use.
    pub(super) fn widest_groups(&self) -> Permission {
        let of_groups = self.all.iter().filter(|(of, _)| *of == Use::Groups);
        Permission(of_groups.map(|(_, it)| entry(it.head.clone(), it.is_prefix || !it.claims.is_empty())).collect())
    }

    /// A permission that includes the keys that any token may push.
    pub(super) fn widest_push(&self) -> Permission {
        let widest = |(of, it): &(Use, Template)| match of {
            Use::Push => Some(entry(it.head.clone(), it.is_prefix || !it.claims.is_empty())),
            Use::Topics(Effect::Write | Effect::Both) => {
                let marked = it.claims.iter().fold(it.head.clone(), |text, (_, after)| format!("{text}{{{after}"));
                let levels = marked.split('/').map(|level| if level.contains('{') { "+" } else { level });
                Some(Entry::Allowed(levels.collect::<Vec<_>>().join("/")))
            }
            Use::Subscribe | Use::Groups | Use::Topics(Effect::Read | Effect::Deny) => None,
        };
        Permission(self.all.iter().filter_map(widest).collect())
    }
}

/// The characters that follow a claim in some entry, and the separators that these entries or others with their beginning use. A
/// claim at the start of an entry may have no separator at all.
fn reserved_by<'a>(entries: impl Iterator<Item = &'a (Use, Template)>, others: &[String]) -> String {
    let mut reserved = RESERVED.to_owned();
    for (_, Template { head, claims, .. }) in entries {
        let neighbours = others.iter().filter(|other| !claims.is_empty() && may_begin_with(other, head));
        // Every second piece is the name of a claim.
        let literals: Vec<_> = neighbours
            .flat_map(|other| other.split(['{', '}']).step_by(2))
            .chain(claims.iter().map(|(_, after)| after.as_str()))
            .chain([head.as_str()])
            .collect();
        let is_used =
            |it: &char| head.is_empty() && !claims.is_empty() || literals.iter().any(|text| text.contains(*it));
        let ends = claims.iter().filter_map(|(_, after)| after.chars().next());
        for character in SEPARATORS.chars().filter(is_used).chain(ends) {
            if !reserved.contains(character) {
                reserved.push(character);
            }
        }
    }
    reserved
}

/// Whether an entry of the access file can name a key with this beginning.
fn may_begin_with(entry: &str, beginning: &str) -> bool {
    let literal = entry.split(['{', '*', '+', '#']).next().unwrap_or(entry);
    literal.starts_with(beginning) || literal.len() < entry.len() && beginning.starts_with(literal)
}

impl Template {
    fn parse(text: &str, is_prefix: bool) -> Result<Self, String> {
        let mut pieces = text.strip_suffix('*').filter(|_| is_prefix).unwrap_or(text).split('{').peekable();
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

    /// One text for each value of the claims. An unfit item of a list gives none, but a denial must not lose one.
    fn fill(&self, claims: &Claims, reserved: &str, is_denial: bool) -> Result<Vec<String>, String> {
        let mut texts = vec![self.head.clone()];
        for (name, after) in &self.claims {
            let checked = |value: &Value| {
                let text = text_of(name, value)?;
                if text.contains(|it: char| it.is_control() || reserved.contains(it)) {
                    return Err(format!("the token's claim {name} has a control character, or one of {reserved}"));
                }
                Ok(text)
            };
            let values: Vec<_> = match required(claims, name)? {
                Value::Array(items) if is_denial => items.iter().map(checked).collect::<Result<_, _>>()?,
                Value::Array(items) => items.iter().filter_map(|item| checked(item).ok()).collect(),
                single => vec![checked(single)?],
            };
            if texts.len() * values.len() > ENTRIES_MAX {
                return Err(format!("the token's claim {name} gives more than {ENTRIES_MAX} permissions"));
            }
            texts =
                texts.iter().flat_map(|text| values.iter().map(move |value| format!("{text}{value}{after}"))).collect();
        }
        if texts.iter().any(|text| is_system_key(text.as_bytes())) && !is_system_key(self.head.as_bytes()) {
            return Err("the token's claims would name a key of the broker itself".to_owned());
        }
        Ok(texts)
    }
}

/// A claim as a text.
pub(super) fn claim(claims: &Claims, name: &str) -> Result<String, String> {
    text_of(name, required(claims, name)?)
}

/// The claim with this name. Otherwise a dot separates an object from a claim in it. Names can have dots themselves, as in
/// `kubernetes.io.namespace`.
pub(super) fn find<'a>(claims: &'a Claims, name: &str) -> Option<&'a Value> {
    let nested = |(at, _)| find(claims.get(name.get(..at)?)?.as_object()?, name.get(at + 1..)?);
    claims.get(name).or_else(|| name.rmatch_indices('.').find_map(nested))
}

fn required<'a>(claims: &'a Claims, name: &str) -> Result<&'a Value, String> {
    find(claims, name).ok_or_else(|| format!("the token lacks the claim {name}"))
}

fn text_of(name: &str, value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) if (1..=CLAIM_BYTES_MAX).contains(&text.len()) => Ok(text.clone()),
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        _ => Err(format!("the token's claim {name} must be a whole number, or a text of 1 to {CLAIM_BYTES_MAX} bytes")),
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

    const NONE: Lists<'static> = Lists { push: &[], subscribe: &[], groups: &[], topics: [&[]; 3] };

    fn fill(template: &str, sub: impl Into<Value>) -> Result<Permission, String> {
        let templates = Templates::parse(
            &Lists { push: &[template.to_owned()], ..NONE },
            &["u/{id}.private".to_owned(), "own/{a.b}".to_owned()],
        )?;
        templates.fill(&Claims::from_iter([("sub".to_owned(), sub.into())])).map(|[push, ..]| push)
    }

    #[test]
    fn claim_is_inserted_as_it_is() {
        assert_eq!(fill("order.{sub}.*", "auth0|a-{sub}").unwrap().to_texts(), ["order.auth0|a-{sub}.*"]);
        assert_eq!(fill("{sub}", 17).unwrap().to_texts(), ["17"]);
    }

    #[test]
    fn claim_that_could_widen_a_permission_is_refused() {
        for sub in json!(["*", "a?", "a.b", "a/b", "a\0", "!system", "a-b", "", "x".repeat(256), null, 1.5])
            .as_array()
            .unwrap()
        {
            assert!(fill("{sub}-*", sub.clone()).unwrap_err().contains("claim sub"), "{sub}");
        }
        assert!(fill("!{sub}/*", "system").unwrap_err().contains("broker itself"));
    }

    #[test]
    fn claim_may_have_the_separators_that_its_neighbours_do_not_use() {
        assert_eq!(fill("own/{sub}/*", "system:a.b").unwrap().to_texts(), ["own/system:a.b/*"]);
        assert_eq!(fill("own.{sub}", "f:1").unwrap().to_texts(), ["own.f:1"]);
        for (template, sub) in [
            ("own.{sub}", "a.b"),
            ("own:{sub}/*", "a:b"),
            ("{sub}/*", "a.b"),
            ("own.{sub}", "a/b"),
            ("u/{sub}", "17.private"),
        ] {
            fill(template, sub).unwrap_err();
        }
    }

    #[test]
    fn nested_claims_and_lists_fill_a_template() {
        let fill = |lists: &Lists<'_>, claims: Value| Templates::parse(lists, &[])?.fill(claims.as_object().unwrap());
        let claims = json!({"kubernetes.io": {"namespace": "shop"}, "teams": ["a", "b/c", "+", {}, 7]});
        let list = ["{kubernetes.io.namespace}/{teams}/#".to_owned()];
        let [_, subscribe, _] = fill(&Lists { topics: [&list, &[], &[]], ..NONE }, claims.clone()).unwrap();
        assert_eq!(subscribe.to_texts(), ["*+shop/a/#", "*+shop/7/#"]);
        assert!(fill(&Lists { topics: [&[], &[], &list], ..NONE }, claims).unwrap_err().contains("claim teams"));
        let many = json!({"a": (0..40).collect::<Vec<_>>()});
        assert!(fill(&Lists { push: &["k/{a}/{a}".to_owned()], ..NONE }, many).unwrap_err().contains("more than"));
    }

    #[test]
    fn claim_without_a_clear_end_is_a_mistake_of_the_file() {
        for template in ["a.{sub}*", "{sub}{sub}", "{sub}x", "{sub", "sub}", "{}", "{{sub}}", "*.{sub}"] {
            assert!(fill(template, "a").unwrap_err().starts_with(&format!("{template:?}")), "{template}");
        }
    }

    proptest! {
        #[test]
        fn no_subject_reaches_the_keys_of_another(one in "[a_.:*]{1,3}", other in "[a_.:*]{1,3}", end in "[_.:/]") {
            let template = format!("k.{{sub}}{end}*");
            if let (Ok(permission), Ok(_)) = (fill(&template, one.clone()), fill(&template, other.clone())) {
                prop_assert_eq!(permission.allows(format!("k.{other}{end}a").as_bytes()), one == other);
            }
        }
    }
}
