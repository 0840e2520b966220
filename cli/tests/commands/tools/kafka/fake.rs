//! A broker with the protocol of Kafka. It has markers of transactions, and offsets without a record. The mock cluster
//! of `scripts/check/kafka` has neither. The only topic is `t`, with one partition.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const FETCH: i16 = 1;
const LIST_OFFSETS: i16 = 2;
const METADATA: i16 = 3;

/// An offset of the partition.
#[derive(Clone, Copy)]
pub(super) enum Entry {
    Record(&'static str),
    /// The end of a transaction.
    Marker,
    /// Compaction removed the record.
    Hole,
}

#[derive(Default)]
struct Log {
    entries: Vec<Entry>,
    fetches: usize,
}

/// The running broker. Its threads end with the test.
pub(super) struct Kafka {
    pub(super) address: String,
    log: Arc<Mutex<Log>>,
}

impl Kafka {
    pub(super) fn start(entries: &[Entry]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let log = Arc::new(Mutex::new(Log { entries: entries.to_vec(), fetches: 0 }));
        let shared = Arc::clone(&log);
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let log = Arc::clone(&shared);
                std::thread::spawn(move || while answer(&stream, port, &log).is_some() {});
            }
        });
        Self { address: format!("127.0.0.1:{port}"), log }
    }

    pub(super) fn append(&self, entries: &[Entry]) {
        self.log.lock().unwrap().entries.extend(entries);
    }

    /// The number of fetches so far.
    pub(super) fn fetches(&self) -> usize {
        self.log.lock().unwrap().fetches
    }
}

/// Answers one request. `None` when the connection has ended.
fn answer(mut stream: &TcpStream, port: u16, log: &Mutex<Log>) -> Option<()> {
    let mut len = [0; 4];
    stream.read_exact(&mut len).ok()?;
    let mut request = vec![0; usize::try_from(i32::from_be_bytes(len)).unwrap()];
    stream.read_exact(&mut request).ok()?;
    let api = i16::from_be_bytes([request[0], request[1]]);
    let mut body = request[4..8].to_vec();
    // Every request names the topic `t` once, and ends with its only partition.
    let end = |from: usize| i64::from_be_bytes(request[request.len() - from..][..8].try_into().unwrap());
    match api {
        METADATA => {
            body.extend([0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 1, 0, 9]);
            body.extend(b"127.0.0.1");
            body.extend(i32::from(port).to_be_bytes());
            body.extend([0xff, 0xff, 0xff, 0xff, 0, 0, 0, 1]);
            // One topic without an error, not internal, with one partition: index 0, leader 1, no replicas.
            body.extend([0, 0, 0, 1, 0, 0, 0, 1, b't', 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
            body.extend([0; 8]);
        }
        LIST_OFFSETS => {
            let at = if end(8) == -1 { log.lock().unwrap().entries.len() } else { 0 };
            body.extend([0, 0, 0, 0, 0, 0, 0, 1, 0, 1, b't', 0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
            body.extend([(-1_i64).to_be_bytes(), i64::try_from(at).unwrap().to_be_bytes()].concat());
        }
        FETCH => {
            let (records, len) = fetch(log, usize::try_from(end(12)).unwrap());
            body.extend([0, 0, 0, 0, 0, 0, 0, 1, 0, 1, b't', 0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
            body.extend([len.to_be_bytes(), len.to_be_bytes()].concat());
            body.extend([0; 4]);
            body.extend(i32::try_from(records.len()).unwrap().to_be_bytes());
            body.extend(records);
        }
        _ => panic!("request {api}"),
    }
    let len = i32::try_from(body.len()).unwrap().to_be_bytes();
    stream.write_all(&[&len[..], &body].concat()).ok()
}

/// Waits up to half a second for batches at this offset or later. Returns the batches and the partition's end offset.
fn fetch(log: &Mutex<Log>, offset: usize) -> (Vec<u8>, i64) {
    let started = Instant::now();
    log.lock().unwrap().fetches += 1;
    loop {
        let entries = log.lock().unwrap().entries.clone();
        let batches: Vec<u8> = (offset..entries.len()).flat_map(|at| batch(at, entries[at])).collect();
        if !batches.is_empty() || started.elapsed() > Duration::from_millis(500) {
            return (batches, i64::try_from(entries.len()).unwrap());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A record batch of version 2 with one record.
fn batch(offset: usize, entry: Entry) -> Vec<u8> {
    let (attributes, key, value): (u8, &[u8], &[u8]) = match entry {
        Entry::Record(value) => (0, b"k", value.as_bytes()),
        Entry::Marker => (0x30, &[0, 0, 0, 1], &[0; 6]),
        Entry::Hole => return Vec::new(),
    };
    // Lengths are zigzag numbers below 64, so each has one byte.
    let zigzag = |len: usize| u8::try_from(2 * len).unwrap();
    let record = [&[0, 0, 0, zigzag(key.len())], key, &[zigzag(value.len())], value, &[0]].concat();
    let mut checked = vec![0, attributes, 0, 0, 0, 0];
    checked.extend([0; 16]);
    checked.extend([0xff; 14]);
    checked.extend([0, 0, 0, 1, zigzag(record.len())]);
    checked.extend(record);
    let mut batch = i64::try_from(offset).unwrap().to_be_bytes().to_vec();
    batch.extend(i32::try_from(checked.len() + 9).unwrap().to_be_bytes());
    batch.extend([0, 0, 0, 0, 2]);
    batch.extend(crc32c(&checked).to_be_bytes());
    batch.extend(checked);
    batch
}

fn crc32c(bytes: &[u8]) -> u32 {
    let bit = |crc: u32| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), |crc, _| bit(crc)))
}
