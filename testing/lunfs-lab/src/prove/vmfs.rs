//! `vmfs`: lunfs and dissect.vmfs read the same files from the datastores that the tests build,
//! and from the images in `--images`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use lunfs_harness::vmfs::{Datastore, Provision, Table};
use xtask::{root, shell, tools};

use super::world::World;
use super::{Measurement, Params};

const SCRIPT: &str = "testing/lunfs-lab/src/prove/vmfs.py";

/// Compares a datastore without partitions, and returns the number of its files.
pub fn compare(world: &World, extents: &[PathBuf]) -> Result<u64> {
    let mut python = shell::command(tools::dissect()?, [root().join(SCRIPT)]);
    // A file of ext4 ends at 16 TiB.
    let copy = format!("/dev/shm/lunfs-vmfs-{}", std::process::id());
    Ok(shell::output(python.arg(world.lunfs([]).get_program()).arg(copy).args(extents))?
        .trim()
        .parse()?)
}

/// Lints the script, and compares all datastores.
pub fn run(params: &Params) -> Result<Measurement> {
    let world = World::new("vmfs", params.is_slice)?;
    for linter in ["ruff check --no-cache", "mypy --strict --cache-dir=/dev/null"] {
        shell::run(
            shell::command(tools::dissect()?, ["-m"])
                .args(linter.split(' '))
                .arg(root().join(SCRIPT)),
        )?;
    }
    let (mut files, mut stores) = (0, 0);
    for version in [5, 6] {
        let (mut store, path) = (Datastore::new(version, "ds", 2), world.path("built"));
        store.add_samples();
        (0..20).for_each(|it| store.add(&format!("d/{it}"), &vec![it; 1 << it], Provision::Thin));
        store.finish();
        store.luns(&[Table::None])[0].save(&path);
        (files, stores) = (files + compare(&world, &[path])?, stores + 1);
    }
    for (name, packed) in params.images.as_deref().map(datastores).transpose()?.unwrap_or_default()
    {
        let extents = Vec::from_iter((0..packed.len()).map(|it| world.path(&it.to_string())));
        for (from, to) in packed.iter().zip(&extents) {
            shell::run(
                shell::command("zstd", ["-qdf", "--sparse", "--pass-through", "-o"])
                    .args([to, from]),
            )?;
        }
        if name.starts_with("lvm") {
            let said = lunfs_harness::stderr_of(&world.lunfs(["import"]).args(&extents).output()?);
            ensure!(said.contains("no superblock"), "{name}: {said}");
        } else if name.starts_with("vmfs3") {
            println!("{name} is skipped: dissect.vmfs cannot read its disks");
        } else {
            (files, stores) = (files + compare(&world, &extents)?, stores + 1);
        }
    }
    world.done();
    Ok(Measurement {
        measured: format!("{files} files of {stores} datastores"),
        bound: "all equal".into(),
        passed: true,
    })
}

/// The images by their datastore: `NAME-span-0` and `NAME-span-1` are extents of one.
fn datastores(dir: &Path) -> Result<BTreeMap<String, Vec<PathBuf>>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for entry in fs::read_dir(dir.canonicalize()?)? {
        let (entry, span) = (entry?, "-span");
        let name = entry.file_name().to_string_lossy().into_owned();
        all.entry(name.split_inclusive(span).take(1).collect()).or_default().push(entry.path());
    }
    ensure!(!all.is_empty(), "{} has no images", dir.display());
    Ok(all)
}
