//! The command line, and the example of the manual.

use std::fs::File;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::Bus;
use crate::process::{Process, command, run};

const BROKY: &str = env!("CARGO_BIN_EXE_broky");

/// The flags of the original filebus work before the subcommand, and when the program is started as `pipebus`.
#[test]
fn flags_of_the_original_are_accepted() {
    let bus = Bus::new("flags");
    let pipebus = bus.folder.join("pipebus");
    symlink(BROKY, &pipebus).unwrap();
    let start = |rest: &[&str]| {
        let mut command = Command::new(&pipebus);
        command.args([
            "--back-pressure",
            "--lossless",
            "--block-size",
            "5",
            "--sleep-interval",
            "1",
            "-vv",
            "--verbose",
        ]);
        command.args(["--no-file-monitoring", "--filename"]).arg(bus.file()).args(rest).env_clear();
        Process::start(&mut command)
    };
    let mut producer = start(&["--impl", "python", "--sleep-interval", "0.01", "producer", "--blocking-read"]);
    producer.write(b"some input");
    producer.close_stdin();
    let consumer = start(&["--implementation", "bash", "consumer"]).wait().with_code(0);
    assert_eq!(consumer.stdout, b"some input");
    let said = producer.wait().with_code(0).stderr;
    assert_eq!(said.matches("published 5 bytes").count(), 2, "{said}");
}

/// The original accepts every unique prefix of a flag. After `producer`, `--block` means `--blocking-read`.
#[test]
fn flags_can_be_abbreviated() {
    let bus = Bus::new("abbreviated");
    let filebus = bus.folder.join("filebus");
    symlink(BROKY, &filebus).unwrap();
    let start = |mut command: Command, flags: &str| {
        Process::start(command.arg("--f").arg(bus.file()).args(flags.split(' ')).env_clear())
    };
    let consumer = start(command(&["filebus"]), "--l --no-file --sleep=0.01 --implem bash --v consumer");
    let producer = start(Command::new(filebus), "--back --block 2 --i python --ver --verb producer --block");
    let said = producer.finish(b"four").with_code(0).stderr;
    assert_eq!(said.matches("published 2 bytes").count(), 2, "{said}");
    assert_eq!(consumer.wait().with_code(0).stdout, b"four");
    run(&["filebus", "--filename", "x", "--b", "consumer"]).with_code(2);
}

#[test]
fn help_exists_at_both_levels() {
    for args in [&["filebus", "-h"][..], &["filebus", "producer", "-h"], &["filebus", "consumer", "--help"]] {
        let help = run(args).with_code(0).text();
        assert!(help.contains("--filename <FILE>"), "{help}");
    }
}

#[test]
fn missing_arguments_give_the_usage() {
    for args in [&["filebus"][..], &["filebus", "--filename", "x"], &["filebus", "producer"], &["filebus", "consumer"]]
    {
        let error = run(args).with_code(2).stderr;
        assert!(error.contains("Usage: "), "{error}");
        assert!(!error.contains("panicked"), "{error}");
    }
    for (flag, value) in [("--block-size", "0"), ("--sleep-interval", "soon"), ("--impl", "perl")] {
        let error = run(&["filebus", "--filename", "x", flag, value, "consumer"]).with_code(2).stderr;
        assert!(error.contains(flag) && error.contains(value), "{error}");
    }
}

#[test]
fn example_of_the_manual_works() {
    let page = include_str!("../../../../../docs/tools/filebus.md");
    let example = page.split("```sh\n").nth(1).unwrap().split("```").next().unwrap();
    let bus = Bus::new("manual");
    let path = format!("{}:/usr/bin:/bin", Path::new(BROKY).parent().unwrap().display());
    let mut shell = Command::new("sh");
    shell.args(["-c", example]).current_dir(&bus.folder).env_clear().env("PATH", path);
    let said = Process::start_reading(&mut shell, File::open("/dev/null").unwrap().into()).wait().with_code(0);
    assert_eq!(said.stdout, b"100000\n", "{}", said.stderr);
}
