//! Stores the checker's records ([`super::compact`]): in memory if they are few, on disk if they are many.
//!
//! Records that are checked together go into the same *partition*, which is unrelated to a key_partition. The checker
//! loads one partition at a time, which limits its memory even with fifty million records. A small history, such as the
//! simulator's, never uses the disk.
//!
//! The records are in postcard's format. Most numbers in a history are small, and postcard encodes them in one or two
//! bytes.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{CheckError, DecodeError};

/// A folder for records that do not fit into memory. The first write creates the folder. Dropping this value removes
/// the folder with its content.
#[derive(Debug)]
pub(crate) struct Scratch {
    path: PathBuf,
}

impl Scratch {
    pub(crate) fn new(parent: Option<&Path>) -> Rc<Self> {
        // One process can judge several histories at once, so the names of their folders must differ.
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let parent = parent.map_or_else(std::env::temp_dir, Path::to_owned);
        Rc::new(Self { path: parent.join(format!("broky-check-{}-{number}", std::process::id())) })
    }

    fn append(&self, name: &str, bytes: &[u8]) -> Result<PathBuf, CheckError> {
        let scratch = |path: &Path| {
            let path = path.to_owned();
            |error| CheckError::Scratch { path, error }
        };
        fs::create_dir_all(&self.path).map_err(scratch(&self.path))?;
        let path = self.path.join(name);
        let file = OpenOptions::new().create(true).append(true).open(&path);
        file.and_then(|mut file: File| file.write_all(bytes)).map_err(scratch(&path))?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        match fs::remove_dir_all(&self.path) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => eprintln!("{} stays behind: {error}", self.path.display()),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Spool<T> {
    scratch: Rc<Scratch>,
    name: &'static str,
    partitions: Vec<Partition>,
    /// When the records of a partition reach this size in memory, the checker writes them to disk.
    gathered_bytes_max: usize,
    records: PhantomData<fn(T) -> T>,
}

#[derive(Default, Debug)]
struct Partition {
    gathered: Vec<u8>,
    file: Option<PathBuf>,
    count: usize,
}

impl<T: Serialize + DeserializeOwned> Spool<T> {
    pub(crate) fn new(scratch: &Rc<Scratch>, name: &'static str, partitions: usize, gathered_bytes_max: usize) -> Self {
        Self {
            scratch: Rc::clone(scratch),
            name,
            partitions: std::iter::repeat_with(Partition::default).take(partitions).collect(),
            gathered_bytes_max,
            records: PhantomData,
        }
    }

    /// Adds a record to the partition `number`, modulo the number of partitions.
    pub(crate) fn push(&mut self, number: usize, record: &T) -> Result<(), CheckError> {
        let at = number % self.partitions.len();
        let Some(partition) = self.partitions.get_mut(at) else { return Ok(()) };
        postcard::to_extend(record, &mut partition.gathered)
            .unwrap_or_else(|error| unreachable!("plain data has no encoding: {error}"));
        partition.count += 1;
        if partition.gathered.len() >= self.gathered_bytes_max {
            partition.file = Some(self.scratch.append(&format!("{}-{at}", self.name), &partition.gathered)?);
            partition.gathered.clear();
        }
        Ok(())
    }

    /// Removes and returns all records of a partition.
    pub(crate) fn take(&mut self, at: usize) -> Result<Vec<T>, CheckError> {
        let Some(partition) = self.partitions.get_mut(at).map(std::mem::take) else { return Ok(Vec::new()) };
        let mut records = Vec::with_capacity(partition.count);
        if let Some(path) = &partition.file {
            let bytes = fs::read(path).map_err(|error| CheckError::Scratch { path: path.clone(), error })?;
            decode(&bytes, &mut records).map_err(|error| CheckError::Damaged { path: path.clone(), error })?;
            // Remove the file to free disk space for later records.
            fs::remove_file(path).map_err(|error| CheckError::Scratch { path: path.clone(), error })?;
        }
        decode(&partition.gathered, &mut records)
            .map_err(|error| CheckError::Damaged { path: self.scratch.path.join(self.name), error })?;
        Ok(records)
    }
}

fn decode<T: DeserializeOwned>(mut bytes: &[u8], records: &mut Vec<T>) -> Result<(), DecodeError> {
    while !bytes.is_empty() {
        let (record, rest) = postcard::take_from_bytes(bytes)?;
        records.push(record);
        bytes = rest;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_come_back_from_memory_and_from_disk() {
        for gathered_bytes_max in [1, 64, 1 << 20] {
            let scratch = Scratch::new(None);
            let mut spool = Spool::<(u64, u32)>::new(&scratch, "numbers", 4, gathered_bytes_max);
            for number in 0..1_000_u32 {
                spool.push(number as usize, &(u64::from(number) << 30, number)).unwrap();
            }
            for partition in 0..4 {
                let records = spool.take(partition as usize).unwrap();
                assert_eq!(records.len(), 250);
                assert!(records.iter().zip((partition..).step_by(4)).all(|(record, number)| record.1 == number));
                assert!(spool.take(partition as usize).unwrap().is_empty());
            }
        }
    }

    #[test]
    fn folder_is_removed_with_the_last_that_uses_it() {
        let scratch = Scratch::new(None);
        let path = scratch.path.clone();
        let mut spool = Spool::<u64>::new(&scratch, "numbers", 1, 1);
        spool.push(0, &7).unwrap();
        drop(scratch);
        assert!(path.is_dir());
        drop(spool);
        assert!(!path.exists());
    }

    #[test]
    fn damaged_file_is_an_error() {
        let scratch = Scratch::new(None);
        let mut spool = Spool::<(u64, u64)>::new(&scratch, "numbers", 1, 1);
        spool.push(0, &(1 << 60, 2)).unwrap();
        fs::write(scratch.path.join("numbers-0"), [0xff]).unwrap();
        assert!(matches!(spool.take(0), Err(CheckError::Damaged { .. })));
    }
}
