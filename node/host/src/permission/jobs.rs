//! Decides whether a pattern can match the saved jobs of a group: the keys `!system/group/NAME/jobs/N`. The records of
//! MQTT sessions hold messages with any key too, and count as such.
//!
//! The form of these keys is a list of places, each of which takes some bytes. The check follows the pattern, and keeps
//! the set of places that a matching key can have reached. So `!system/group/*/roster` matches no jobs.

use broky_delivery::is_system_key;
use broky_proto::system::{GROUP_RECORDS, JOBS, MQTT_RECORDS};

use super::literal_prefix;

/// In a form, this stands for one or more bytes other than `/`.
const NAME: u8 = b'@';
/// In a form, this stands for one or more digits.
const NUMBER: u8 = b'#';

/// Bit `n` is set when a key can have filled the first `n` places of a form.
type Reached = u32;

/// Whether a subscription with this pattern can receive saved jobs.
pub(super) fn can_match_jobs(pattern: &[u8]) -> bool {
    is_system_key(&literal_prefix(pattern).0) && forms().iter().any(|form| can_match(form.as_bytes(), pattern))
}

fn forms() -> [String; 2] {
    [format!("{GROUP_RECORDS}@/{JOBS}#"), format!("{MQTT_RECORDS}#/@/#")]
}

fn can_match(form: &[u8], pattern: &[u8]) -> bool {
    let (mut reached, mut rest): (Reached, _) = (1, pattern);
    while reached != 0 {
        (reached, rest) = match rest {
            [] => return reached & 1 << form.len() != 0,
            [b'*', rest @ ..] => {
                ((0..form.len()).fold(reached, |reached, _| reached | step(form, reached, None)), rest)
            }
            [b'?', rest @ ..] => (step(form, reached, None), rest),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (step(form, reached, Some(*byte)), rest),
        };
    }
    false
}

/// The places after one more byte of the key. `None` stands for any byte.
fn step(form: &[u8], reached: Reached, byte: Option<u8>) -> Reached {
    let mut next = 0;
    for (at, place) in form.iter().enumerate() {
        let (takes, from) = match *place {
            NAME => (byte != Some(b'/'), 0b11 << at),
            NUMBER => (byte.is_none_or(|byte| byte.is_ascii_digit()), 0b11 << at),
            literal => (byte.is_none_or(|byte| byte == literal), 1 << at),
        };
        if takes && reached & from != 0 {
            next |= 2 << at;
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_patterns_that_can_reach_a_key_of_jobs_match() {
        for end in ["*", "/*", "/group/g*", "/group/a.b/jobs/12", r"/group/\g/\jobs/?", "*7", "?group?g?????*", "*s/*"]
        {
            assert!(can_match_jobs(format!("!system{end}").as_bytes()), "{end}");
        }
        for end in ["", "/events/*", "/group/*/roster", "/group/g/progress/*", "/group/*/states/*", "/group/g/jobs/"] {
            assert!(!can_match_jobs(format!("!system{end}").as_bytes()), "{end}");
        }
        assert!(!can_match_jobs(b"*") && !can_match_jobs(b"!*") && can_match_jobs(br"\!system*"));
    }
}
