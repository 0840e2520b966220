//! Tests with input as editors, Windows and spreadsheets save it: it gives the messages of the plain text, or an error
//! that names the cause and the cure.

use std::fs;

use crate::folder::folder;
use crate::lines::{MANUAL, read_one};
use crate::node::ServedNode;
use crate::process::{Ended, Process, command, run};

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

/// The forms in which programs save these lines.
fn saved_forms(plain: &str) -> [Vec<u8>; 7] {
    let windows = plain.replace('\n', "\r\n");
    [
        format!("\u{feff}{windows}").into(),
        format!("{windows}\x1a").into(),
        windows.trim_end().into(),
        plain.replace('\n', "\r").into(),
        plain.replace('\n', "\n\u{feff}").into(),
        utf16(&format!("\u{feff}{windows}"), u16::to_le_bytes),
        utf16(&format!("\u{feff}{plain}"), u16::to_be_bytes),
    ]
}

/// Pushes into one key_partition, so that the messages keep their order.
fn push(node: &ServedNode, flags: &[&str], input: &[u8]) -> Ended {
    node.run(&[&["push", "--partition", "p"], flags].concat()).finish(input)
}

/// All messages of the node, each as `key|payload/`, with escapes.
fn stored(node: &ServedNode) -> String {
    let all = node.run(&["sub", "--from", "earliest", "--until-end", "--format", "%k|%p/"]);
    all.wait().with_code(0).stdout.escape_ascii().to_string()
}

#[test]
fn saved_forms_give_the_keys_and_messages_of_the_plain_file() {
    let node = ServedNode::start();
    let forms = saved_forms("a\tone\né\ttwo\n");
    for form in &forms {
        push(&node, &["--keyed"], form).with_code(0);
        push(&node, &["k"], form).with_code(0);
    }
    assert_eq!(stored(&node), r"a|one/\xc3\xa9|two/k|a\tone/k|\xc3\xa9\ttwo/".repeat(forms.len()));
}

