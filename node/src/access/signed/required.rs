//! The setting `require`: the values that the claims of a token must have.

use serde_json::Value;

/// The alternatives for one claim.
#[derive(Debug)]
pub(super) struct Requirement(Vec<Wanted>);

#[derive(Debug)]
enum Wanted {
    /// The claim has this value, or is a list that contains it.
    Value(Value),
    /// `{ has = "a b" }`: the claim has all of these words. OAuth separates its scopes with spaces (RFC 9068, section 2.2.3).
    Words(Vec<String>),
}

impl Requirement {
    pub(super) fn parse(claim: &str, stated: &Value) -> Result<Self, String> {
        items_of(stated).iter().map(Wanted::parse).collect::<Option<_>>().map(Self).ok_or_else(|| {
            format!(
                "require: {claim} needs a value or a list, or {{ has = \"WORD\" }}; put the name of a nested claim in quotes"
            )
        })
    }

    pub(super) fn is_met_by(&self, claim: &Value) -> bool {
        self.0.iter().any(|wanted| match wanted {
            Wanted::Value(value) => items_of(claim).contains(value),
            Wanted::Words(words) => words.iter().all(|word| has_word(claim, word)),
        })
    }

    /// A claim that meets the first alternative.
    pub(super) fn example(&self) -> Option<Value> {
        self.0.first().map(|wanted| match wanted {
            Wanted::Value(value) => value.clone(),
            Wanted::Words(words) => words.join(" ").into(),
        })
    }
}

impl Wanted {
    fn parse(stated: &Value) -> Option<Self> {
        let Some(table) = stated.as_object() else {
            return (!stated.is_array()).then(|| Self::Value(stated.clone()));
        };
        let words: Vec<_> = table.get("has")?.as_str()?.split_ascii_whitespace().map(str::to_owned).collect();
        (table.len() == 1 && !words.is_empty()).then_some(Self::Words(words))
    }
}

/// The items of a list stay whole, because the role "not admin" must not count as "admin".
fn has_word(claim: &Value, word: &str) -> bool {
    match claim.as_str() {
        Some(text) => text.split(' ').any(|it| it == word),
        None => items_of(claim).iter().any(|it| it.as_str() == Some(word)),
    }
}

fn items_of(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_has_splits_a_claim_into_words() {
        for (stated, claim, is_met) in [
            (json!("write"), json!("openid write"), false),
            (json!({"has": "write"}), json!("openid write"), true),
            (json!({"has": "write"}), json!("openid write:own"), false),
            (json!({"has": "write"}), json!(["never write"]), false),
            (json!({"has": "read write"}), json!(["write", "read"]), true),
            (json!({"has": "read write"}), json!("write"), false),
            (json!([{"has": "admin"}, {"has": "write"}]), json!("openid write"), true),
        ] {
            let requirement = Requirement::parse("scope", &stated).unwrap();
            assert_eq!(requirement.is_met_by(&claim), is_met, "{stated} and {claim}");
            assert!(requirement.is_met_by(&requirement.example().unwrap()), "{stated}");
        }
    }

    #[test]
    fn other_tables_are_rejected() {
        for stated in [json!({"has": " "}), json!({"has": ["a"]}), json!({"has": "a", "b": 1}), json!({"roles": "a"})] {
            assert!(Requirement::parse("scope", &stated).is_err(), "{stated}");
        }
    }
}
