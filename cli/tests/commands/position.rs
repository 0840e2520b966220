//! Tests of `sub --position FILE`, which stores its position in a file.

use std::fs;

use crate::folder::{folder, names};
use crate::lines::lines;
use crate::node::ServedNode;
use crate::process::{Signal, run, until};

#[test]
fn three_runs_give_each_message_once() {
    let node = ServedNode::start();
    let file = folder("three-runs").join("position");
    let position = file.to_str().unwrap();
    let first = node.subscribe(&["--position", position, "--count", "100"]);
    // The subscriber ends after 100 of the 250 lines, in the middle of a batch. The next one must continue there.
    node.push_lines("k", &lines(0..250));
    assert_eq!(first.wait().with_code(0).stdout, lines(0..100));
    let second = node.run(&["sub", "--position", position, "--count", "70"]);
    assert_eq!(second.wait().with_code(0).stdout, lines(100..170));
    node.push_lines("k", &lines(250..300));
    let third = node.run(&["sub", "--position", position, "--count", "130"]);
    assert_eq!(third.wait().with_code(0).stdout, lines(170..300));
    assert_eq!(fs::read_dir(file.parent().unwrap()).unwrap().count(), 1, "nothing but the position is left");
    node.stop();
}

#[test]
fn interrupted_reader_goes_on_where_it_stopped() {
    let node = ServedNode::start();
    let file = folder("interrupted").join("position");
    let position = file.to_str().unwrap();
    let mut first = node.subscribe(&["--position", position]);
    node.push_lines("k", &lines(0..10));
    assert_eq!(first.read(lines(0..10).len()), lines(0..10));
    first.end_by(Signal::INT).with_code(130);
    node.push_lines("k", &lines(10..20));
    let second = node.run(&["sub", "--position", position, "--count", "10"]);
    assert_eq!(second.wait().with_code(0).stdout, lines(10..20));
    node.stop();
}

#[test]
fn damaged_position_is_unreadable_input() {
    let file = folder("damaged").join("position");
    fs::write(&file, b"BRT\x01garbage").unwrap();
    let ended = run(&["sub", "--position", file.to_str().unwrap()]).with_code(66);
    assert!(ended.stderr.contains("position") && ended.stderr.contains("checksum"), "{}", ended.stderr);
    assert_eq!(fs::read(&file).unwrap(), b"BRT\x01garbage", "it is left alone");
}

#[test]
fn position_without_a_file_is_a_usage_error() {
    let folder = folder("no-file");
    for position in ["", folder.join("new/").to_str().unwrap()] {
        run(&["sub", "--position", position]).with_code(2).saying("--position");
    }
    assert_eq!(names(&folder), [""; 0]);
}

#[test]
fn position_that_cannot_be_kept_any_more_leaves_nothing_behind() {
    let node = ServedNode::start();
    let folder = folder("taken-away");
    let file = folder.join("position");
    let reader = node.subscribe(&["--position", file.to_str().unwrap()]);
    until("the position is written", || file.exists().then_some(()));
    // Replace the file by a folder. Then the next position cannot be written.
    reader.stop();
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    reader.signal(Signal::CONT);
    node.push_lines("k", b"x\n");
    assert!(reader.wait().with_code(74).stderr.contains("cannot keep the position"));
    assert_eq!(names(&folder), ["position"]);
    node.stop();
}

#[test]
fn link_is_followed_and_stays() {
    let node = ServedNode::start();
    let folder = folder("link");
    let (link, target) = (folder.join("link"), folder.join("other/target"));
    fs::create_dir(folder.join("other")).unwrap();
    std::os::unix::fs::symlink("other/target", &link).unwrap();
    let position = link.to_str().unwrap();
    // At first the target of the link does not exist.
    let first = node.subscribe(&["--position", position, "--count", "2"]);
    node.push_lines("k", &lines(0..3));
    assert_eq!(first.wait().with_code(0).stdout, lines(0..2));
    let second = node.run(&["sub", "--position", position, "--count", "1"]);
    assert_eq!(second.wait().with_code(0).stdout, lines(2..3));
    assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
    assert!(fs::symlink_metadata(&target).unwrap().is_file());
    assert_eq!(
        (names(&folder), names(folder.join("other"))),
        (vec!["link".to_owned(), "other".to_owned()], vec!["target".to_owned()])
    );
    node.stop();
}

#[test]
fn position_that_cannot_be_kept_is_noticed_at_the_start() {
    let file = folder("unwritable").join("no-such-folder").join("position");
    run(&["sub", "--position", file.to_str().unwrap()]).with_code(74).saying("cannot keep a position");
}

#[test]
fn position_of_another_cluster_is_refused() {
    let file = folder("foreign").join("position");
    let position = file.to_str().unwrap();
    let node = ServedNode::start();
    let reader = node.subscribe(&["--position", position, "--count", "1"]);
    node.push_lines("k", b"x\n");
    reader.wait().with_code(0);
    node.stop();
    let other = ServedNode::start();
    let ended = other.run(&["sub", "--position", position]).wait().with_code(1);
    for words in ["another cluster", &format!("To start over with new messages, delete {position}")] {
        assert!(ended.stderr.contains(words), "{words:?} is not in: {}", ended.stderr);
    }
    other.stop();
}

#[test]
fn what_was_evicted_meanwhile_is_told() {
    let node = ServedNode::start_with(&["--memory", "16MiB", "--workers", "1"]);
    let file = folder("evicted").join("position");
    let position = file.to_str().unwrap();
    let first = node.subscribe(&["--position", position, "--count", "1", "--format", "%o"]);
    node.push_lines("k", b"first\n");
    let offset: u64 = first.wait().with_code(0).text().trim().parse().unwrap();
    node.run(&["push", "k", "--chunk", "raw", "--block-size", "64KiB", "--quiet"])
        .finish(&vec![0; 32 << 20])
        .with_code(0);
    node.push_lines("k", b"last\n");
    let mut second = node.run(&["sub", "--position", position, "--format", "payload"]);
    // 512 messages were pushed. Each one must arrive, unless the gap reports it as missed.
    let missed = until("the gap", || {
        let stderr = second.stderr();
        let words = stderr.split("up to ").nth(1)?;
        words.split_whitespace().next()?.parse::<usize>().ok()
    });
    let rest = second.read((512 - missed) * (64 << 10) + b"last".len());
    assert!(missed > 0 && rest.ends_with(b"last"));
    let range = format!("offsets {} to ", offset + 1);
    assert!(second.stderr().contains(&range) && second.stderr().contains("evicted"), "{}", second.stderr());
    second.end_by(Signal::TERM).with_code(0);
    node.stop();
}

#[test]
fn bounded_run_fails_once_after_a_gap() {
    let node = ServedNode::start_with(&["--memory", "16MiB", "--workers", "1"]);
    let folder = folder("bounded");
    let sub = |name: &str, flags: &[&str]| {
        let file = folder.join(name);
        node.run(&[&["sub", "--position", file.to_str().unwrap(), "--format", "%k"], flags].concat()).wait()
    };
    let bounds = ["--until-end", "--count=1"];
    for name in bounds {
        sub(name, &["--until-end"]).with_code(0);
    }
    node.run(&["push", "k", "--chunk", "raw", "--quiet"]).finish(&vec![0; 32 << 20]).with_code(0);
    for bound in bounds {
        let ended = sub(bound, &[bound]).with_code(1).saying("gap: ").saying("the output is incomplete");
        assert!(ended.stdout.starts_with(b"k"));
        sub(bound, &[bound]).with_code(0);
    }
}
