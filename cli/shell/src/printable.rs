//! Makes text from other programs safe to show to a person.
//!
//! Names, keys, patterns and error texts come from other clients or from a server. Their control characters could move
//! the terminal's cursor, forge a line, or reverse the text beside them. [`printable`] shows such characters as escapes.
//!
//! `say!`, the log and `table` pass all their text through it. Other output for people must call it for each foreign
//! text. Data on stdout, such as payloads and JSON, passes through [`printable_lines`] when stdout is a terminal.
//!
//! Emoji and several scripts need invisible characters. These stay directly after a character that they can modify.
//!
//! Source: the general categories Cc, Cf, Zl and Zp, and the property `Default_Ignorable_Code_Point`, of Unicode.

use std::fmt::Write as _;

/// The most joiners and variation selectors in a row. An emoji can have one of each.
const MODIFIERS_MAX: usize = 2;
/// The most tags in the flag of a region: six letters, and the end.
const TAGS_MAX: usize = 7;
/// The emoji that tags turn into the flag of a region.
const BLACK_FLAG: char = '\u{1f3f4}';

/// Returns the text as one line of visible characters. Other characters become `\n`, `\x1b` or `\u{202e}`, and bytes that
/// are not UTF-8 become `\xff`. Backslashes stay, so a second call changes nothing.
pub fn printable(text: impl AsRef<[u8]>) -> String {
    // Writing to a string cannot fail.
    let mut shown = String::new();
    for chunk in text.as_ref().utf8_chunks() {
        // The last visible character, and the number of invisible ones after it.
        let mut base = ' ';
        let mut invisible = 0;
        for char in chunk.valid().chars() {
            if !is_invisible(char) {
                base = char;
                invisible = 0;
                shown.push(char);
            } else if modifies(char, base, invisible) {
                invisible += 1;
                shown.push(char);
            } else {
                base = ' ';
                let _ = match u8::try_from(char) {
                    Ok(byte) if byte.is_ascii() => write!(shown, "{}", byte.escape_ascii()),
                    Ok(_) | Err(_) => write!(shown, "{}", char.escape_unicode()),
                };
            }
        }
        let _ = write!(shown, "{}", chunk.invalid().escape_ascii());
    }
    shown
}

/// Like [`printable`], but keeps tabs and line ends.
#[must_use]
pub fn printable_lines(text: &[u8]) -> String {
    let mut shown = String::new();
    for part in text.split_inclusive(|byte| matches!(byte, b'\t' | b'\n')) {
        let end = ["\r\n", "\n", "\t"].into_iter().find(|end| part.ends_with(end.as_bytes())).unwrap_or_default();
        shown += &printable(part.split_at(part.len() - end.len()).0);
        shown += end;
    }
    shown
}

fn is_invisible(char: char) -> bool {
    char.is_control()
        || is_modifier(char)
        || matches!(
            char,
            // Marks, embeddings and isolates that set the direction of text.
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
            // Separators of lines and paragraphs.
            | '\u{2028}' | '\u{2029}'
            // The soft hyphen, spaces without width, invisible operators, and deprecated controls.
            | '\u{ad}' | '\u{200b}' | '\u{2060}'..='\u{2065}' | '\u{206a}'..='\u{206f}' | '\u{feff}'
            // Fillers of Hangul and Khmer.
            | '\u{115f}' | '\u{1160}' | '\u{3164}' | '\u{ffa0}' | '\u{17b4}' | '\u{17b5}'
            // Controls of annotations, shorthand and music.
            | '\u{fff0}'..='\u{fffb}' | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}'
            // Tags, and the reserved characters around them.
            | '\u{e0000}'..='\u{e0fff}'
        )
}

/// Whether the character is a joiner or a variation selector.
fn is_modifier(char: char) -> bool {
    matches!(
        char,
        '\u{34f}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200c}'
            | '\u{200d}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{13430}'..='\u{1343f}'
            | '\u{e0100}'..='\u{e01ef}'
    )
}

/// Whether an invisible character changes how `base` looks. `between` invisible characters stand between the two.
fn modifies(char: char, base: char, between: usize) -> bool {
    match (base, char) {
        (BLACK_FLAG, '\u{e0020}'..='\u{e007f}') => between < TAGS_MAX,
        // The emoji of a key, such as 1️⃣.
        ('0'..='9' | '#' | '*', '\u{fe0f}') => between == 0,
        _ => !base.is_ascii() && is_modifier(char) && between < MODIFIERS_MAX,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn controls_and_invisible_characters_become_escapes() {
        assert_eq!(printable("\x1b[31mred\r\nnext\t\0\x7f"), r"\x1b[31mred\r\nnext\t\x00\x7f");
        for char in "\u{85}\u{9b}\u{ad}\u{61c}\u{200b}\u{200f}\u{2028}\u{2029}\u{202e}\u{2066}\u{feff}\u{e0041}".chars()
        {
            assert_eq!(printable(format!("é{char}é")), format!("é{}é", char.escape_unicode()));
        }
    }

    #[test]
    fn bytes_that_are_not_utf8_become_escapes() {
        assert_eq!(printable(b"caf\xe9 \x9b \xc3\xa9"), r"caf\xe9 \x9b é");
    }

    #[test]
    fn scripts_and_emoji_stay_readable() {
        let texts = [
            r#"Zoë's "cafe\*" 日本語 שלום"#,
            "e\u{301}",
            "می\u{200c}خواهم",
            "क्\u{200d}ष",
            "👨\u{200d}👩\u{200d}👧",
            "❤\u{fe0f}\u{200d}🔥",
            "1\u{fe0f}\u{20e3}",
            "🏴\u{e0067}\u{e0062}\u{e0073}\u{e0063}\u{e0074}\u{e007f}",
        ];
        for text in texts {
            assert_eq!(printable(text), text);
        }
    }

    #[test]
    fn joiners_that_modify_nothing_become_escapes() {
        assert_eq!(printable("\u{200c}ad\u{200d}min"), r"\u{200c}ad\u{200d}min");
        assert_eq!(printable("é\u{200d}\u{200d}\u{200d}"), "é\u{200d}\u{200d}\\u{200d}");
    }

    proptest! {
        #[test]
        fn result_has_no_control_and_needs_no_second_call(text in "[\0-\u{ff}\u{2000}-\u{206f}\u{fe0f}🏴\u{e0067}]{0,20}") {
            let shown = printable(text);
            prop_assert!(!shown.contains(char::is_control));
            prop_assert_eq!(printable(&shown), shown);
        }
    }
}
