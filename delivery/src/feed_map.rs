//! A value for each feed.

use crate::feed::FeedId;

/// A value for each feed of this node. A `FeedId` never comes from another node, so an unknown id is a bug.
#[derive(Debug)]
pub(crate) struct FeedMap<T>(Box<[T]>);

impl<T> FeedMap<T> {
    #[inline]
    #[track_caller]
    pub(crate) fn at(&self, feed: FeedId) -> &T {
        let Some(value) = self.get(feed) else { panic!("there is no feed {}", feed.0) };
        value
    }

    #[inline]
    #[track_caller]
    pub(crate) fn at_mut(&mut self, feed: FeedId) -> &mut T {
        let Some(value) = self.0.get_mut(usize::from(feed.0)) else { panic!("there is no feed {}", feed.0) };
        value
    }

    /// The value of a feed. `None` for an unknown feed.
    pub(crate) fn get(&self, feed: FeedId) -> Option<&T> {
        self.0.get(usize::from(feed.0))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (FeedId, &T)> {
        (0..).map(FeedId).zip(&self.0)
    }

    pub(crate) fn values(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }
}

impl<T> Default for FeedMap<T> {
    fn default() -> Self {
        Self(Box::default())
    }
}

impl<T> FromIterator<T> for FeedMap<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> Self {
        Self(values.into_iter().collect())
    }
}
