//! Tests of `broky filebus`.

mod ends;
mod failures;
mod lossless;
mod lossy;
mod peers;
mod usage;

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use crate::folder::{folder, names};
use crate::lines::noise;
use crate::process::{Ended, Process, command, until};

/// The only file that may remain after the end of a lossless stream.
const RESIDUE: [&str; 1] = ["bus.lock"];

/// A folder with the files of one bus.
struct Bus {
    folder: PathBuf,
}

impl Bus {
    fn new(name: &str) -> Self {
        Self { folder: folder(&format!("filebus-{name}")) }
    }

    fn file(&self) -> PathBuf {
        self.folder.join("bus")
    }

    /// `broky filebus` with this FILE and these arguments.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = command(&["filebus", "--filename"]);
        command.arg(self.file()).args(args);
        command
    }

    fn start(&self, args: &[&str]) -> Process {
        Process::start(&mut self.command(args))
    }

    /// Starts a producer or consumer, and waits until it has joined the bus.
    fn join(&self, args: &[&str]) -> Process {
        self.joined(self.start(&[&["-v"], args].concat()))
    }

    /// Waits until a process with `-v` reports that it has joined the bus.
    fn joined(&self, process: Process) -> Process {
        process.until_said(&format!("{}, loss", self.file().display()));
        process
    }

    /// Starts a producer that reads this input from a file. The file is unlinked before the producer starts.
    fn produce(&self, args: &[&str], input: &[u8]) -> Process {
        let file = self.folder.join("input");
        fs::write(&file, input).unwrap();
        let stdin = File::open(&file).unwrap();
        fs::remove_file(&file).unwrap();
        Process::start_reading(&mut self.command(&[args, &["producer"]].concat()), stdin.into())
    }

    /// Waits until FILE has this content.
    fn until_holds(&self, content: &[u8]) {
        until("FILE has the expected content", || (fs::read(self.file()).ok()? == content).then_some(()));
    }

    /// The names of the files in the folder.
    fn names(&self) -> Vec<String> {
        names(&self.folder)
    }
}

/// Waits for a line on the process's stdout. The process must not write a second line until this call returns.
fn read_line(process: &mut Process) -> String {
    until("the process writes a line", || (process.unread_bytes() > 0).then_some(()));
    process.read_line()
}

/// Waits for the first bytes of the process, at most as many as fit in a pipe.
fn read(process: &mut Process, bytes: usize) -> Vec<u8> {
    until("the process writes enough", || (process.unread_bytes() >= bytes as u64).then_some(()));
    process.read(bytes)
}

/// Reads the output of all processes at the same time, until they end.
fn wait_for_all(processes: impl IntoIterator<Item = Process>) -> Vec<Ended> {
    let waits: Vec<_> = processes.into_iter().map(|process| thread::spawn(|| process.wait())).collect();
    waits.into_iter().map(|wait| wait.join().unwrap()).collect()
}

/// Numbered lines of eight bytes. Each begins with this letter.
fn records(letter: char, count: usize) -> Vec<u8> {
    (0..count).flat_map(|number| format!("{letter}{number:06}\n").into_bytes()).collect()
}

/// The lines of all outputs, sorted.
fn sorted_lines(outputs: &[Ended]) -> Vec<Vec<u8>> {
    let mut lines: Vec<_> = outputs
        .iter()
        .flat_map(|ended| ended.stdout.split_inclusive(|byte| *byte == b'\n'))
        .map(<[u8]>::to_vec)
        .collect();
    lines.sort();
    lines
}
