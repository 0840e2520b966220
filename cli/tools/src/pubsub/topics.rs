//! Maps the topics of `pubmsg` and `submsg` to message keys, and applies the `--static` list of allowed topics.
//!
//! A topic's key is `--prefix` plus the topic's name. So `submsg` can read all topics with one pattern, without getting
//! the broker's other messages. With an empty prefix, every key is a topic.

use std::collections::BTreeSet;
use std::path::Path;

use broky_flags::pubsub::TopicArgs;
use broky_shell::exit::{NO_INPUT, fail};
use broky_shell::text::cells::{trim, unquote};
use broky_shell::text::read_file;
use bytes::Bytes;

/// A topic for tests. It is allowed even if the `--static` file does not list it.
const TEST_TOPIC: &str = "baf-test";

/// Maps topic names to message keys, and limits the names to the `--static` list if there is one.
#[derive(Debug)]
pub(crate) struct Topics {
    prefix: String,
    /// The allowed topics, from the `--static` file. `None` allows all topics.
    known: Option<BTreeSet<String>>,
}

/// The messages that `submsg` reads.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Selection {
    pub(crate) patterns: Vec<Bytes>,
    /// Keys that match a pattern, but that `submsg` skips.
    pub(crate) excluded: BTreeSet<Vec<u8>>,
}

impl Topics {
    /// Reads the list of `--static`, if there is one.
    pub(crate) fn open(args: &TopicArgs) -> anyhow::Result<Self> {
        let names = args.list.as_deref().map(|path| parse_list(&read_file(path)?, path)).transpose()?;
        Ok(Self::new(&args.prefix, names))
    }

    fn new(prefix: &str, names: Option<Vec<String>>) -> Self {
        let known = names.map(|names| names.into_iter().chain([TEST_TOPIC.to_owned()]).collect());
        Self { prefix: prefix.to_owned(), known }
    }

    /// The message key for a topic.
    ///
    /// # Errors
    /// When a `--static` list does not contain the topic, or the name is invalid. A name is invalid if it is empty,
    /// contains a comma or newline, or has surrounding whitespace. `submsg` could not select such a name in its
    /// comma-separated list.
    pub(crate) fn key(&self, topic: &str) -> Result<String, &'static str> {
        if topic.is_empty() || topic.trim() != topic || topic.contains([',', '\n']) {
            return Err("a name is not empty, and has no comma and no blanks around it");
        }
        match &self.known {
            Some(known) if !known.contains(topic) => Err("it is not in the list of --static"),
            Some(_) | None => Ok(format!("{}{topic}", self.prefix)),
        }
    }

    /// Selects the topics in `lists`, or all others if `is_excluding` is true. Each list has names that are separated
    /// by commas. Returns `None` when no topic is left.
    pub(crate) fn select(&self, lists: &[String], is_excluding: bool) -> Option<Selection> {
        let names = lists.iter().flat_map(|list| list.split(',')).map(str::trim);
        let keys: BTreeSet<String> = names.filter_map(|name| self.key(name).ok()).collect();
        let patterns: Vec<_> = match &self.known {
            _ if !is_excluding && !lists.is_empty() => keys.iter().map(|key| escape(key).into()).collect(),
            None => {
                let all = format!("{}*", escape(&self.prefix)).into();
                let excluded = keys.into_iter().map(String::into_bytes).collect();
                return Some(Selection { patterns: vec![all], excluded });
            }
            Some(known) => {
                let all = known.iter().filter_map(|topic| self.key(topic).ok());
                all.filter(|key| !keys.contains(key)).map(|key| escape(&key).into()).collect()
            }
        };
        (!patterns.is_empty()).then(|| Selection { patterns, excluded: BTreeSet::new() })
    }
}

/// The topics in the text of a `--static` file. Skips comments and blank lines, and removes quotes.
fn parse_list(text: &[u8], path: &Path) -> anyhow::Result<Vec<String>> {
    let lines = text.split(|byte| *byte == b'\n').map(trim).zip(1_u64..);
    let name = |(line, number): (&[u8], u64)| {
        String::from_utf8(unquote(line).unwrap_or(line.into()).into_owned()).map_err(|_| {
            fail(NO_INPUT, format!("{}: line {number} is not UTF-8; save the file as UTF-8", path.display()))
        })
    };
    lines.filter(|(line, _)| !line.starts_with(b"#") && !line.is_empty()).map(name).collect()
}

/// Escapes the wildcards in a text, so that a pattern matches the text literally.
fn escape(text: &str) -> String {
    text.replace('\\', r"\\").replace('*', r"\*").replace('?', r"\?")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(topics: &Topics, lists: &[&str], is_excluding: bool) -> Option<(Vec<String>, Vec<String>)> {
        let lists: Vec<_> = lists.iter().map(|list| (*list).to_owned()).collect();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let Selection { patterns, excluded } = topics.select(&lists, is_excluding)?;
        Some((patterns.iter().map(|it| text(it)).collect(), excluded.iter().map(|it| text(it)).collect()))
    }

    fn owned(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    /// `submsg` reads all topics, or only those listed as `a,b` or `a b`.
    ///
    /// With `--exclude`, it reads all topics except the listed ones.
    #[test]
    fn lists_have_commas_or_blanks_and_empty_names_are_skipped() {
        let topics = Topics::new("baf.", None);
        let a_and_b = Some((owned(&["baf.a", "baf.b"]), Vec::new()));
        assert_eq!(select(&topics, &[" a , ,b,"], false), a_and_b);
        assert_eq!(select(&topics, &["b", "a"], false), a_and_b);
        assert_eq!(select(&topics, &[], false), Some((owned(&["baf.*"]), Vec::new())));
        assert_eq!(select(&topics, &["a, b"], true), Some((owned(&["baf.*"]), owned(&["baf.a", "baf.b"]))));
        assert_eq!(select(&topics, &[" ,"], false), None);
        assert_eq!(select(&topics, &["a*"], false), Some((owned(&["baf.a\\*"]), Vec::new())));
    }

    /// The rules for topic names:
    ///
    /// - `submsg` ignores unknown topic names, and fails if no name is valid.
    /// - `--exclude` selects all topics except the listed ones.
    /// - A static list can declare the topics. The topic `baf-test` always exists.
    #[test]
    fn static_list_limits_the_topics_and_has_a_test_topic() {
        let topics = Topics::new("baf.", parse_list(b"# ours\n\n news \nweather\n", Path::new("list")).ok());
        assert_eq!(topics.key("news").as_deref(), Ok("baf.news"));
        assert_eq!(topics.key("baf-test").as_deref(), Ok("baf.baf-test"));
        assert!(topics.key("sport").is_err());
        assert_eq!(select(&topics, &["news,sport"], false), Some((owned(&["baf.news"]), Vec::new())));
        assert_eq!(select(&topics, &["sport"], false), None);
        assert_eq!(
            select(&topics, &[], false),
            Some((owned(&["baf.baf-test", "baf.news", "baf.weather"]), Vec::new()))
        );
        assert_eq!(select(&topics, &["news"], true), Some((owned(&["baf.baf-test", "baf.weather"]), Vec::new())));
        assert_eq!(select(&topics, &["news,weather,baf-test"], true), None);
    }

    #[test]
    fn name_that_submsg_cannot_select_does_not_exist() {
        let topics = Topics::new("", None);
        assert_eq!(topics.key("orders.eu").as_deref(), Ok("orders.eu"));
        for name in ["", " a", "a,b", "a\nb"] {
            assert!(topics.key(name).is_err(), "{name:?}");
        }
    }
}
