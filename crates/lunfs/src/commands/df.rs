//! `lunfs df`: shows the space of mounted volumes.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::reply::{Fullness, MountState, Overview};
use lunfs_api::{record, request};
use lunfs_client::location;
use lunfs_client::terminal::out::{self, errln, or_dash};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_format::BLOCK;
use lunfs_paths::resolve::{self, Mounts};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point, or /@POOL [default: all mounts of this machine]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// One per mounted volume and host.
        pub mounts: Vec<Row>,
    }

    /// The space of a mount, with the meanings of df(1).
    pub struct Row {
        /// Absolute path.
        pub mountpoint: String,
        /// Canonical path of the image or device.
        pub source: String,
        /// Name of the volume; may be empty.
        pub label: String,
        /// Space for files and metadata; null, like the following keys, if the storage takes over 1
        /// s.
        #[unit(bytes)]
        pub size: Option<u64>,
        /// Space in use.
        #[unit(bytes)]
        pub used: Option<u64>,
        /// Free space without the reserves.
        #[unit(bytes)]
        pub available: Option<u64>,
        /// Free space for root and exports.
        #[unit(bytes)]
        pub available_to_root: Option<u64>,
        /// Used / (used + available), rounded up.
        #[unit(percent)]
        pub used_percent: Option<u64>,
        /// `enough`, `low` (below 10 % available) or `critical` (below 3 %).
        pub fullness: Option<Fullness>,
        /// Used space of deleted files and disks that this host has yet to free.
        #[unit(bytes)]
        pub freeing: Option<u64>,
    }
}

/// Prints a line for each mount.
pub fn run(options: &Options) -> Result<ExitCode> {
    let Mounts { found: mounts, is_complete, is_single } = resolve::mounts(options.dir.as_deref())?;
    let mut rows = Vec::new();
    let mut code = if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    for mount in &mounts {
        match location::call(mount, request::Info) {
            Ok(info) => rows.push(row(info)),
            Err(e) if is_single => return Err(e),
            // A dead or hung mount must not hide the others.
            Err(e) => {
                errln!("{e:#}");
                code = ExitCode::FAILURE;
            }
        }
    }
    if options.json {
        out::json(Output { mounts: rows });
        return Ok(code);
    }
    let titles =
        ["label", ">size", ">used", ">available", ">use", "space", ">freeing", "mounted on"];
    let mut table = Table::new(&titles);
    for row in &rows {
        let [size, used, available, freeing] =
            [row.size, row.used, row.available, row.freeing].map(|bytes| or_dash(bytes.map(Size)));
        let percent = or_dash(row.used_percent.map(|percent| format!("{percent}%")));
        let label = if row.label.is_empty() { "-" } else { &row.label };
        let fullness = or_dash(row.fullness.as_ref());
        table.add(&[
            &label,
            &size,
            &used,
            &available,
            &percent,
            &fullness,
            &freeing,
            &row.mountpoint,
        ]);
    }
    table.print();
    Ok(code)
}

fn row(Overview { properties, mount, .. }: Overview) -> Row {
    let MountState { mountpoint, fullness, .. } = mount;
    let bytes = |blocks: Option<u64>| blocks.map(|blocks| blocks.saturating_mul(BLOCK as u64));
    let (size, available) = (bytes(mount.blocks_total), bytes(mount.blocks_available));
    let used = size.zip(bytes(mount.blocks_free)).map(|(size, free)| size.saturating_sub(free));
    let percent = used.zip(available).map(|(used, available)| {
        (u128::from(used) * 100).div_ceil((u128::from(used) + u128::from(available)).max(1))
    });
    Row {
        mountpoint,
        source: properties.source,
        label: properties.label,
        size,
        used,
        available,
        available_to_root: bytes(mount.blocks_available_to_root),
        used_percent: percent.and_then(|percent| percent.try_into().ok()),
        fullness,
        freeing: bytes(mount.blocks_freeing),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn use_is_rounded_up_and_excludes_the_reserves() {
        for (free, available, percent) in
            [(1000, 900, 0), (999, 899, 1), (550, 450, 50), (100, 0, 100)]
        {
            let info =
                json!({ "blocks_total": 1000, "blocks_free": free, "blocks_available": available });
            assert_eq!(row(serde_json::from_value(info).unwrap()).used_percent, Some(percent));
        }
        assert_eq!(row(Overview::default()).used, None);
    }
}
