//! Invariant I3: every delivered message was pushed in this run, with the same content.
//!
//! Readers compute checksums from the delivered bytes and record them. The checker compares them with the checksums of
//! the push. A delivered message without a producer and sequence belongs to no push. The checker's first pass
//! ([`super::intake`]) reports such a message.

use super::finding::{Finding, Findings};
use super::kind::Kind;
use super::messages::{Message, about};

pub(super) fn judge(message: &Message<'_>, findings: &mut Findings) {
    let id = message.id;
    for (at, origin, sighting) in message.sightings() {
        let Some((_, _, pushed)) = message.invoked else {
            findings.add(Kind::Phantom, at, || {
                let what = format!("message {id}, which nobody pushed, at {}", sighting.spot);
                Finding::new(Kind::Phantom, at, what).with("delivered", origin)
            });
            continue;
        };
        if (pushed.crc32, pushed.hash64) != (sighting.crc32, sighting.hash64) {
            findings.add(Kind::Corrupt, at, || {
                let what = format!(
                    "message {id} at {}: crc32 {} and hash {}, pushed with {} and {} ({} bytes)",
                    sighting.spot, sighting.crc32, sighting.hash64, pushed.crc32, pushed.hash64, pushed.len
                );
                about(Kind::Corrupt, at, what, message).with("delivered", origin)
            });
        }
    }
}
