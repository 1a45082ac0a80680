//! Finds the VM that `--vm` names.

use std::path::Path;

use anyhow::{Result, bail};
use lunfs_api::ErrorKind;
use lunfs_client::failure::refused;
use lunfs_image::survey::Found;
use lunfs_sys::text::encode;

use crate::origins::Origins;

/// The VMs that `wanted` may mean; at least one. A file goes before a name, and that before a name
/// in another case.
pub fn choose<'a>(
    origins: &Origins,
    all: &'a [Found],
    wanted: Option<&str>,
) -> Result<Vec<&'a Found>> {
    if all.is_empty() {
        let why = "the source has no VMX or OVF; --files lists what it has";
        bail!(refused(ErrorKind::NotFound, why.into()));
    }
    let Some(wanted) = wanted else { return Ok(all.iter().collect()) };
    let real = Path::new(wanted).canonicalize().map_or(wanted.into(), encode);
    let tests: [&dyn Fn(&Found) -> bool; 3] = [
        &|found| found.at.path == wanted || origins.sources.shown(&found.at) == real,
        &|found| found.vm.name == wanted,
        &|found| found.vm.name.to_lowercase() == wanted.to_lowercase(),
    ];
    for test in tests {
        let chosen = Vec::from_iter(all.iter().filter(|found| test(found)));
        if !chosen.is_empty() {
            return Ok(chosen);
        }
    }
    let why = format!("the source has no VM {wanted:?}; without --vm and --to, its VMs are listed");
    bail!(refused(ErrorKind::NotFound, why))
}
