//! A value for each vbucket.

use crate::id::{VBucketCount, VBucketId};

/// A value for each vbucket of a cluster.
///
/// [`VBucketMap::at`] panics for an unknown vbucket, so use it only with validated ids. Otherwise use
/// [`VBucketMap::get`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VBucketMap<T>(Box<[T]>);

impl<T> VBucketMap<T> {
    /// Creates a value for each vbucket.
    pub fn new(count: VBucketCount, value: impl FnMut(VBucketId) -> T) -> Self {
        Self(count.iter().map(value).collect())
    }

    /// The value of a vbucket.
    ///
    /// # Panics
    /// When there is no such vbucket.
    #[inline]
    #[must_use]
    #[track_caller]
    pub fn at(&self, vbucket: VBucketId) -> &T {
        let Some(value) = self.get(vbucket) else { panic!("there is no vbucket {vbucket}") };
        value
    }

    /// The value of a vbucket.
    ///
    /// # Panics
    /// When there is no such vbucket.
    #[inline]
    #[track_caller]
    pub fn at_mut(&mut self, vbucket: VBucketId) -> &mut T {
        let Some(value) = self.get_mut(vbucket) else { panic!("there is no vbucket {vbucket}") };
        value
    }

    /// The value of a vbucket, if there is such a vbucket.
    #[inline]
    #[must_use]
    pub fn get(&self, vbucket: VBucketId) -> Option<&T> {
        self.0.get(usize::from(vbucket.0))
    }

    /// The value of a vbucket, if there is such a vbucket.
    #[inline]
    pub fn get_mut(&mut self, vbucket: VBucketId) -> Option<&mut T> {
        self.0.get_mut(usize::from(vbucket.0))
    }

    /// The vbuckets and their values, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (VBucketId, &T)> {
        (0..=u16::MAX).map(VBucketId).zip(&self.0)
    }

    /// The values in ascending order of their vbuckets.
    pub fn values(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }

    /// The values in ascending order of their vbuckets.
    pub fn values_mut(&mut self) -> std::slice::IterMut<'_, T> {
        self.0.iter_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_vbucket_has_a_value() {
        let mut map = VBucketMap::new(VBucketCount::new(4).unwrap(), |vbucket| vbucket.0 * 10);
        *map.at_mut(VBucketId(2)) += 1;
        assert_eq!(
            map.iter().map(|(vbucket, value)| (vbucket.0, *value)).collect::<Vec<_>>(),
            [(0, 0), (1, 10), (2, 21), (3, 30)]
        );
        assert_eq!(map.at(VBucketId(1)), &10);
        assert_eq!((map.get(VBucketId(3)), map.get(VBucketId(4))), (Some(&30), None));
    }
}
