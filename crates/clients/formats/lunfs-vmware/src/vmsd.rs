//! Reads the list of a VM's snapshots.

use anyhow::Result;

use crate::dictionary::Dictionary;

/// A snapshot of a VM.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Snapshot {
    /// The display name; may be empty, and need not be unique.
    pub name: String,
    /// Seconds and nanoseconds since 1970.
    pub created: Option<(i64, u32)>,
    /// The links that the snapshot froze.
    pub files: Vec<String>,
}

/// Returns the snapshots of all branches, oldest first.
pub fn parse(bytes: &[u8]) -> Result<Vec<Snapshot>> {
    let keys = Dictionary::parse(bytes)?;
    // Entries beyond a count are left over from deleted snapshots.
    let count = |key: &str| keys.number(key).map(|count| count.unwrap_or(usize::MAX));
    let mut snapshots = Vec::new();
    for entry in keys.numbered("snapshot")?.into_iter().take(count("snapshot.numsnapshots")?) {
        let disks = keys.numbered(&format!("{entry}.disk"))?;
        let disks = disks.iter().take(count(&format!("{entry}.numdisks"))?);
        let files = disks.map(|disk| keys.text(&format!("{disk}.filename")).to_owned());
        let snapshot = Snapshot {
            name: keys.text(&format!("{entry}.displayname")).into(),
            created: created(&keys, entry),
            files: files.filter(|name| !name.is_empty()).collect(),
        };
        snapshots.push((keys.number::<u64>(&format!("{entry}.uid"))?, snapshot));
    }
    // IDs only grow, while a clock can be set back.
    snapshots.sort_by_key(|(uid, snapshot)| (*uid, snapshot.created));
    Ok(snapshots.into_iter().map(|(_, snapshot)| snapshot).collect())
}

fn created(keys: &Dictionary, entry: &str) -> Option<(i64, u32)> {
    let high: i32 = keys.text(&format!("{entry}.createtimehigh")).parse().ok()?;
    let low: i64 = keys.text(&format!("{entry}.createtimelow")).parse().ok()?;
    let micros = i64::from(high) << 32 | low & 0xffff_ffff;
    Some((micros.div_euclid(1_000_000), u32::try_from(micros.rem_euclid(1_000_000) * 1000).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_listed_oldest_first_without_deleted_ones() {
        let text = b"snapshot.numSnapshots=2\nsnapshot0.uid=10\nsnapshot2.uid=1\nsnapshot1.uid=9
            snapshot1.displayName=a\nsnapshot1.disk0.fileName=a.vmdk
            snapshot1.createTimeHigh=1\nsnapshot1.createTimeLow=-1";
        let created = Some((8589, 934_591_000));
        let first = Snapshot { name: "a".into(), created, files: vec!["a.vmdk".into()] };
        assert_eq!(parse(text).unwrap(), [first, Snapshot::default()]);
        assert_eq!(parse(b"").unwrap(), []);
    }
}
