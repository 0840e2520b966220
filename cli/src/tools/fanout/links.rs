//! Reads the addresses of Kafka brokers from the environment variables that Docker sets for linked containers. The
//! variable is `KAFKA_PORT_9092_TCP_ADDR` for a container `kafka`, `KAFKA_1_PORT_9092_TCP_ADDR` for `kafka_1`, and so
//! on.

use std::ffi::OsString;

use crate::shell::units::parse_host_port;

/// Returns the addresses of all linked Kafka brokers.
pub(crate) fn brokers(variables: impl Iterator<Item = (OsString, OsString)>) -> Vec<String> {
    let read = |(name, host): (OsString, OsString)| {
        let name = name.into_string().ok()?;
        let link = name.strip_prefix("KAFKA_")?.strip_suffix("PORT_9092_TCP_ADDR")?;
        let is_link = link.strip_suffix('_').unwrap_or("0").bytes().all(|byte| byte.is_ascii_digit());
        is_link.then_some(parse_host_port(&format!("{}:9092", host.to_str()?)).ok()?)
    };
    let mut brokers: Vec<String> = variables.filter_map(read).collect();
    brokers.sort();
    brokers
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The daemon finds Kafka brokers in the environment variables of Docker links.
    #[test]
    fn linked_containers_name_the_brokers() {
        let variables = [
            ("KAFKA_1_PORT_9092_TCP_ADDR", "10.0.0.2"),
            ("KAFKA_1_PORT_9092_TCP_PORT", "9092"),
            ("KAFKA_12_PORT_9092_TCP_ADDR", "10.0.0.3"),
            ("KAFKA_PORT_9092_TCP_ADDR", "10.0.0.1"),
            ("KAFKA_2_PORT_9092_TCP_ADDR", ""),
            ("KAFKA_UI_PORT_9092_TCP_ADDR", "10.0.0.4"),
            ("PATH", "/bin"),
        ];
        let brokers = brokers(variables.into_iter().map(|(name, value)| (name.into(), value.into())));
        assert_eq!(brokers, ["10.0.0.1:9092", "10.0.0.2:9092", "10.0.0.3:9092"]);
    }
}
