//! The commands of lbroker clients. The decoder must find the same commands for every division of the input into
//! segments, and must return values that another msgpack library reads and encodes in the same way.

#![no_main]

#[path = "../../../cli/tools/src/lbroker/command.rs"]
mod command;
#[expect(dead_code, reason = "only the decoder is tested")]
#[path = "../../../cli/tools/src/lbroker/fault.rs"]
mod fault;
#[path = "../../../cli/tools/src/lbroker/msgpack.rs"]
mod msgpack;

use command::{Command, Decoder};
use libfuzzer_sys::fuzz_target;

const COMMAND_BYTES_MAX: usize = 300;

fuzz_target!(|data: &[u8]| {
    // The first byte is the number of segment lengths that follow. The rest is the input of the decoder.
    let Some((count, rest)) = data.split_first() else { return };
    let Some((lens, input)) = rest.split_at_checked(usize::from(*count)) else { return };
    let (whole, is_whole_valid) = read(input, &[]);
    let (cut, is_cut_valid) = read(input, lens);
    assert_eq!(cut, whole);
    // With segments, the decoder may miss a fault in the last, incomplete command. It must never reject valid input.
    assert!(is_cut_valid || !is_whole_valid);
});

/// The commands as text, and whether the input has no fault.
fn read(input: &[u8], lens: &[u8]) -> (Vec<String>, bool) {
    let mut decoder = Decoder::new(COMMAND_BYTES_MAX);
    let mut commands = Vec::new();
    let (mut start, mut end) = (0, 0);
    for len in lens.iter().map(|len| usize::from(*len)).chain([input.len()]) {
        end = input.len().min(end + len);
        loop {
            match decoder.next(&input[start..end]) {
                Ok(Some((command, len))) => {
                    assert!((1..=COMMAND_BYTES_MAX).contains(&len));
                    start += len;
                    check(&command);
                    commands.push(format!("{command:?}"));
                }
                Ok(None) => break,
                Err(_) => return (commands, false),
            }
        }
        assert!(end - start <= COMMAND_BYTES_MAX);
    }
    (commands, true)
}

fn check(command: &Command<'_>) {
    let Command::Publish { value, .. } = command else { return };
    let mut rest = &value[..];
    let read = rmpv::decode::read_value(&mut rest).expect("the library reads the value");
    assert!(rest.is_empty());
    let mut encoded = Vec::new();
    rmpv::encode::write_value(&mut encoded, &read).expect("the buffer grows");
    assert_eq!(encoded, &value[..]);
}
