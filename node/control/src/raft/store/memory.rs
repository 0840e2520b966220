//! A database in memory. Its pages are allocated when they are first written.
//!
//! redb's own backend keeps the whole file in one vector. When the file grows, redb copies the vector. The copy touches
//! every page, so even unused pages take physical memory. A log of a few kilobytes then costs tens of megabytes.

use std::collections::BTreeMap;
use std::io;
use std::sync::Mutex;

use redb::StorageBackend;

use crate::sync::lock;

const PAGE_BYTES: usize = 16 << 10;

#[derive(Debug, Default)]
struct File {
    len: u64,
    pages: BTreeMap<u64, Box<[u8]>>,
}

/// A redb backend in memory, made of pages.
#[derive(Debug, Default)]
pub(super) struct MemoryBackend(Mutex<File>);

/// Splits a range of the file into pieces, each within one page. A piece has the page number, the offset in the page,
/// and the part of the range that the piece covers.
fn pieces(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        if at >= len {
            return None;
        }
        let position = offset + at as u64;
        let page = position / PAGE_BYTES as u64;
        // The remainder is less than a page, so the conversion succeeds.
        let within = usize::try_from(position % PAGE_BYTES as u64).unwrap_or_default();
        let count = (PAGE_BYTES - within).min(len - at);
        let piece = (page, within, at..at + count);
        at += count;
        Some(piece)
    })
}

impl StorageBackend for MemoryBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.0).len)
    }

    fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let file = lock(&self.0);
        if offset + len as u64 > file.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut bytes = vec![0; len];
        for (page, within, range) in pieces(offset, len) {
            let stored = file.pages.get(&page).and_then(|page| page.get(within..within + range.len()));
            if let (Some(stored), Some(target)) = (stored, bytes.get_mut(range)) {
                target.copy_from_slice(stored);
            }
        }
        Ok(bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut file = lock(&self.0);
        file.len = len;
        let end = len.div_ceil(PAGE_BYTES as u64);
        drop(file.pages.split_off(&end));
        // Bytes after the end must read as zeroes when the file grows again.
        let within = usize::try_from(len % PAGE_BYTES as u64).unwrap_or_default();
        if within > 0
            && let Some(rest) = file.pages.get_mut(&(end - 1)).and_then(|page| page.get_mut(within..))
        {
            rest.fill(0);
        }
        Ok(())
    }

    fn sync_data(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut file = lock(&self.0);
        if offset + data.len() as u64 > file.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for (page, within, range) in pieces(offset, data.len()) {
            let page = file.pages.entry(page).or_insert_with(|| vec![0; PAGE_BYTES].into());
            let target = page.get_mut(within..within + range.len());
            if let (Some(target), Some(bytes)) = (target, data.get(range)) {
                target.copy_from_slice(bytes);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn paged_file_behaves_like_a_vector(steps in prop::collection::vec((0_u64..100_000, 0_usize..50_000, any::<u8>()), 1..30)) {
            let (file, mut model) = (MemoryBackend::default(), Vec::new());
            for (offset, len, byte) in steps {
                if byte % 4 == 0 {
                    file.set_len(offset).unwrap();
                    model.resize(usize::try_from(offset).unwrap(), 0);
                    continue;
                }
                let (start, end) = (usize::try_from(offset).unwrap(), usize::try_from(offset).unwrap() + len);
                let written = file.write(offset, &vec![byte; len]);
                prop_assert_eq!(written.is_ok(), end <= model.len());
                if written.is_ok() {
                    model[start..end].fill(byte);
                    prop_assert_eq!(&file.read(offset, len).unwrap(), &model[start..end]);
                }
            }
            prop_assert_eq!(file.len().unwrap(), model.len() as u64);
            prop_assert_eq!(file.read(0, model.len()).unwrap(), model);
        }
    }
}
