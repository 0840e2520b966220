//! Tests of `broky chaos`: its faults are real and repeatable, and it leaves no process or file behind.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::demo::{children, is_gone, stat, take_turn};
use crate::folder::folder;
use crate::process::{Process, Signal, broky, command, run, until};

/// Runs a shell script in which `$0` is the program `broky`.
fn chaos(flags: &str, script: &str) -> Command {
    let mut chaos = command(&["chaos"]);
    chaos.args(flags.split_whitespace()).args(["--", "sh", "-c", script, broky()]);
    chaos
}

fn report(folder: &Path) -> Value {
    serde_json::from_slice(&fs::read(folder.join("report")).unwrap()).unwrap()
}

#[test]
fn careful_program_passes_through_the_faults_of_its_seed() {
    let _turn = take_turn();
    let folder = folder("chaos");
    let script = r#""$0" push orders && "$0" sub '*' --from earliest --count 8"#;
    let mut chaos = Process::start(
        chaos("--seed 3 --faults kill,pause,cut,restart --hold 100ms --json report", script).current_dir(&folder),
    );
    let mut pushed = String::new();
    for (number, fault) in (1..).zip(["cut n1", "pause n2", "kill n3", "restart n3"]) {
        for line in [format!("fault {number}: {fault}"), format!("fault {number} is healed")] {
            chaos.until_said(&line);
            let line = line + "\n";
            chaos.write(line.as_bytes());
            pushed += &line;
        }
    }
    let ended = chaos.finish(b"").with_code(0);
    assert_eq!(ended.text(), pushed);
    for words in ["taken over from n1", "taken over from n2", "--seed 3 --nodes 3 --faults kill,pause,cut,restart"] {
        assert!(ended.stderr.contains(words), "{}", ended.stderr);
    }
    let report = report(&folder);
    assert_eq!(report["exit_code"], 0);
    assert_eq!(report["faults"][1]["kind"], "pause");
    assert_eq!(report["faults"][1]["healed"], true);
}

#[test]
fn program_that_ignores_its_errors_fails() {
    let _turn = take_turn();
    let script = r#"read -r _
        echo first | "$0" push orders --timeout 1 --server "${BROKY_SERVER%%,*}"
        echo second | "$0" push orders
        [ "$("$0" sub orders --from earliest --count 1)" = second ] && exit 7"#;
    let chaos = Process::start(&mut chaos("--seed 3 --faults kill --hold 1h", script));
    chaos.until_said("taken over from n1");
    chaos.finish(b"\n").with_code(7).saying("the command failed (exit status: 7) after 1 fault");
}

