//! `lunfs df`: shows the space of mounted volumes.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_format::BLOCK;
use lunfs_host::control::{self, Request};
use serde_json::{Value, json};

use crate::client::location;
use crate::commands::disk;
use crate::output::out::{self, errln, outln};

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Mount point [default: all mounts of this machine]
    dir: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Prints a line for each mount.
pub fn run(options: &Options) -> Result<ExitCode> {
    let mounts = match &options.dir {
        Some(dir) => vec![location::mount_around(dir)?],
        None => control::lunfs_mounts()?,
    };
    let (mut rows, mut code) = (Vec::new(), ExitCode::SUCCESS);
    for mount in &mounts {
        match location::call(mount, &Request::Info) {
            Ok(info) => rows.push(row(&info)),
            Err(e) if options.dir.is_some() => return Err(e),
            // A dead or hung mount must not hide the others.
            Err(e) => {
                errln!("{e:#}");
                code = ExitCode::FAILURE;
            }
        }
    }
    if options.json {
        out::json(json!({ "mounts": rows }));
        return Ok(code);
    }
    print(["label", "size", "used", "available", "use", "space", "mounted on"]);
    for row in &rows {
        let [size, used, available] = ["size", "used", "available"].map(|it| disk::bytes(&row[it]));
        let percent = row["used_percent"].as_u64().map_or("-".into(), |it| format!("{it}%"));
        let text = |key: &str| row[key].as_str().filter(|it| !it.is_empty()).unwrap_or("-");
        print([
            text("label"),
            &size,
            &used,
            &available,
            &percent,
            text("fullness"),
            text("mountpoint"),
        ]);
    }
    Ok(code)
}

fn print([label, size, used, available, percent, fullness, point]: [&str; 7]) {
    outln!("{label:16} {size:>10} {used:>10} {available:>10} {percent:>4}  {fullness:8}  {point}");
}

/// The space in the daemon's reply, with the meanings of df(1).
fn row(info: &Value) -> Value {
    let bytes = |key: &str| info[key].as_u64().map(|blocks| blocks.saturating_mul(BLOCK as u64));
    let (size, available) = (bytes("blocks_total"), bytes("blocks_available"));
    let used = size.zip(bytes("blocks_free")).map(|(size, free)| size.saturating_sub(free));
    let percent = used.zip(available).map(|(used, available)| {
        (u128::from(used) * 100).div_ceil((u128::from(used) + u128::from(available)).max(1))
    });
    json!({
        "mountpoint": info["mountpoint"],
        "source": info["source"],
        "label": info["label"],
        "size": size,
        "used": used,
        "available": available,
        "available_to_root": bytes("blocks_available_to_root"),
        "used_percent": percent,
        "fullness": info["fullness"],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_is_rounded_up_and_excludes_the_reserves() {
        for (free, available, percent) in
            [(1000, 900, 0), (999, 899, 1), (550, 450, 50), (100, 0, 100)]
        {
            let info =
                json!({ "blocks_total": 1000, "blocks_free": free, "blocks_available": available });
            assert_eq!(row(&info)["used_percent"], percent);
        }
        assert_eq!(row(&json!({}))["used"], Value::Null);
    }
}
