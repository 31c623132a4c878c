//! Keeps one shared copy of each topic and header name, so that a record needs no allocation for them.

use std::collections::HashSet;
use std::sync::Arc;

/// The maximum number of cached names. A table with a new name in each row costs allocations, but not unbounded memory.
const KEPT: usize = 1024;

/// A longer name is not cached, because it is unlikely to recur.
const KEPT_BYTES: usize = 256;

/// A bounded cache of shared names.
#[derive(Debug, Default)]
pub(crate) struct InternedNames {
    kept: HashSet<Arc<str>>,
    /// The most recently used name, because rows of the same kind tend to arrive together.
    last: Option<Arc<str>>,
}

impl InternedNames {
    /// Returns the shared copy if the name is cached.
    pub(crate) fn known(&mut self, name: &str) -> Option<Arc<str>> {
        match &self.last {
            Some(last) if **last == *name => Some(Arc::clone(last)),
            _ => {
                let known = Arc::clone(self.kept.get(name)?);
                self.last = Some(Arc::clone(&known));
                Some(known)
            }
        }
    }

    /// Returns the shared copy, and creates it if necessary.
    pub(crate) fn intern(&mut self, name: &str) -> Arc<str> {
        if let Some(known) = self.known(name) {
            return known;
        }
        let name: Arc<str> = name.into();
        if name.len() <= KEPT_BYTES {
            if self.kept.len() >= KEPT {
                self.kept.clear();
            }
            self.kept.insert(Arc::clone(&name));
        }
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_name_is_not_copied_again() {
        let mut names = InternedNames::default();
        let first = names.intern("orders");
        names.intern("payments");
        assert!(Arc::ptr_eq(&first, &names.intern("orders")));
        assert!(names.known("never").is_none());
    }

    #[test]
    fn the_name_cache_is_bounded() {
        let mut names = InternedNames::default();
        for number in 0..10 * KEPT {
            assert_eq!(&*names.intern(&number.to_string()), number.to_string());
            assert!(names.kept.len() <= KEPT);
        }
        let long = "x".repeat(KEPT_BYTES + 1);
        assert_eq!(*names.intern(&long), *long);
        assert!(names.known(&long).is_none());
    }
}
