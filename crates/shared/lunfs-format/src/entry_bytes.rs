//! The key or value of a tree entry.
//!
//! Every change of a node copies all its entries, so a copy must not allocate: short byte strings
//! are stored inline, and long ones are shared.

use std::cmp::Ordering;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// Fits map entries, directory values and the keys of most names into 24 bytes.
const INLINE: usize = 22;

/// A byte string of fixed length that is cheap to clone. It compares like a slice.
#[derive(Clone)]
pub struct EntryBytes(Storage);

#[derive(Clone)]
enum Storage {
    Inline(u8, [u8; INLINE]),
    Shared(Arc<[u8]>),
}

const _: () = assert!(size_of::<EntryBytes>() <= 24);

impl EntryBytes {
    /// The empty string.
    pub const fn new() -> EntryBytes {
        EntryBytes(Storage::Inline(0, [0; INLINE]))
    }

    /// The bytes.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline(len, bytes) => bytes.get(..usize::from(*len)).unwrap_or_default(),
            Storage::Shared(bytes) => bytes,
        }
    }
}

impl Default for EntryBytes {
    fn default() -> EntryBytes {
        EntryBytes::new()
    }
}

impl From<&[u8]> for EntryBytes {
    fn from(bytes: &[u8]) -> EntryBytes {
        let mut inline = [0; INLINE];
        let Some(used) = inline.get_mut(..bytes.len()) else {
            return EntryBytes(Storage::Shared(bytes.into()));
        };
        used.copy_from_slice(bytes);
        EntryBytes(Storage::Inline(bytes.len() as u8, inline))
    }
}

impl From<Vec<u8>> for EntryBytes {
    fn from(bytes: Vec<u8>) -> EntryBytes {
        bytes.as_slice().into()
    }
}

impl FromIterator<u8> for EntryBytes {
    fn from_iter<I: IntoIterator<Item = u8>>(bytes: I) -> EntryBytes {
        Vec::from_iter(bytes).into()
    }
}

impl Deref for EntryBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

impl DerefMut for EntryBytes {
    fn deref_mut(&mut self) -> &mut [u8] {
        match &mut self.0 {
            Storage::Inline(len, bytes) => bytes.get_mut(..usize::from(*len)).unwrap_or_default(),
            Storage::Shared(bytes) => Arc::make_mut(bytes),
        }
    }
}

impl AsRef<[u8]> for EntryBytes {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl std::borrow::Borrow<[u8]> for EntryBytes {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for EntryBytes {
    #[inline]
    fn eq(&self, other: &EntryBytes) -> bool {
        **self == **other
    }
}

impl Eq for EntryBytes {}

impl PartialOrd for EntryBytes {
    #[inline]
    fn partial_cmp(&self, other: &EntryBytes) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for EntryBytes {
    /// Most keys differ in their first eight bytes, which compare as one number.
    #[inline]
    fn cmp(&self, other: &EntryBytes) -> Ordering {
        let head = |bytes: &[u8]| bytes.first_chunk().copied().map(u64::from_be_bytes);
        match (head(self), head(other)) {
            (Some(own), Some(others)) if own != others => own.cmp(&others),
            _ => (**self).cmp(&**other),
        }
    }
}

impl serde::Serialize for EntryBytes {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        (**self).serialize(to)
    }
}

impl fmt::Debug for EntryBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_bytes_of_any_length_behave_like_slices() {
        let lengths = [0, 1, 7, 8, 9, INLINE, INLINE + 1, 300];
        let all: Vec<Vec<u8>> = lengths
            .into_iter()
            .flat_map(|len| [0, 7, 8].map(|at| (0..len).map(|i| u8::from(i == at)).collect()))
            .collect();
        for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (a, b))) {
            let [x, y] = [a, b].map(|bytes| EntryBytes::from(bytes.clone()));
            assert_eq!((&*x, x.cmp(&y), x == y), (&a[..], a.cmp(b), a == b));
            let mut copy = x.clone();
            copy.fill(9);
            assert_eq!((&*x, copy.to_vec()), (&a[..], vec![9; a.len()]));
        }
    }
}
