//! Writes a message in the format of `sub --format`.

use std::io::{self, Write};

use broky_client::MessageView;
use broky_proto::v1::Message;
use prost::Message as _;

use super::args::Format;
use super::template::write_template;

pub(super) fn write_message(
    out: &mut impl Write,
    format: &Format,
    message: &MessageView<'_>,
    attempt: Option<u32>,
) -> io::Result<()> {
    match format {
        Format::Payload => out.write_all(message.payload()),
        Format::Lines => {
            out.write_all(message.payload())?;
            out.write_all(b"\n")
        }
        Format::Json => out.write_all(&broky_node::json_of_message(Message::decode(message.encoded())?, attempt)),
        Format::Template(template) => write_template(out, template, message, attempt.unwrap_or(1)),
    }
}
