//! The lines that tests push, and that members of groups print.

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::process::Process;

/// One line for each number.
pub fn lines(numbers: std::ops::Range<u32>) -> Vec<u8> {
    numbers.flat_map(|number| format!("{number}\n").into_bytes()).collect()
}

/// The lines of a text, sorted.
pub fn sorted_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// Pseudo-random bytes, the same ones at each call.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    SmallRng::seed_from_u64(1).fill_bytes(&mut noise);
    noise
}

/// The flags of a member whose program settles the messages. Each output line has the id and the payload.
pub const MANUAL: [&str; 4] = ["--ack", "manual", "--format", "%v:%o %p\\n"];

/// Reads the next message of a member with [`MANUAL`]. Returns its id and its payload.
pub fn read_one(member: &mut Process) -> (String, String) {
    let line = member.read_line();
    let (id, payload) = line.trim_end().split_once(' ').unwrap();
    (id.to_owned(), payload.to_owned())
}
