//! The lines that tests push, and that members of groups print.

use super::process::Process;

/// One line for each number.
pub fn lines(numbers: std::ops::Range<u32>) -> Vec<u8> {
    numbers.flat_map(|number| format!("{number}\n").into_bytes()).collect()
}

/// The flags of a member whose program settles the messages. Each output line has the id and the payload.
pub const MANUAL: [&str; 4] = ["--ack", "manual", "--format", "%v:%o %p\\n"];

/// Reads the next message of a member with [`MANUAL`]. Returns its id and its payload.
pub fn read_one(member: &mut Process) -> (String, String) {
    let line = member.read_line();
    let (id, payload) = line.trim_end().split_once(' ').unwrap();
    (id.to_owned(), payload.to_owned())
}
