//! A service instance that speaks the protocol of fanout, and the daemon under test.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::node::ServedNode;
use crate::process::{DEADLINE, Process, until};

/// An `--ack-timeout` that is longer than every wait of a test. So no test passes or fails by this timeout.
pub(super) const PATIENT: &str = "10m";

/// A running `broky fanout`.
pub(super) struct Daemon {
    pub(super) process: Process,
    pub(super) address: String,
}

impl Daemon {
    /// Starts a daemon for the topic `t`, with these additional flags.
    pub(super) fn start(node: &ServedNode, flags: &[&str]) -> Self {
        let mut args = vec!["fanout", "--id", "service", "--topic", "t", "--listen", "127.0.0.1:0", "-vv"];
        args.extend(flags);
        Self::of(node.run(&args))
    }

    /// Starts a daemon that waits long for acknowledgements. So a busy machine changes nothing in the test.
    pub(super) fn start_patient(node: &ServedNode) -> Self {
        Self::start(node, &["--ack-timeout", PATIENT])
    }

    pub(super) fn of(process: Process) -> Self {
        let address = process.until_said("instances connect to ").split_once(',').unwrap().0.to_owned();
        Self { process, address }
    }
}

/// A frame for an instance.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Record {
    pub(super) partition: u64,
    pub(super) offset: u64,
    pub(super) value: Vec<u8>,
    pub(super) is_ack_request: bool,
}

impl Record {
    fn decode(mut bytes: &[u8]) -> Self {
        fn varint(bytes: &mut &[u8]) -> u64 {
            let mut value = 0;
            for shift in (0..).step_by(7) {
                let byte = bytes[0];
                *bytes = &bytes[1..];
                value |= u64::from(byte & 0x7f) << shift;
                if byte < 0x80 {
                    break;
                }
            }
            value
        }
        let mut record = Self::default();
        while !bytes.is_empty() {
            match varint(&mut bytes) {
                0x08 => record.partition = varint(&mut bytes),
                0x10 => record.offset = varint(&mut bytes),
                0x1a => {
                    let len = usize::try_from(varint(&mut bytes)).unwrap();
                    record.value = bytes[..len].to_vec();
                    bytes = &bytes[len..];
                }
                0x20 => record.is_ack_request = varint(&mut bytes) == 1,
                tag => panic!("tag {tag}"),
            }
        }
        record
    }

    /// The frame that acknowledges this record. Protobuf leaves out fields that are zero.
    pub(super) fn ack(&self) -> Vec<u8> {
        let mut message = Vec::new();
        for (tag, value) in [(0x08, self.partition), (0x10, self.offset)] {
            let mut rest = value;
            if value > 0 {
                message.push(tag);
                while rest >= 0x80 {
                    message.push(u8::try_from(rest & 0x7f).unwrap() | 0x80);
                    rest >>= 7;
                }
                message.push(u8::try_from(rest).unwrap());
            }
        }
        [&u32::try_from(message.len()).unwrap().to_le_bytes(), &message[..]].concat()
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8(self.value.clone()).unwrap()
    }
}

/// The connection of an instance.
pub(super) struct Instance(pub(super) TcpStream);

impl Instance {
    /// Connects with this id.
    pub(super) fn connect(address: &str, id: &str) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.set_nodelay(true).unwrap();
        stream.write_all(format!("{id}\n").as_bytes()).unwrap();
        Self(stream)
    }

    /// Reads the next frame. `None` when the connection has ended.
    pub(super) fn read(&mut self) -> Option<Record> {
        let mut len = [0; 4];
        if let Err(error) = self.0.read_exact(&mut len) {
            assert!(
                !matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
                "nothing within {DEADLINE:?}"
            );
            return None;
        }
        let mut message = vec![0; usize::try_from(u32::from_le_bytes(len)).unwrap()];
        self.0.read_exact(&mut message).ok()?;
        Some(Record::decode(&message))
    }

    pub(super) fn ack(&mut self, record: &Record) {
        // An error means that the connection has ended. The next read reports it.
        let _ = self.0.write_all(&record.ack());
    }

    /// Reads the next record, and answers the daemon's probes before it. Does not acknowledge the record.
    pub(super) fn next_record(&mut self) -> Option<Record> {
        loop {
            let record = self.read()?;
            if !record.is_ack_request {
                return Some(record);
            }
            self.ack(&record);
        }
    }

    /// Acknowledges each record on receipt, in a thread, until the connection ends.
    pub(super) fn work(mut self) -> Service {
        let connection = self.0.try_clone().unwrap();
        let (sender, records): (Sender<Record>, Receiver<Record>) = channel();
        std::thread::spawn(move || {
            while let Some(record) = self.next_record() {
                self.ack(&record);
                if sender.send(record).is_err() {
                    break;
                }
            }
        });
        Service { connection, records }
    }
}

/// An instance that acknowledges each record. Dropping it closes the connection.
pub(super) struct Service {
    connection: TcpStream,
    records: Receiver<Record>,
}

impl Service {
    pub(super) fn start(address: &str, id: &str) -> Self {
        Instance::connect(address, id).work()
    }

    /// The next acknowledged record.
    pub(super) fn next(&self) -> Record {
        self.records.recv_timeout(DEADLINE).unwrap()
    }

    /// The records that the instance has acknowledged since the last call.
    pub(super) fn taken(&self) -> Vec<Record> {
        self.records.try_iter().collect()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.connection.shutdown(std::net::Shutdown::Both);
    }
}

/// Collects the records of these instances until `count` different values have arrived. Returns the values of each
/// instance.
pub(super) fn collect(services: &[&Service], count: usize) -> Vec<Vec<String>> {
    let mut values = vec![Vec::new(); services.len()];
    until(&format!("{count} values have arrived"), || {
        for (service, values) in services.iter().zip(&mut values) {
            values.extend(service.taken().iter().map(Record::text));
        }
        let different: std::collections::HashSet<&String> = values.iter().flatten().collect();
        (different.len() >= count).then_some(())
    });
    values
}
