//! Checks the padding of test messages.

/// Whether every byte of `padding` equals `fill`.
///
/// Compares the padding with itself, shifted by one byte. That is one call of `memcmp`. In a test build, a loop over
/// the bytes takes a tenth of the simulator's time.
pub fn is_filled_with(padding: &[u8], fill: u8) -> bool {
    padding.split_first().is_none_or(|(first, rest)| *first == fill && padding.starts_with(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_changed_byte_is_found() {
        for len in 0..5 {
            assert!(is_filled_with(&vec![7; len], 7));
            for changed in 0..len {
                let padding: Vec<u8> = (0..len).map(|at| if at == changed { 8 } else { 7 }).collect();
                assert!(!is_filled_with(&padding, 7), "{padding:?}");
            }
        }
    }
}
