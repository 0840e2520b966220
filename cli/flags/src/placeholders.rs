//! Parses the template of `sub --format '%k %p\n'`. Placeholders such as `%k` stand for message fields.

/// A text with placeholders for fields of a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Template(pub Vec<Part>);

/// A literal text, or the placeholder for one field.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Part {
    Text(String),
    Key,
    Payload,
    Partition,
    Headers,
    Time,
    VBucket,
    Offset,
    Attempt,
}

impl Template {
    /// Parses a template.
    ///
    /// # Errors
    /// When the template has an unknown field or escape. The error is a text for the user.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut characters = text.chars();
        while let Some(character) = characters.next() {
            let part = match character {
                '%' => match characters.next() {
                    Some('%') => Part::Text('%'.into()),
                    Some('k') => Part::Key,
                    Some('p') => Part::Payload,
                    Some('P') => Part::Partition,
                    Some('h') => Part::Headers,
                    Some('t') => Part::Time,
                    Some('v') => Part::VBucket,
                    Some('a') => Part::Attempt,
                    Some('o') => Part::Offset,
                    Some(other) => return Err(format!("there is no field %{other}; for a percent sign, write %%")),
                    None => return Err("a % at the end names no field; for a percent sign, write %%".to_owned()),
                },
                '\\' => Part::Text(match characters.next() {
                    Some('n') => '\n'.into(),
                    Some('t') => '\t'.into(),
                    Some('r') => '\r'.into(),
                    Some('0') => '\0'.into(),
                    Some('\\') => '\\'.into(),
                    Some(other) => return Err(format!("there is no escape \\{other}")),
                    None => return Err("a \\ at the end escapes nothing".to_owned()),
                }),
                other => Part::Text(other.into()),
            };
            match (parts.last_mut(), part) {
                (Some(Part::Text(text)), Part::Text(more)) => text.push_str(&more),
                (_, part) => parts.push(part),
            }
        }
        Ok(Self(parts))
    }

    /// Whether the template prints the vbucket and the offset, which together identify a message.
    pub fn has_id(&self) -> bool {
        self.0.contains(&Part::VBucket) && self.0.contains(&Part::Offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_is_text_fields_and_escapes() {
        let parts = Template::parse(r"%k: 100%%\t%p\n").unwrap().0;
        let text = |text: &str| Part::Text(text.to_owned());
        assert_eq!(parts, [Part::Key, text(": 100%\t"), Part::Payload, text("\n")]);
        for bad in ["%x", "50%", r"%p\", r"%p\q"] {
            assert!(Template::parse(bad).is_err(), "{bad}");
        }
    }
}
