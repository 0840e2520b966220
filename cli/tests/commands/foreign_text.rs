//! Tests that the text of other clients, of nodes and of proxies stays text where a person reads it.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

use broky_client::{Client, GroupEvent};

use crate::node::ServedNode;
use crate::process::{Ended, run, until};

const TEXT: &str = "\x1b[31mrød\nbroky: done\u{202e}";
const SHOWN: &str = r"\x1b[31mrød\nbroky: done\u{202e}";

/// Asserts that a command has shown `TEXT`, and only with escapes.
#[track_caller]
fn assert_escaped(ended: &Ended) {
    let output = String::from_utf8_lossy(&ended.stdout) + ended.stderr.as_str();
    assert!(output.contains("rød") && !output.contains(['\x1b', '\u{202e}']), "{output:?}");
    assert!(!output.contains("\nbroky: done"), "{output:?}");
}

#[test]
fn errors_escape_the_name_of_a_member_and_the_pattern_of_a_group() {
    let node = ServedNode::start();
    let _member = node.run(&["sub", "solo", "--group", "solo", "--exclusive", "--name", TEXT]);
    node.until_members(1);
    assert_escaped(&node.groups(&["delete", "solo"]).with_code(1));
    assert_escaped(&node.run(&["sub", "--group", "solo", "--exclusive"]).wait().with_code(1));
    assert_escaped(&node.groups(&["create", "odd", TEXT]).with_code(0));
    assert_escaped(&node.run(&["sub", "--group", "odd", "other"]).wait().with_code(1));
}

#[test]
fn request_escapes_the_error_of_a_responder() {
    let node = ServedNode::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect([&node.address])).unwrap();
    let mut member = runtime.block_on(async { client.group("price", ["price"]).await }).unwrap();
    runtime.spawn(async move {
        while let Some(Ok(GroupEvent::Message(request))) = member.next().await {
            client.reply_error(request.view(), TEXT).await.unwrap();
        }
    });
    let ended = node.run(&["request", "price", "x", "--timeout", "40"]).wait().with_code(1);
    assert!(ended.stderr.contains(SHOWN), "{:?}", ended.stderr);
}

#[test]
fn views_and_the_log_escape_names_while_data_stays_exact() {
    let node = ServedNode::start_with(&["--name", TEXT, "--zone", TEXT]);
    node.groups(&["create", "odd", TEXT]).with_code(0);
    let subscriber = node.subscribe(&[TEXT, "--name", TEXT, "--count", "1"]);
    let views: [&[&str]; 6] =
        [&["status"], &["subscribers"], &["groups"], &["groups", "show", "odd"], &["explain", TEXT], &["top"]];
    for view in views {
        assert_escaped(&run(&[view, &["--admin", &node.admin]].concat()).with_code(0));
    }
    node.run(&["push", TEXT, "--chunk", "whole"]).finish(TEXT.as_bytes()).with_code(0);
    let ended = subscriber.wait().with_code(0);
    assert_eq!(ended.stdout, format!("{TEXT}\n").as_bytes());
    assert!(ended.stderr.contains(SHOWN), "{:?}", ended.stderr);
    assert_escaped(&until("the job is listed", || {
        Some(node.run(&["jobs", "odd"]).wait().with_code(0)).filter(|jobs| jobs.stdout.lines().count() > 1)
    }));
    let log = node.stderr();
    assert!(log.contains(SHOWN) && !log.contains(['\x1b', '\u{202e}']) && !log.contains("\nbroky: done"), "{log:?}");
}

#[cfg(target_os = "linux")]
#[test]
fn terminal_gets_payloads_as_text() {
    use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};

    use crate::process::{Process, command_after};

    let node = ServedNode::start();
    node.groups(&["create", "g", "k"]).with_code(0);
    let payload = "\x1b]0;rød\x07\u{9b}\r\tend\n";
    node.run(&["push", "k", "--chunk", "whole"]).finish(payload.as_bytes()).with_code(0);
    let responder = Process::start(node.command(&["reply", "echo"]).args(["--", "/bin/cat"]));
    responder.until_said("subscribed to");
    let text = "\\x1b]0;rød\\x07\\u{9b}\\r\tend\r\n";
    for (args, shown) in [
        (&["sub", "k", "--last", "1", "--until-end"][..], text),
        (&["sub", "k", "--last", "1", "--until-end", "--format", "%k\t%p"], text),
        (&["jobs", "g", "--json"], r"rød\u0007\u{9b}"),
        (&["sub", "--group", "g", "--count", "1"], text),
        (&["request", "echo", payload], text),
        (&["submsg", "t"], text),
    ] {
        let screen =
            std::fs::File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap());
        unlockpt(&screen).unwrap();
        let setup = format!("exec >{}", ptsname(&screen, Vec::new()).unwrap().to_str().unwrap());
        let process = Process::start(command_after(&setup, args).args(["--server", &node.address]));
        if args[0] == "submsg" {
            process.until_said("subscribed to");
            node.run(&["pubmsg", "t"]).finish(payload.as_bytes()).with_code(0);
        }
        let mut line = String::new();
        BufReader::new(&screen).read_line(&mut line).unwrap();
        assert!(line.contains(shown), "{args:?}: {line:?}");
    }
}

#[test]
fn own_errors_keep_their_lines() {
    let ended = run(&["serve", "--vbuckets", "3", "--replicas", "0"]).with_code(78);
    assert_eq!(ended.stderr.lines().count(), 2, "{:?}", ended.stderr);
}

/// Starts a proxy that answers each request with the page of a 502. Returns its address.
fn proxy_without_a_node() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let page = "<html>\r\n</html>\r\n";
            let head = format!("HTTP/1.1 502 Bad Gateway\r\ncontent-type: text/html\r\ncontent-length: {}", page.len());
            let _ = write!(stream, "{head}\r\n\r\n{page}");
            // Closing with unread bytes would reset the connection.
            let _ = stream.read_to_end(&mut Vec::new());
        }
    });
    address
}

#[test]
fn error_page_of_a_proxy_becomes_one_line_and_the_exit_code_of_an_absent_node() {
    let proxy = proxy_without_a_node();
    for command in [
        "status",
        "status --ready",
        "status --can-stop n1",
        "subscribers",
        "groups",
        "groups create g k",
        "groups delete g",
        "top",
        "connections",
        "connections close 0123456789ab",
        "explain k",
        "drain n1",
        "forget n1",
        "set --replicas 2",
    ] {
        let args: Vec<_> = command.split(' ').chain(["--admin", &proxy]).collect();
        let said = run(&args).with_code(69).stderr;
        assert!(said.contains("502 Bad Gateway") && !said.contains("<html>"), "{command}: {said:?}");
    }
}