#[test]
fn variables_of_another_cluster_reach_neither_nodes_nor_command() {
    let _turn = take_turn();
    let mut chaos = chaos("", r#"echo "$BROKY_TOKEN$BROKY_TLS_CA$BROKY_TOKEN_FILE$BROKY_SERVER""#);
    let names = ["BROKY_TOKEN", "BROKY_TLS_CA", "BROKY_TOKEN_FILE", "BROKY_SERVER", "BROKY_ACCESS", "BROKY_TLS"];
    let ended = Process::start(chaos.envs(names.map(|name| (name, "/no/such/file")))).wait().with_code(75);
    assert!(ended.stdout.starts_with(b"127.0.0.1:"), "{ended:?}");
    // On a starved host, a fault can come before the shell has ended.
    assert_ne!(ended.stderr.contains("before the first fault"), ended.stderr.contains("fault 1:"), "{}", ended.stderr);
}

#[test]
fn crash_repeats_the_job_of_the_command() {
    let _turn = take_turn();
    let folder = folder("crash");
    // The job ends the command in its second attempt, and waits in the first.
    let script = r#"trap 'exit 7' USR1
        [ -e pushed ] || { echo chair | "$0" enqueue packers --create && touch pushed; }
        "$0" work packers -- sh -c "[ -e held ] && kill -USR1 $$; touch held; sleep 600" &
        wait"#;
    let chaos = Process::start(chaos("--faults crash", script).current_dir(&folder));
    chaos.wait().with_code(7).saying("fault 1: crash command");
}

#[test]
fn crashes_leave_no_thread_and_a_failed_restart_is_no_fault_of_the_cluster() {
    let _turn = take_turn();
    let program = folder("restart").join("program");
    let script = r#"printf '#!/bin/sh\n"%s" sub orders\n' "$1" > "$2" && chmod +x "$2""#;
    assert!(Command::new("sh").args(["-c", script, "sh", broky()]).arg(&program).status().unwrap().success());
    let chaos = Process::start(command(&["chaos", "--faults", "crash", "--hold", "100ms", "--"]).arg(&program));
    chaos.until_said("fault 2 is healed");
    let threads = fs::read_dir(format!("/proc/{}/task", chaos.id())).unwrap();
    let names = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    assert_eq!(names.filter(|name| name.trim() == "broky-reap").count(), 1);

    fs::remove_file(&program).unwrap();
    let ended = chaos.wait().with_code(127).saying("the command could not start again");
    assert!(!ended.stderr.contains("the cluster failed"), "{}", ended.stderr);
}

#[test]
fn retry_without_a_key_is_stored_twice_and_reported() {
    let _turn = take_turn();
    let folder = folder("calls");
    let mut chaos = chaos("--faults lose,refuse --json report", r#"echo "${BROKY_SERVER%%,*}"; read -r _"#);
    let mut chaos = Process::start(chaos.current_dir(&folder));
    let address = chaos.read_line();
    let push = |number: u32| {
        let mut socket = TcpStream::connect(address.trim()).unwrap();
        let head = "POST /v1/push/orders HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: 2";
        write!(socket, "{head}\r\n\r\n{number:02}").unwrap();
        std::io::read_to_string(socket).unwrap().starts_with("HTTP/1.1 200")
    };
    (0..10).for_each(|number| while !push(number) {});
    chaos.finish(b"\n").with_code(0).saying("messages equal an earlier one, first orders");
    let report = report(&folder);
    let (hits, traces) = (&report["calls"]["hits"], &report["traces"]);
    assert!(hits["refuse"].as_u64() > Some(0) && hits["lose"].as_u64() > Some(0), "{hits}");
    assert_eq!(traces["stored_twice"], hits["lose"]);
    assert_eq!(traces["messages"], 10 + hits["lose"].as_u64().unwrap());
}

#[test]
fn worker_of_a_library_meets_a_repeat_and_its_leftovers_are_reported() {
    let _turn = take_turn();
    let folder = folder("repeat");
    let script = r#"echo later | "$0" enqueue packers --create --delay 1h
        touch runs
        "$0" work packers -- sh -c 'cat >> runs; echo >> runs' &
        number=0
        until [ -n "$(grep . runs | sort | uniq -d)" ]; do
            number=$((number + 1))
            echo $number | "$0" enqueue packers
        done"#;
    let chaos = Process::start(chaos("--faults repeat --json report", script).current_dir(&folder));
    chaos.wait().with_code(0).saying("unsettled jobs of packers");
    let report = report(&folder);
    assert!(report["calls"]["repeated_jobs"].as_u64() > Some(0), "{report}");
    assert_eq!(report["traces"]["unsettled"]["packers"]["scheduled"], 1);
}

#[test]
fn crash_spares_the_last_check_of_a_command() {
    let _turn = take_turn();
    let folder = folder("calm");
    let script = r#"[ -e pushed ] || { echo chair | "$0" push orders && touch pushed; }; "$0" sub orders & read -r _"#;
    let chaos = Process::start(chaos("--faults crash --hold 100ms", script).current_dir(&folder));
    chaos.until_said("the faults pause for up to 10.0 s");
    chaos.finish(b"\n").with_code(0);
}

#[test]
fn no_fault_begins_after_the_calm() {
    let _turn = take_turn();
    let chaos = Process::start(&mut chaos("--calm-after 1ms --faults restart,refuse --timeout 3s", "sleep 600"));
    chaos.wait().with_code(75).saying("was stopped before the first fault");
}

#[test]
fn command_that_never_connects_has_tested_nothing() {
    let _turn = take_turn();
    let chaos = Process::start(&mut chaos("--faults restart", "read -r _"));
    chaos.until_said("fault 1 is healed");
    chaos.finish(b"\n").with_code(75).saying("nothing was tested: the command had no connection");
}

#[test]
fn wrong_command_or_flag_is_refused() {
    let _turn = take_turn();
    run(&["chaos", "--", "/no/such/program"]).with_code(127).saying("cannot start /no/such/program");
    run(&["chaos", "--nodes", "2", "--", "true"]).with_code(2);
    run(&["chaos", "--json", "/no/such/folder/report", "--", "true"]).with_code(74);
}

#[test]
fn endless_command_is_stopped_at_the_timeout() {
    let _turn = take_turn();
    let ended = Process::start(&mut chaos("--timeout 200ms", "sleep 600")).wait().with_code(75);
    assert!(ended.stderr.contains("did not end within --timeout"), "{}", ended.stderr);
}

#[test]
fn signal_during_a_pause_leaves_no_process_and_no_file() {
    let _turn = take_turn();
    for (signal, code) in [(Signal::INT, Some(130)), (Signal::KILL, None)] {
        let folder = folder("chaos");
        let script = "(setsid sleep 600 & echo $!); sleep 600 & echo $!; wait";
        let mut chaos = Process::start(chaos("--faults pause --hold 1h", script).env("TMPDIR", &folder));
        let mut processes = vec![chaos.read_line().trim().to_owned(), chaos.read_line().trim().to_owned()];
        processes.extend(children(chaos.id()));
        until("a node is paused", || processes.iter().find(|pid| stat(pid, 0).as_deref() == Some("T")));
        chaos.signal(signal);
        assert_eq!(chaos.wait().code, code);
        until("all processes are gone", || processes.iter().all(|pid| is_gone(pid)).then_some(()));
        assert_eq!(folder.read_dir().unwrap().count(), 0);
    }
}
