//! Creates the files and directories that the workload needs.

use lunfs_core::{FileKind, Result, SetAttr, Volume};

use super::Fixture;
use super::naming::new;
use crate::executor::Owner;
use crate::guests;
use crate::model::file::Change;
use crate::world::World;

/// Their numbers and sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetupOptions {
    /// Number of files that all workers write.
    pub common: usize,
    /// Bytes of each.
    pub common_size: u64,
    /// Number of arena directories.
    pub arena: usize,
}

/// Creates the fixture and syncs it.
pub async fn set_up(
    world: &World,
    owner: Owner,
    volume: &Volume,
    options: SetupOptions,
) -> Result<Fixture> {
    let root = volume.root();
    let directory = || new(FileKind::Directory, &[]);
    let mut fixture = Fixture {
        shared: Some(volume.dirs.create(root, b"shared", directory()).await?.id),
        ..Fixture::default()
    };
    for worker in 0..world.options.hosts * world.options.workers {
        let name = format!("private{worker}");
        fixture.private.push(volume.dirs.create(root, name.as_bytes(), directory()).await?.id);
    }
    for number in 0..options.arena {
        let name = format!("arena{number}");
        fixture.arena.push(volume.dirs.create(root, name.as_bytes(), directory()).await?.id);
    }
    for number in 0..options.common {
        let name = format!("common{number}");
        let id = volume.dirs.create(root, name.as_bytes(), new(FileKind::File, &[])).await?.id;
        let size = SetAttr { size: Some(options.common_size), ..SetAttr::default() };
        let file = world.model.new_file();
        world.model.identify(file, id);
        let resize = Change::Resize(options.common_size);
        let (pending, _) = world.model.begin_bytes(file, &resize, owner);
        volume.files.setattr(id, size).await?;
        world.model.acknowledge_bytes(file, &pending);
        fixture.common.push((file, id));
    }
    for host in 0..world.options.hosts {
        let mut pair = Vec::new();
        for half in ["first", "second"] {
            let name = format!("{half} of {host}");
            let disk = volume.disks.create_disk(root, name.as_bytes(), new(FileKind::File, &[]), 8);
            pair.push(disk.await?.id);
        }
        fixture.pairs.push([pair[0], pair[1]]);
    }
    guests::set_up(world, volume).await?;
    let tick = world.model.tick();
    volume.sync().await?;
    world.model.synced(owner, tick, &[]);
    Ok(fixture)
}
