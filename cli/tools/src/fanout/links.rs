//! Reads the addresses of Kafka brokers from the environment variables that Docker sets for linked containers. The
//! variable is `KAFKA_PORT_9092_TCP_ADDR` for a container `kafka`, `KAFKA_1_PORT_9092_TCP_ADDR` for `kafka_1`, and so
//! on. The same name with `_PORT` in place of `_ADDR` gives the port.

use std::collections::BTreeMap;
use std::ffi::OsString;

use broky_shell::exit::{CONFIG, fail};
use broky_shell::units::parse_host_port;

/// Returns the addresses of all linked Kafka brokers. An empty variable counts as unset.
///
/// # Errors
/// When two variables do not form an address.
pub(crate) fn brokers(variables: impl Iterator<Item = (OsString, OsString)>) -> anyhow::Result<Vec<String>> {
    let text = |text: OsString| text.to_string_lossy().trim().to_owned();
    let variables: BTreeMap<_, _> =
        variables.map(|(name, value)| (text(name), text(value))).filter(|(_, value)| !value.is_empty()).collect();
    let read = |(name, host): (&String, &String)| {
        let link = name.strip_prefix("KAFKA_")?.strip_suffix("PORT_9092_TCP_ADDR")?;
        let is_link = link.is_empty() || link.strip_suffix('_')?.bytes().all(|byte| byte.is_ascii_digit());
        let port_name = format!("KAFKA_{link}PORT_9092_TCP_PORT");
        let address = format!("{host}:{}", variables.get(&port_name).map_or("9092", String::as_str));
        let wrong = |error| fail(CONFIG, format!("{name} and {port_name} give '{address}': {error}"));
        is_link.then(|| parse_host_port(&address).map_err(wrong))
    };
    let mut brokers = variables.iter().filter_map(read).collect::<anyhow::Result<Vec<_>>>()?;
    brokers.sort();
    Ok(brokers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(variables: &[(&str, &str)]) -> anyhow::Result<Vec<String>> {
        brokers(variables.iter().map(|(name, value)| (name.into(), value.into())))
    }

    /// The daemon finds Kafka brokers in the environment variables of Docker links.
    #[test]
    fn linked_containers_name_the_brokers() {
        let variables = [
            ("KAFKA_1_PORT_9092_TCP_ADDR", "10.0.0.2"),
            ("KAFKA_1_PORT_9092_TCP_PORT", "19092\r"),
            ("KAFKA_12_PORT_9092_TCP_ADDR", "10.0.0.3"),
            ("KAFKA_PORT_9092_TCP_ADDR", "10.0.0.1"),
            ("KAFKA_2_PORT_9092_TCP_ADDR", ""),
            ("KAFKA_UI_PORT_9092_TCP_ADDR", "10.0.0.4"),
            ("PATH", "/bin"),
        ];
        assert_eq!(find(&variables).unwrap(), ["10.0.0.1:9092", "10.0.0.2:19092", "10.0.0.3:9092"]);
    }

    #[test]
    fn wrong_port_is_named() {
        let error = find(&[("KAFKA_PORT_9092_TCP_ADDR", "a"), ("KAFKA_PORT_9092_TCP_PORT", "x")]).unwrap_err();
        assert!(error.to_string().contains("KAFKA_PORT_9092_TCP_PORT give 'a:x'"), "{error}");
    }
}
