//! Where the state of HA is stored (docs/reference/format.md). Its types are those of
//! `lunfs_rules::ha`.

use anyhow::{Context, Result};
use lunfs_client::failure::require;
use lunfs_client::records;
use lunfs_rules::Stored;
use lunfs_rules::advice;
use lunfs_rules::ha::records::{Catalog, Table, Workload};
use lunfs_sys::text::hex;
use lunfs_vm::libvirt::{Domain, Xml};
use serde::{Deserialize, Serialize};

use crate::site::Site;

/// The names of the two records in `ha`.
pub(crate) const TABLE: &str = "table";
pub(crate) const CATALOG: &str = "catalog";
const LOCK_PREFIX: &str = "ha:";
/// Leaves room for the prefixes and suffixes of its files.
const NAME_MAX: usize = 240;

/// What a machine needs to start a workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Definition {
    /// The XML of a domain.
    pub xml: String,
    /// The encoded words of a command.
    pub command: Vec<String>,
    /// The operation of libvirt after which the domain may have used other disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub doubt: Option<String>,
}

/// The record of `lunfs lock --once`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The host that has won.
    pub winner: Option<String>,
    /// The name that the winner has given itself. A host of 0.5.0 that asks drops it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub side: Option<String>,
}

impl Stored for Decision {
    const KIND: &str = "once";
    const NEVER_CHANGES: bool = true;
}

impl Stored for Definition {
    const KIND: &str = "workloads";
}

/// The name of a workload's lock.
pub fn lock_of(workload: &str) -> String {
    format!("{LOCK_PREFIX}{workload}")
}

/// The workload of a lock.
pub fn workload_of(lock: &str) -> Option<&str> {
    lock.strip_prefix(LOCK_PREFIX)
}

/// Accepts the name of a workload, which is also that of its files.
pub fn name(text: &str) -> Result<String> {
    let is_file_name = !matches!(text, "" | "." | "..") && !text.contains(['/', '\n', '\0']);
    require!(
        is_file_name && text.len() <= NAME_MAX,
        Invalid,
        "a name is one line of up to {NAME_MAX} bytes without a slash"
    );
    Ok(text.to_owned())
}

/// The name of a host's report.
pub fn report_of(host: &str) -> String {
    records::name(host).unwrap_or_else(|_| format!("@{}", hex(host.as_bytes())))
}

/// A workload that must exist.
pub fn get<'t>(table: &'t mut Table, name: &str) -> Result<&'t mut Workload> {
    let unknown = || format!("there is no workload {name}; `lunfs ha status` lists them");
    table.workloads.get_mut(name).with_context(unknown)
}

impl Site {
    /// Reads the table without its lock.
    pub fn table(&self) -> Result<Table> {
        self.read(TABLE)
    }

    /// Changes the table.
    pub fn change_table<R>(&self, change: impl FnOnce(&mut Table) -> Result<R>) -> Result<R> {
        self.records()?.update(TABLE, change)
    }

    /// Changes one workload, which must exist.
    pub fn edit(&self, name: &str, change: impl FnOnce(&mut Workload)) -> Result<()> {
        self.change_table(|table| get(table, name).map(change))
    }

    /// The domain of a workload. Only its name is known if its definition is damaged, which its
    /// start reports.
    pub(crate) fn stored_domain(&self, name: &str) -> Result<Domain> {
        Ok(Domain { name: name.into(), uuid: self.read_or_default::<Definition>(name)?.uuid() })
    }

    /// Reads the catalog without its lock.
    pub fn catalog(&self) -> Result<Catalog> {
        self.read(CATALOG)
    }

    /// Changes the catalog.
    pub fn change_catalog<R>(&self, change: impl FnOnce(&mut Catalog) -> Result<R>) -> Result<R> {
        self.records()?.update(CATALOG, change)
    }
}

impl Definition {
    /// The UUID of its domain; empty if there is none.
    pub fn uuid(&self) -> String {
        Xml::parse(&self.xml).map(|xml| xml.uuid()).unwrap_or_default()
    }

    /// Why it must not start, and the remedy.
    pub fn refusal(&self, name: &str) -> Option<String> {
        Some(format!(
            "it may have switched to another disk when it last ended, in {}. If it has not, run \
             {force}; otherwise put that disk into the XML of {show}, define that, and run {add}",
            self.doubt.as_ref()?,
            force = advice!("lunfs ha start --force {}", name),
            show = advice!("lunfs ha info {}", name),
            add = advice!("lunfs ha add --redefine {}", name)
        ))
    }
}

#[cfg(test)]
mod tests {
    use lunfs_rules::ha::lock::Record;
    use lunfs_rules::ha::records::Roster;

    use super::*;

    /// Every key of a stored record is read, and written again.
    #[track_caller]
    fn assert_kept<T: Stored>(stored: &str) {
        let value: T = serde_json::from_str(stored).unwrap();
        let stored: serde_json::Value = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_value(value).unwrap(), stored);
    }

    #[test]
    fn the_records_of_version_1_are_read() {
        assert_kept::<Table>(
            r#"{"evacuated":["c"],"workloads":{"web":{"is_domain":true,"wanted":"killed",
            "priority":-1,"memory":2,"attempts":3,"delay_ms":4,"stop_ms":5,"failed_on":["a"],
            "error":"why","move_to":"b","moved_ms":6}}}"#,
        );
        assert_kept::<Definition>(r#"{"xml":"<domain/>","command":["sleep","1"]}"#);
        assert_kept::<Record>(
            r#"{"token":2,"waiters":[],"holders":[{"id":9,"mount":{"slot":1,"incarnation":3},
            "host":"a","pid":4,"mode":"joining","hold_off_ms":6000,"token":2}]}"#,
        );
        assert_kept::<Decision>(r#"{"winner":"a"}"#);
    }

    #[test]
    fn the_records_of_0_5_0_are_read() {
        assert_kept::<Definition>(r#"{"xml":"<domain/>","command":[],"doubt":"a copy"}"#);
        assert_kept::<Catalog>(
            r#"{"volume":"v","revision":1,"needs":{"web":{"volumes":{"/m":"w"},"declared":["/m"],
            "pools":{"p":"/m/p"},
            "local":["/iso"],"unfenced":["/dev/sdb"],"allows_unfenced":true}},"rules":{
            "a":{"demand":"apart","workloads":["x","y"],"is_soft":false},
            "b":{"demand":"together","workloads":["x","z"],"is_soft":true},
            "c":{"demand":{"on":["m1"]},"workloads":["x"],"is_soft":false}}}"#,
        );
        assert_kept::<Roster>(
            r#"{"mount":{"slot":1,"incarnation":3},"workloads":{"db":null,
            "web":{"kind":"io_error","text":"why"}}}"#,
        );
    }
}
