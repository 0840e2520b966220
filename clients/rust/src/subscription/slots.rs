//! The positions of one subscription, in little memory.
//!
//! With 1,024 vbuckets, the positions take 32 KiB, and a gateway has 100,000 subscriptions. But most positions of a quiet
//! subscription equal those of its neighbours. So they lie in *pages*, which the subscriptions of a client share until one of them
//! changes its own. A page without a known position takes no memory.

use std::collections::HashMap;
use std::sync::Arc;

use super::cursors::Slot;

const PAGE_SLOTS: usize = 32;
/// A client drops its unused pages when it has twice as many as after the last time, and at least this many.
const SWEEP_PAGES_MIN: usize = 128;

type Content = [Slot; PAGE_SLOTS];

/// One [`Slot`] for each vbucket.
#[derive(Clone, Default, Debug)]
pub(super) struct Slots {
    len: usize,
    pages: Vec<Page>,
}

#[derive(Clone, Debug)]
enum Page {
    Unknown,
    Shared(Arc<Content>),
    /// Unlike `Arc::make_mut`, this needs no atomic operation for each message.
    Own(Box<Content>),
}

/// The pages that the subscriptions of one client share, by a hash of their content.
#[derive(Default, Debug)]
pub(super) struct SharedPages {
    all: HashMap<u64, Arc<Content>>,
    sweep_at: usize,
}

impl Slots {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds unknown positions, up to `len`.
    pub(super) fn grow(&mut self, len: usize) {
        self.len = self.len.max(len);
        self.pages.resize(self.len.div_ceil(PAGE_SLOTS), Page::Unknown);
    }

    pub(super) fn get(&self, at: usize) -> Option<&Slot> {
        self.pages.get(at / PAGE_SLOTS).filter(|_| at < self.len)?.content().get(at % PAGE_SLOTS)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, at: usize) -> Option<&mut Slot> {
        let page = self.pages.get_mut(at / PAGE_SLOTS).filter(|_| at < self.len)?;
        if !matches!(page, Page::Own(_)) {
            page.make_own();
        }
        let Page::Own(content) = page else { unreachable!("the page was just copied") };
        content.get_mut(at % PAGE_SLOTS)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Slot> {
        self.pages.iter().flat_map(Page::content).take(self.len)
    }

    /// Replaces each own page by an equal shared one.
    pub(super) fn share(&mut self, shared: &mut SharedPages) {
        for page in &mut self.pages {
            if let Page::Own(content) = page {
                *page = Page::Shared(shared.equal_to(content));
            }
        }
    }
}

impl Page {
    #[cold]
    fn make_own(&mut self) {
        *self = Self::Own(Box::new(*self.content()));
    }

    fn content(&self) -> &Content {
        match self {
            Self::Unknown => &[Slot::UNKNOWN; PAGE_SLOTS],
            Self::Shared(content) => content,
            Self::Own(content) => content,
        }
    }
}

impl SharedPages {
    fn equal_to(&mut self, content: &Content) -> Arc<Content> {
        let hash = content.iter().fold(0, |hash, slot| slot.add_to_hash(hash));
        if let Some(known) = self.all.get(&hash).filter(|known| ***known == *content) {
            return Arc::clone(known);
        }
        if self.all.len() >= self.sweep_at {
            self.all.retain(|_, page| Arc::strong_count(page) > 1);
            self.sweep_at = SWEEP_PAGES_MIN.max(2 * self.all.len());
        }
        let page = Arc::new(*content);
        self.all.insert(hash, Arc::clone(&page));
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots_from(first: u64, shared: &mut SharedPages) -> Slots {
        let mut slots = Slots::default();
        slots.grow(100);
        for at in 0..100 {
            *slots.get_mut(at).unwrap() = Slot::UNKNOWN.before_message(1, first + at as u64);
        }
        slots.share(shared);
        slots
    }

    #[test]
    fn equal_positions_share_their_memory_but_no_later_change() {
        let mut shared = SharedPages::default();
        let mut crowd: Vec<_> = (0..100).map(|_| slots_from(5, &mut shared)).collect();
        assert_eq!(shared.all.values().map(Arc::strong_count).collect::<Vec<_>>(), [101; 4]);
        *crowd[0].get_mut(40).unwrap() = Slot::UNKNOWN;
        assert_eq!(crowd[0].iter().zip(crowd[1].iter()).filter(|(one, other)| one != other).count(), 1);
    }

    #[test]
    fn client_drops_unused_pages() {
        let mut shared = SharedPages::default();
        for first in 0..1_000 {
            slots_from(first, &mut shared);
        }
        assert!(shared.all.len() <= SWEEP_PAGES_MIN);
    }
}
