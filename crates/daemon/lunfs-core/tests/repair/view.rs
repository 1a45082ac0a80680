//! What a host reads from a volume, and whether a repair has reported each difference.

use std::collections::BTreeMap;

use lunfs_check::{Lost, Plan};
use lunfs_core::{FileId, FileKind, Volume};

use crate::support::disks::*;
use crate::support::*;

/// The file that a block was written to, its offset and its round; zeroes for a hole.
type Stamp = [u64; 4];

pub fn stamp(id: FileId, at: u64, round: u64) -> Vec<u8> {
    [id.addr.0, id.birth, at, round].map(u64::to_le_bytes).concat().repeat(128)
}

fn stamp_in(block: &[u8]) -> Stamp {
    assert!(block[32..] == block[..block.len() - 32], "a block has bytes that no file wrote");
    std::array::from_fn(|index| u64::from_le_bytes(block.as_chunks().0[index]))
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct File {
    /// Size, owner, mode and target.
    inode: (u64, u32, u32, Vec<u8>),
    xattr: Option<Vec<u8>>,
    /// The first two blocks of each extent, for the current state and each snapshot.
    pub states: BTreeMap<Option<String>, BTreeMap<u64, Stamp>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    pub names: BTreeMap<String, FileId>,
    pub files: BTreeMap<FileId, File>,
}

async fn read_file(v: &Volume, id: FileId) -> File {
    let attr = v.files.getattr(id).await.expect("getattr");
    let size = if attr.kind == FileKind::File { attr.size } else { 0 };
    let inode = (size, attr.uid, attr.mode, v.dirs.readlink(id).await.unwrap_or_default());
    let xattr = v.files.get_xattr(id, b"user.a").await.ok();
    let mut file = File { inode, xattr, states: BTreeMap::new() };
    let snapshots = v.disks.snapshots(id).await.unwrap_or_default();
    let states = snapshots.iter().map(|it| (Some(&it.name[..]), it.size));
    for (name, size) in states.chain([(None, size)]) {
        let blocks =
            file.states.entry(name.map(|it| String::from_utf8_lossy(it).into())).or_default();
        for at in (0..size).step_by(EXTENT as usize) {
            let bytes = match name {
                Some(name) => v.disks.read_snapshot(id, name, at, 8192).await,
                None => v.data.read(id, at, 8192).await,
            };
            blocks
                .extend((at..).step_by(4096).zip(bytes.expect("read").chunks(4096).map(stamp_in)));
        }
    }
    file
}

impl View {
    /// Mounts the volume and reads it. It must be clean after some more use.
    pub fn of(World { env, time, .. }: &World) -> View {
        block_on(time, async {
            let report = lunfs_check::check(&*env.lun, &Default::default()).await;
            let dead = report.expect("check").live_slots.len() as u64;
            let v = mount(env, "reader").await;
            let work = Box::pin(async {
                within(env, 60_000, wait_for_takeovers(env, &v, dead)).await;
                let view = View::read(&v).await;
                v.migrate().await.expect("migrate");
                for id in view.files.keys() {
                    match v.files.getattr(*id).await.expect("getattr") {
                        it if it.kind == FileKind::Directory => {
                            super::sample::create(&v, *id, "later", file()).await;
                        }
                        it if it.size > EXTENT => put(&v, *id, it.size / 2, &[1; 4096]).await,
                        _ => {}
                    }
                }
                view
            });
            let view = then_unmount(&v, work).await;
            env.fence.release_liveness_lock(v.slot());
            check_clean(env).await;
            view
        })
    }

    async fn read(v: &Volume) -> View {
        let (mut view, mut stack) = (View::default(), vec![("/".to_owned(), v.root())]);
        while let Some((path, id)) = stack.pop() {
            for entry in v.dirs.readdir(id, 0, 1000).await.unwrap_or_default() {
                let name = String::from_utf8_lossy(&entry.name);
                if name != "." && name != ".." {
                    let found = v.dirs.lookup(id, &entry.name).await.expect("lookup");
                    stack.push((format!("{}/{name}", path.trim_end_matches('/')), found.id));
                }
            }
            if !path.ends_with(".unproven") {
                view.files.insert(id, read_file(v, id).await);
            }
            view.names.insert(path, id);
        }
        view
    }

    /// Each block is a hole, or was written at its offset to its file or the source of that clone.
    pub fn assert_nothing_foreign(&self, before: &View) {
        for (id, file) in &self.files {
            let origin = before.names.get("/vm").filter(|_| before.names.get("/clone") == Some(id));
            let is_new = !before.files.contains_key(id);
            for (at, stamp) in file.states.values().flatten().filter(|it| *it.1 != [0; 4]) {
                let is_writer = |it: &FileId| [it.addr.0, it.birth] == stamp[..2];
                let is_own = is_new || is_writer(id) || origin.is_some_and(is_writer);
                assert!(is_own && stamp[2] == *at, "{id:?} has {stamp:?} at {at}");
            }
        }
    }

    /// Asserts that the plan names each difference from `before`.
    pub fn assert_reported(&self, before: &View, plan: &Plan) {
        let of =
            |id: FileId| plan.losses.iter().filter(move |it| self.names.get(&it.path) == Some(&id));
        let has = |id, kinds: &[Lost]| of(id).any(|it| kinds.contains(&it.what));
        for (path, id) in before.names.iter().filter(|it| self.names.get(it.0) != Some(it.1)) {
            let mut parents = before.names.iter().filter(|it| path.starts_with(it.0));
            assert!(parents.any(|it| has(*it.1, &[Lost::Names])), "{path}, {id:?} is gone");
        }
        for (id, old) in &before.files {
            let Some(new) = self.files.get(id) else { continue };
            assert!(new.inode == old.inode || has(*id, &[Lost::Inode]), "inode of {id:?}");
            assert!(new.xattr == old.xattr || has(*id, &[Lost::Inode, Lost::Attributes]), "{id:?}");
            for (name, blocks) in &old.states {
                let Some(now) = new.states.get(name) else {
                    assert!(
                        has(*id, &[Lost::Inode, Lost::Snapshots, Lost::All]),
                        "{id:?}@{name:?}"
                    );
                    continue;
                };
                for (at, _) in
                    now.iter().filter(|(at, it)| blocks.get(at).is_some_and(|old| old != *it))
                {
                    let mut ranges =
                        of(*id).filter(|it| it.snapshot == *name).flat_map(|it| &it.ranges);
                    assert!(
                        ranges.any(|it| it.contains(at)),
                        "{id:?}@{name:?} has changed at {at}"
                    );
                }
            }
        }
    }
}
