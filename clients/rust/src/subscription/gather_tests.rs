use broky_proto::v1::{self, GapReason};
use prost::Message as _;

use super::super::cursors::Cursors;
use super::super::intake::Intake;
use super::*;

const BASE: u64 = 1 << 40;

/// The parts of a subscription to four vbuckets, each at offset 5.
struct Reader(Intake, Held);

impl Reader {
    fn new() -> Self {
        let mut intake = Intake::new(Cursors::new(false, Vec::new()), false, std::sync::Arc::default());
        let confirmed = v1::Confirmed { cluster_id: vec![1; 16].into(), vbuckets: 4, ..v1::Confirmed::default() };
        let cursors = (0..4).map(|vbucket| v1::Cursor { vbucket, offset: 5, ..v1::Cursor::default() }).collect();
        let delivery = v1::Delivery { confirmed: Some(confirmed), cursors, ..v1::Delivery::default() };
        intake.handle_delivery(delivery.encode_to_vec().into()).unwrap();
        Self(intake, Held::default())
    }

    /// Holds a delivery with a gap in each of the vbuckets `lost`, and with a message at `(vbucket, offset)`.
    fn receive(&mut self, lost: &[u32], message: Option<(u32, u64)>) {
        let gap = |&vbucket| v1::Gap { vbucket, lineage: 1, from: 5, to: BASE, reason: GapReason::Lost.into() };
        let message = message.map(|(vbucket, offset)| v1::Message { vbucket, offset, ..v1::Message::default() });
        let (gaps, messages) = (lost.iter().map(gap).collect(), message.into_iter().collect());
        let delivery = v1::Delivery { gaps, messages, ..v1::Delivery::default() };
        self.1.add(self.0.handle_delivery(delivery.encode_to_vec().into()).unwrap().batch.unwrap(), 4);
    }

    /// The number of gaps and of messages in each held batch.
    fn shape(&self) -> Vec<(usize, usize)> {
        self.1.batches.iter().map(|batch| (batch.gaps.len(), batch.len())).collect()
    }

    /// The lineage and the offset of each vbucket in a resume token, after the application has taken some batches.
    fn positions(&self, taken: usize) -> Vec<(u64, u64)> {
        let resume = self.0.positions(self.1.batches.iter().skip(taken).map(|batch| (batch, 0, 0))).unwrap();
        resume.cursors.iter().map(|cursor| (cursor.lineage, cursor.offset)).collect()
    }
}

#[tokio::test]
async fn gaps_of_several_deliveries_come_in_one_batch_before_the_messages() {
    let mut reader = Reader::new();
    reader.receive(&[0, 1], Some((0, BASE)));
    reader.receive(&[2], Some((0, BASE + 1)));
    assert!(reader.1.gathering.is_some());
    reader.receive(&[3], None);
    assert!(reader.1.gathering.is_none());
    assert_eq!(reader.shape(), [(4, 0), (0, 1), (0, 1)]);
    assert_eq!(reader.positions(0), [(0, 5); 4]);
    assert_eq!(reader.positions(1), [(1, BASE); 4]);
    assert_eq!(reader.positions(2)[0], (1, BASE + 1));
}

#[tokio::test]
async fn gap_never_overtakes_a_message_of_its_vbucket() {
    let mut reader = Reader::new();
    reader.receive(&[0], Some((1, 5)));
    reader.receive(&[1], None);
    assert!(reader.1.gathering.is_none());
    assert_eq!(reader.shape(), [(1, 0), (0, 1), (1, 0)]);
    assert_eq!([reader.positions(1)[1], reader.positions(2)[1]], [(0, 5), (0, 6)]);
}
