//! Metadata contexts for `BLOCK_STATUS`. Pure.
//!
//! Changes since a snapshot are presented as a QEMU dirty bitmap (QEMU's docs/interop/nbd.rst),
//! which backup software understands.

const ALLOCATION: &str = "base:allocation";
const BITMAP: &str = "qemu:dirty-bitmap:";

/// A per-byte property that a client can query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Context {
    /// Which parts have data.
    Allocation,
    /// Which parts may have changed since a snapshot.
    Changes,
}

/// A set of contexts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contexts {
    pub allocation: bool,
    pub changes: bool,
}

impl Context {
    /// The context ID in replies.
    pub fn id(self) -> u32 {
        match self {
            Context::Allocation => 1,
            Context::Changes => 2,
        }
    }

    /// The context's name. `since` names the base snapshot.
    pub fn name(self, since: &str) -> String {
        match self {
            Context::Allocation => ALLOCATION.into(),
            Context::Changes => format!("{BITMAP}{since}"),
        }
    }

    /// The status flags of a range that has, or lacks, the property.
    pub fn flags(self, is_set: bool) -> u32 {
        const HOLE: u32 = 1 << 0;
        const ZERO: u32 = 1 << 1;
        const DIRTY: u32 = 1 << 0;
        match (self, is_set) {
            (Context::Allocation, false) => HOLE | ZERO,
            (Context::Changes, true) => DIRTY,
            (Context::Allocation, true) | (Context::Changes, false) => 0,
        }
    }
}

impl Contexts {
    /// The contexts that match the queries. Selecting needs full names; listing also accepts
    /// prefixes or no query. `since` names the export's base snapshot, if any.
    pub fn matching(queries: &[&[u8]], selects: bool, since: Option<&str>) -> Contexts {
        let is_match = |context: Context, since: &str| {
            let name = context.name(since);
            let part = |query: &&[u8]| {
                !selects && query.ends_with(b":") && name.as_bytes().starts_with(query)
            };
            let all = !selects && queries.is_empty();
            all || queries.iter().any(|query| *query == name.as_bytes() || part(query))
        };
        Contexts {
            allocation: is_match(Context::Allocation, ""),
            changes: since.is_some_and(|since| is_match(Context::Changes, since)),
        }
    }

    pub fn is_empty(self) -> bool {
        self == Contexts::default()
    }

    /// The contexts in order of ID.
    pub fn list(self) -> impl Iterator<Item = Context> {
        let allocation = self.allocation.then_some(Context::Allocation);
        allocation.into_iter().chain(self.changes.then_some(Context::Changes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_selected_by_name_and_listed_by_prefix() {
        let matching = |query: &str, selects| {
            let found = Contexts::matching(&[query.as_bytes()], selects, Some("monday"));
            (found.allocation, found.changes)
        };
        let both = [
            ("base:allocation", (true, false)),
            ("qemu:dirty-bitmap:monday", (false, true)),
            ("qemu:dirty-bitmap:mon", (false, false)),
            ("qemu:dirty-bitmap", (false, false)),
            ("other:", (false, false)),
            ("", (false, false)),
        ];
        for (query, found) in both {
            assert_eq!((matching(query, true), matching(query, false)), (found, found), "{query}");
        }
        for (query, found) in [
            ("base:", (true, false)),
            ("qemu:", (false, true)),
            ("qemu:dirty-bitmap:", (false, true)),
        ] {
            assert_eq!((matching(query, true), matching(query, false)), ((false, false), found));
        }
        let all = Contexts::matching(&[], false, None);
        assert_eq!(all, Contexts { allocation: true, changes: false }, "there is no snapshot");
        assert!(Contexts::matching(&[], true, Some("monday")).is_empty());
    }
}
