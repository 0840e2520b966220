use super::*;

/// A source that returns at most so many bytes for each read.
struct Steps<'a>(&'a [u8], usize);

impl Read for Steps<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.0).take(self.1 as u64).read(buffer)
    }
}

fn read(input: &[u8], step: usize) -> (Vec<u8>, Option<TextError>) {
    let mut all = Vec::new();
    let error = Text::new(Steps(input, step)).read_to_end(&mut all).err();
    (all, error.map(|error| error.downcast().unwrap()))
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

#[test]
fn saved_forms_give_the_plain_text_however_the_reads_divide_them() {
    let plain = "a\t1\n\nzwölf \u{a0a}\u{1f600}\n";
    let marked = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
    let forms: [Vec<u8>; 8] = [
        marked.clone().into(),
        plain.replace('\n', "\r").into(),
        plain.replace('\n', "\r\r\n").into(),
        plain.replace('\n', "\n\u{feff}").into(),
        format!("{marked}\x1a").into(),
        plain.replace('\n', "\n\x1a\u{feff}").into(),
        utf16(&marked, u16::to_le_bytes),
        utf16(&marked, u16::to_be_bytes),
    ];
    for form in forms {
        for step in 1..=form.len() {
            assert_eq!(read(&form, step), (plain.into(), None), "{} in steps of {step}", form.escape_ascii());
        }
    }
}

#[test]
fn other_bytes_stay() {
    let inputs: [&[u8]; 7] =
        [b"", b"\xff", b"\0\0", b"10%\r20%\n", b"caf\xe9\n\x1a\x03abc\n", b"a\xef\xbb\xbf\nb", b"\0\0\0\x05ab\0\n\0\n"];
    for input in inputs {
        for step in [1, 100] {
            assert_eq!(read(input, step), (input.into(), None));
        }
    }
}

#[test]
fn utf16_without_a_leading_mark_is_rejected_after_the_earlier_lines() {
    for text in ["1\n2\n", "\r\nk\t日本\r\n", "ключ\tда\n", "no line end", "\u{feff}a\tb\r\n"] {
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let input = [b"first\n".to_vec(), utf16(text, bytes)].concat();
            assert_eq!(read(&input, 100), (b"first\n".into(), Some(TextError::Unsupported)), "{text}");
        }
    }
}

#[test]
fn utf32_is_rejected() {
    for bytes in [u32::to_le_bytes, u32::to_be_bytes] {
        let input: Vec<u8> = "\u{feff}ключ\n".chars().map(u32::from).flat_map(bytes).collect();
        assert_eq!(read(&input, 100), (Vec::new(), Some(TextError::Unsupported)));
    }
}

#[test]
fn first_line_is_returned_without_a_further_read() {
    for line in [&b"\n"[..], b"1\n"] {
        let mut text = Text::new(line.chain(&b"later\n"[..]));
        assert_eq!(text.next_chunk().unwrap().unwrap(), line);
    }
}

#[test]
fn damaged_utf16_is_rejected_after_the_earlier_lines() {
    for damage in [&b"x"[..], b"\0\xd8", b"\0\xd8x\0", b"\0\xdc"] {
        let input = [b"\xff\xfea\0\n\0b\0", damage].concat();
        assert_eq!(read(&input, 100), (b"a\n".into(), Some(TextError::Damaged)));
    }
}

/// PowerShell 5 writes such files with `>` and then `Add-Content`.
#[test]
fn other_encoding_after_utf16_is_rejected_after_the_earlier_lines() {
    let other_order = utf16("\u{feff}b\r\n", u16::to_be_bytes);
    for appended in [&b"b\t12\r\n"[..], b"b\t1\r\nc\t2\r\n", b"b\t1\nc\t2\n", b"\xe4b\r\n", &other_order] {
        let input = [b"\xff\xfea\0\n\0", appended].concat();
        assert_eq!(read(&input, 100), (b"a\n".into(), Some(TextError::Damaged)), "{appended:?}");
    }
    for (text, bytes) in ["ਪਰ", "早上", "a\0b\n", "晚上\n", "天地"]
        .into_iter()
        .flat_map(|it| [(it, u16::to_le_bytes as fn(_) -> _), (it, u16::to_be_bytes)])
    {
        assert_eq!(read(&utf16(&format!("\u{feff}{text}"), bytes), 100), (text.into(), None));
    }
}

#[test]
fn long_line_is_returned_in_parts() {
    let line = "x".repeat(3 * HELD_BYTES_MAX - 1);
    let input = format!("{line}\r\nnext\r\n");
    let mut text = Text::new(input.as_bytes());
    let chunks: Vec<_> = std::iter::from_fn(|| text.next_chunk().unwrap()).collect();
    assert!(chunks.iter().all(|chunk| chunk.len() <= HELD_BYTES_MAX + READ_BYTES));
    assert!(chunks.concat() == format!("{line}\nnext\n").as_bytes());
}

#[test]
fn large_file_of_an_old_mac_is_divided() {
    let lines = |end: &str| format!("{}{end}", "x".repeat(99)).repeat(HELD_BYTES_MAX / 50);
    assert!(read((lines("\r") + &lines("\r\n")).as_bytes(), 4099) == (lines("\n").repeat(2).into(), None));
}
