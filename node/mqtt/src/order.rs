//! Lets several topics share a key_partition, so that their messages keep their order.
//!
//! A retained message always has its own key_partition, or a topic could have several values.

use std::str::FromStr;

use broky_proto::topic::{is_filter, matches};

const SPARKPLUG: &str = "spBv1.0/";

/// A filter that ends with `/#`. Its topics share a key_partition if they have the same levels before that end.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OrderFilter(String);

impl FromStr for OrderFilter {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if is_filter(text) && text.ends_with("/#") {
            Ok(Self(text.to_owned()))
        } else {
            Err("give an MQTT filter that ends with /#, such as plant/+/#")
        }
    }
}

/// The key_partition of the messages to a topic that are not retained. Empty when the topic has its own.
pub(crate) fn partition_of(filters: &[OrderFilter], topic: &str) -> String {
    if let Some(OrderFilter(filter)) = filters.iter().find(|it| matches(&it.0, topic.as_bytes())) {
        return topic.split('/').take(filter.matches('/').count()).collect::<Vec<_>>().join("/");
    }
    // A topic of Sparkplug is `spBv1.0/GROUP/TYPE/EDGE_NODE`, with an optional device.
    let Some(mut levels) = topic.strip_prefix(SPARKPLUG).map(|rest| rest.split('/')) else { return String::new() };
    levels.next().zip(levels.nth(1)).map(|(group, node)| format!("{SPARKPLUG}{group}/{node}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_of_an_edge_node_or_a_filter_share_their_partition() {
        let filters = ["plant/+/#".parse().unwrap()];
        for (topic, expected) in [
            ("spBv1.0/g/NBIRTH/edge", "spBv1.0/g/edge"),
            ("spBv1.0/g/DDATA/edge/pump", "spBv1.0/g/edge"),
            ("spBv1.0/STATE/host", ""),
            ("plant/7", "plant/7"),
            ("plant/7/a/b", "plant/7"),
            ("plant", ""),
        ] {
            assert_eq!(partition_of(&filters, topic), expected, "{topic}");
        }
        assert!(["#", "a/+", "a#/#", ""].iter().all(|wrong| wrong.parse::<OrderFilter>().is_err()));
    }
}