#[test]
fn table_loses_its_empty_rows_padding_and_quotes() {
    let node = ServedNode::start();
    let table = "sep=;\n\n a ;1\n;;\n\"b;c\";\"2\"\nd;\"[\"\"x\"\"]\"\n \n\n";
    let said = push(&node, &["--keyed=;"], table.as_bytes()).with_code(0).stderr;
    assert!(said.starts_with("3 committed, 0 rejected, 0 unknown"), "{said}");
    assert_eq!(stored(&node), r#"a|1/b;c|2/d|[\"x\"]/"#);
}

#[test]
fn doubtful_input_is_reported_with_its_cause_and_cure() {
    let node = ServedNode::start();
    let unmarked = utf16("a\t1\r\nb\t2\r\n", u16::to_le_bytes);
    for (input, code, words) in [
        (&unmarked[..], 74, ["looks like UTF-16", "iconv"]),
        (b"\xff\xfea\0\t", 74, ["cut off, damaged", "--exact"]),
        (b"PK\x03\x04\t\n", 74, ["workbook", "CSV"]),
        (b"\n\na;1\n", 1, ["message 3: the line has no key", "--keyed=';'"]),
        (b"caf\xe9\t1\n", 0, ["message 1: the key is not UTF-8", "iconv"]),
        (b"k\t\"two\nmore\tlines\"\n", 74, ["message 1: a cell opens a quote", "line breaks"]),
        (b"\t1\n", 1, ["message 1: the key is empty", "--exact"]),
    ] {
        let said = push(&node, &["--keyed"], input).with_code(code).stderr;
        assert!(words.iter().all(|words| said.contains(words)), "{said}");
    }
    assert_eq!(stored(&node), r"caf\xe9|1/");
}

#[test]
fn file_of_several_lines_changes_no_value_until_its_chunk_is_named() {
    let node = ServedNode::start();
    let text = "\n{\n  \"a\": 1\n}\n";
    let file = folder("value").join("settings.json");
    fs::write(&file, text).unwrap();
    let from_file =
        Process::start_reading(&mut node.command(&["push", "k", "--retain"]), fs::File::open(file).unwrap().into());
    from_file.wait().with_code(2).saying("--chunk whole");
    push(&node, &["k", "--retain"], text.as_bytes()).with_code(2).saying("--chunk whole");
    // This write returns only when the command has read most of it, so the second line arrives in a later read.
    let mut slow = node.run(&["push", "k", "--retain"]);
    slow.write(&[&[b'{'; 500_000][..], b"\n"].concat());
    slow.finish(b"}\n").with_code(2).saying("--chunk whole");
    push(&node, &["k", "--retain"], &[&vec![b'{'; 3 << 20][..], b"\n}\n"].concat()).with_code(2);
    assert_eq!(stored(&node), "");
    push(&node, &["k", "--retain", "--chunk", "lines"], b"1\n\n2\n").with_code(0);
    push(&node, &["k", "--retain", "--chunk", "whole"], b"3\n4").with_code(0);
    assert_eq!(stored(&node), r"k|1/k|2/k|3\n4/");
}

#[test]
fn blank_line_removes_a_value_only_as_the_whole_input() {
    let node = ServedNode::start();
    for (input, values) in [("1\n\n", &["1"][..]), ("\r\n2\r\n \r\n", &["2"]), ("\n\n", &["2"]), ("\n", &[])] {
        push(&node, &["k", "--retain"], input.as_bytes()).with_code(0);
        assert_eq!(node.values("k", "%p"), values, "{input:?}");
    }
}

#[test]
fn stream_replaces_its_value_line_by_line() {
    let node = ServedNode::start();
    let mut reader = node.subscribe(&[]);
    let mut stream = node.run(&["push", "k", "--retain", "--chunk", "lines"]);
    stream.write(b"1\n");
    assert_eq!(reader.read_line(), "1\n");
    stream.finish(b"2\n3\n\n").with_code(0);
    assert_eq!(node.values("k", "%p"), ["3"]);
}

#[test]
fn key_from_an_unset_variable_is_refused() {
    for args in [&["push", ""][..], &["request", ""], &["enqueue", "q", "--key", ""], &["lock", "", "--", "true"]] {
        run(args).with_code(2).saying("the key is empty");
    }
}

#[test]
fn exact_modes_keep_every_byte() {
    let node = ServedNode::start();
    let (input, line) = (b"\xff\xfe a \t\"\"\"\"\r\n", r#"\xff\xfe a \t\"\"\"\"\r"#);
    for flags in [&["--keyed", "--exact"][..], &["k", "--exact"], &["k", "--chunk", "whole"], &["k", "--chunk", "raw"]]
    {
        push(&node, flags, input).with_code(0);
    }
    assert_eq!(stored(&node), format!(r"{}/k|{line}/k|{line}\n/k|{line}\n/", line.replace(r"\t", "|")));
}

#[test]
fn pubmsg_keeps_the_bytes_of_its_lines_as_the_original_does() {
    let node = ServedNode::start();
    node.run(&["pubmsg", "t"]).finish(b"\xef\xbb\xbfa\r\n").with_code(0);
    assert_eq!(stored(&node), r"baf.t|\xef\xbb\xbfa\r/");
}

#[test]
fn file_of_failed_lines_has_plain_text() {
    let node = ServedNode::start();
    let file = folder("saved-failed").join("failed");
    let input = utf16("\u{feff}a,1\r\n\r\nb\t2\r\n", u16::to_le_bytes);
    push(&node, &["--keyed", "--failed", file.to_str().unwrap()], &input).with_code(1);
    assert_eq!(fs::read(file).unwrap(), b"a,1\n");
}

#[test]
fn decisions_can_come_from_a_windows_program() {
    let node = ServedNode::start();
    node.groups(&["create", "g", "job"]).with_code(0);
    for is_utf16 in [false, true] {
        node.push_lines("job", b"1\n");
        let mut worker = node.run(&[&["sub", "--group", "g", "--count", "1"], &MANUAL[..]].concat());
        let text = format!("\u{feff}\r\nack {}\r\n", read_one(&mut worker).0);
        worker.write(&if is_utf16 { utf16(&text, u16::to_le_bytes) } else { text.into() });
        worker.wait().with_code(0);
    }
    node.until_group("backlog_messages", 0);
}

#[test]
fn static_list_is_read_in_every_saved_form() {
    let node = ServedNode::start();
    let file = folder("saved-topics").join("topics");
    // A file of variables from Windows leaves a CR after each value.
    let variable = format!("{}\r", file.display());
    let publish = |list: &[u8]| {
        fs::write(&file, list).unwrap();
        Process::start(node.command(&["pubmsg", "--raw", "news"]).env("BROKY_TOPICS", &variable)).finish(b"")
    };
    for list in saved_forms("news\nsport\n").iter().chain(&saved_forms("sport\n\"news\"\n")) {
        publish(list).with_code(0);
    }
    let said = publish(b"# caf\xe9\nnews\ncaf\xe9\n").with_code(66).stderr;
    assert!(said.contains("line 3 is not UTF-8"), "{said}");
}

#[test]
fn demo_finds_no_lines_in_an_empty_file_of_windows() {
    let file = folder("saved-demo").join("lines");
    fs::write(&file, utf16("\u{feff}\r\n\r\n", u16::to_le_bytes)).unwrap();
    let said = run(&["demo", "--lines", "1", file.to_str().unwrap()]).with_code(66).stderr;
    assert!(said.contains("has no lines"), "{said}");
}

#[test]
fn position_file_that_an_editor_saved_is_rejected_with_the_cure() {
    let file = folder("saved-position").join("position");
    fs::write(&file, "\u{feff}text\r\n").unwrap();
    let said = Process::start(command(&["sub", "--position"]).arg(file)).wait().with_code(66).stderr;
    assert!(said.contains("not a resume token") && said.contains("remove it"), "{said}");
}

#[test]
fn token_file_in_an_unknown_encoding_is_rejected_with_the_cure() {
    let file = folder("saved-token").join("token");
    fs::write(&file, utf16("secret\r\n", u16::to_le_bytes)).unwrap();
    let said = run(&["push", "k", "--token-file", file.to_str().unwrap()]).with_code(78).stderr;
    assert!(said.contains("save it as UTF-8"), "{said}");
}
