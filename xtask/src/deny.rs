//! Checks licences, duplicates and sources of the dependencies with cargo-deny.
//!
//! The prebuilt cargo-deny cannot parse current package ids (`registry+https://...#name@1.0.0`). It
//! gets its metadata from the program named by `CARGO`, so xtask acts as a cargo shim that rewrites
//! the ids to `name 1.0.0 (registry+https://...)` and passes everything else through.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail};
use serde_json::Value;

use crate::{shell, tools};

/// Environment variable with the path of the real cargo. If set, xtask runs as the shim.
pub const REAL_CARGO: &str = "LUNFS_CARGO";

/// Runs cargo-deny on the workspace. Advisories are left out: their database is a git
/// repository that not every builder can reach.
pub fn check() -> Result<()> {
    let this = std::env::current_exe().context("cannot locate xtask")?;
    let deny = tools::wheel("cargo-deny")?;
    let arguments = ["--log-level", "error", "check", "--hide-inclusion-graph"];
    shell::run(
        shell::command(deny, arguments)
            .args(["licenses", "bans", "sources"])
            .env(REAL_CARGO, shell::cargo_program())
            .env("CARGO", this),
    )
}

/// Forwards the arguments to `cargo`, rewriting package ids in metadata output.
pub fn run_shim(cargo: &OsStr) -> ExitCode {
    match forward(cargo) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("xtask (cargo shim): {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn forward(cargo: &OsStr) -> Result<bool> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let mut command = Command::new(cargo);
    command.args(&arguments).env_remove(REAL_CARGO);
    if arguments.first().is_none_or(|first| first != "metadata") {
        return Ok(command.status().context("cannot start cargo")?.success());
    }
    let output = command.stderr(Stdio::inherit()).output().context("cannot start cargo")?;
    if !output.status.success() {
        bail!("cargo metadata: {}", output.status);
    }
    let metadata: Value = serde_json::from_slice(&output.stdout).context("cargo metadata")?;
    println!("{}", with_old_ids(&metadata)?);
    Ok(true)
}

fn with_old_ids(metadata: &Value) -> Result<Value> {
    let packages = metadata["packages"].as_array().context("metadata without packages")?;
    let mut ids = BTreeMap::new();
    for package in packages {
        let text = |key: &str| package[key].as_str();
        let (Some(id), Some(name), Some(version)) = (text("id"), text("name"), text("version"))
        else {
            bail!("a package without id, name or version");
        };
        let url = id.split('#').next().unwrap_or(id);
        let source = text("source").unwrap_or(url);
        ids.insert(id.to_owned(), format!("{name} {version} ({source})"));
    }
    Ok(replace_ids(metadata, &ids))
}

fn replace_ids(value: &Value, ids: &BTreeMap<String, String>) -> Value {
    match value {
        Value::String(text) => Value::String(ids.get(text).unwrap_or(text).clone()),
        Value::Array(items) => items.iter().map(|item| replace_ids(item, ids)).collect(),
        Value::Object(fields) => {
            fields.iter().map(|(key, item)| (key.clone(), replace_ids(item, ids))).collect()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn package_ids_are_rewritten_everywhere() {
        let metadata = serde_json::json!({
            "packages": [
                {"id": "registry+https://x#a@1.0.0", "name": "a", "version": "1.0.0",
                 "source": "registry+https://x"},
                {"id": "path+file:///w/b#0.0.0", "name": "b", "version": "0.0.0", "source": null},
            ],
            "resolve": {"nodes": [{"id": "path+file:///w/b#0.0.0",
                                   "dependencies": ["registry+https://x#a@1.0.0"]}]},
        });
        let old = with_old_ids(&metadata).expect("valid metadata");
        assert_eq!(old["resolve"]["nodes"][0]["id"], "b 0.0.0 (path+file:///w/b)");
        let dependency = &old["resolve"]["nodes"][0]["dependencies"][0];
        assert_eq!(dependency, "a 1.0.0 (registry+https://x)");
    }
}
