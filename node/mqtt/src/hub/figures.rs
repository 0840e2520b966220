//! The figures under `$SYS/broker/`, with the names and forms of mosquitto. They describe the node that has the session.

use std::sync::Arc;
use std::time::Duration;

use broky_proto::time::Timestamp;

use super::Common;
use super::send::WINDOW_BYTES;
use super::session::MqttSession;
use crate::codec::{Header, QoS};
use crate::driver::{Context, Figures};
use crate::message::Message;
use crate::records::Lane;
use crate::topic::{SYS, matches};

const PERIOD: Duration = Duration::from_secs(10);

impl MqttSession {
    /// Sends the figures with QoS 0, if they are due. Returns when they are due again.
    pub(super) fn send_figures(&mut self, cx: &Context<'_>, hub: &mut Common) -> Option<Timestamp> {
        let mut to = self.attachment.filter(|_| self.filters.beginning_with(SYS).next().is_some())?;
        if self.figures_at.is_some_and(|at| cx.now < at) {
            return self.figures_at;
        }
        let is_first = self.figures_at.replace(cx.now.plus(PERIOD)).is_none();
        if !is_first && to.unwritten_bytes >= WINDOW_BYTES {
            return self.figures_at;
        }
        for (name, text) in texts(cx.node.cluster().figures()) {
            let message = Arc::new(Message::own(&format!("{SYS}broker/{name}"), &text));
            let filters = self.filters.beginning_with(SYS).filter(|it| matches(&it.text, &it.options, message.topic()));
            let options: Vec<_> = filters.map(|filter| filter.options).collect();
            let header = Header::merge(&message, Lane::Values, options.iter());
            let header = header.map(|header| Header { qos: QoS::AtMostOnce, retain: is_first, ..header });
            if let Some(header) = header.filter(|it| self.may_read(message.topic()) && to.takes(it, &message)) {
                to.publish(hub, &header, message, None, false);
            }
        }
        self.attachment = Some(to);
        self.figures_at
    }
}

fn texts(Figures { uptime, connections, received_messages, sent_messages }: Figures) -> [(&'static str, String); 7] {
    [
        ("version", concat!("broky version ", env!("CARGO_PKG_VERSION")).to_owned()),
        ("uptime", format!("{} seconds", uptime.as_secs())),
        ("clients/connected", connections.to_string()),
        ("messages/received", received_messages.to_string()),
        ("messages/sent", sent_messages.to_string()),
        ("publish/messages/received", received_messages.to_string()),
        ("publish/messages/sent", sent_messages.to_string()),
    ]
}
