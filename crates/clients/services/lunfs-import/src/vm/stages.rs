//! Decides which links of a chain are copied, and from which base.
//!
//! A partial disk has a temporary snapshot, its *milestone*, for each prefix of the chain that it
//! has reached. That is named after the identity of the prefix, so that no link counts as copied
//! after VMware has consolidated it, reverted it or reused its name. A snapshot of the user equals
//! the milestone before it, and counts only together with that.

use lunfs_api::transfer::Version;
use lunfs_mover::plan::{Delta, State, id_of};

/// The most bytes that a snapshot keeps of its name.
const NAME_MAX: usize = 200;

/// A snapshot of VMware that can become ours.
pub struct Kept {
    /// The number of links that it has frozen.
    pub depth: usize,
    /// Its new name.
    pub name: String,
    /// Its time.
    pub created: (i64, u32),
}

/// A name for a snapshot of VMware, which allows any text and the same one twice.
pub fn snapshot_name(name: &str, taken: &[String]) -> String {
    // vSphere escapes the slashes of the date in its default name, even twice.
    let name = name.replace("%252f", "/").replace("%2f", "/");
    let name = name.trim().replace(|c: char| c.is_control() || "/@".contains(c), "_");
    let name = &name[..name.floor_char_boundary(NAME_MAX)];
    // lunfs deletes the snapshots that are named like its own.
    let prefix = if name.is_empty() || name.starts_with("lunfs-") { "vmware-" } else { "" };
    let numbered = (2..).map(|number| format!("{prefix}{name}-{number}"));
    let mut all = std::iter::once(format!("{prefix}{name}")).chain(numbered);
    all.find(|name| !taken.contains(name)).expect("a number is free")
}

/// The versions of one prefix of the chain.
pub struct Level {
    pub depth: usize,
    pub milestone: Version,
    pub snapshots: Vec<Version>,
}

/// One version to write.
pub struct Stage {
    /// The links of its base, and its own.
    pub links: std::ops::Range<usize>,
    pub delta: Delta,
}

/// What remains to be done.
#[derive(Default)]
pub struct Plan {
    /// The snapshots that stay. All others must go before the first stage.
    pub valid: Vec<Version>,
    pub stages: Vec<Stage>,
    /// The version with all links.
    pub last: Option<Version>,
}

/// Links between two wanted versions are copied as one.
pub fn plan(lineage: &str, levels: &[Level], state: &State) -> Plan {
    let id = |version: &Version| id_of(lineage, version);
    let has = |version: &Version| state.versions.contains(&id(version));
    let (mut plan, mut since) = (Plan::default(), 0);
    for (index, Level { depth, milestone, snapshots }) in levels.iter().enumerate() {
        let base = plan.last.as_ref().map(id);
        // Any earlier stage resets the disk.
        let begun = state.pending.as_ref().filter(|pending| {
            pending.version == id(milestone) && pending.base == base && plan.stages.is_empty()
        });
        if !has(milestone) && begun.is_none() && snapshots.is_empty() && index + 1 < levels.len() {
            continue;
        }
        let mut offset = begun.map_or(0, |pending| pending.offset);
        for version in std::iter::once(milestone).chain(snapshots).cloned() {
            let base = plan.last.replace(version.clone());
            let offset = std::mem::take(&mut offset);
            let links = std::mem::replace(&mut since, *depth)..*depth;
            match has(milestone) && has(&version) {
                true => plan.valid.push(version),
                false => plan.stages.push(Stage { links, delta: Delta { version, base, offset } }),
            }
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use lunfs_api::transfer::Pending;

    use super::*;

    /// Digits are milestones, and a letter is a snapshot of the digit before it.
    #[test]
    fn only_what_the_disk_lacks_of_this_chain_is_copied() {
        let version = |name: char| Version { name: name.into(), ..Version::default() };
        let id = |name| id_of("", &version(name));
        for (chain, has, begun, valid, stages) in [
            ("1 2 3", "", "", "", "3:0..3@0"),
            ("1 2 3", "2", "", "2", "3:2..3@0"),
            ("1 2 3", "", "2", "", "2:0..2@7 3:2..3@0"),
            ("1 2 3", "2", "32", "2", "3:2..3@7"),
            ("1 8 9", "12", "32", "1", "9:1..3@0"),
            ("1a 2", "", "2", "", "1:0..1@0 a:1..1@0 2:1..2@0"),
            ("8a 9", "1a", "", "", "8:0..1@0 a:1..1@0 9:1..2@0"),
            ("1a 2 3", "2", "32", "2", "1:0..1@0 a:1..1@0 3:2..3@0"),
            ("1 2", "1a", "2a", "1", "2:1..2@0"),
        ] {
            let levels = Vec::from_iter((1..).zip(chain.split(' ')).map(|(depth, names)| {
                let mut snapshots = Vec::from_iter(names.chars().map(version));
                Level { depth, milestone: snapshots.remove(0), snapshots }
            }));
            let mut begun = begun.chars().map(id);
            let pending =
                begun.next().map(|version| Pending { version, base: begun.next(), offset: 7 });
            let plan = plan(
                "",
                &levels,
                &State { damaged: Vec::new(), versions: has.chars().map(id).collect(), pending },
            );
            let shown = |stage: &Stage| {
                format!("{}:{:?}@{}", stage.delta.version.name, stage.links, stage.delta.offset)
            };
            assert_eq!(Vec::from_iter(plan.stages.iter().map(shown)).join(" "), stages);
            assert_eq!(
                String::from_iter(plan.valid.into_iter().map(|version| version.name)),
                valid
            );
        }
    }

    #[test]
    fn any_text_gives_a_free_name_of_a_snapshot() {
        for (name, new) in
            [("a/b@c\nd", "a_b_c_d"), ("old", "old-2"), ("lunfs-x", "vmware-lunfs-x")]
        {
            assert_eq!(snapshot_name(name, &["old".into()]), new);
        }
    }
}
