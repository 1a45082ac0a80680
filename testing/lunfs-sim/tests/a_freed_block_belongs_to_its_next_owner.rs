//! Journal images of a freed block are not replayed over its next owner's data.

use lunfs_core::{FileId, FileKind, NewFile};
use lunfs_sim::script::Sim;

/// Names that fill several nodes of a directory.
const NAMES: usize = 60;
/// One-block files that reuse those nodes.
const FILES: usize = 40;

fn new(kind: FileKind) -> NewFile {
    NewFile { kind, mode: 0o755, umask: 0, uid: 0, gid: 0, rdev: 0, target: Vec::new() }
}

fn long_name(number: usize) -> Vec<u8> {
    format!("{number:0>200}").into_bytes()
}

/// A directory grows over several nodes and shrinks. The nodes are reused for synced file data, and
/// the host dies. The directory's lock never moved, so R7 allows the replay, and the blocks hold no
/// newer node. Only the revokes protect the data.
#[test]
fn a_node_that_became_a_file_stays_a_file() {
    let sim = Sim::named("a_node_that_became_a_file_stays_a_file");
    let [owner, survivor] = sim.hosts();

    let dir = sim.with(owner, |volume| async move {
        let made = volume.dirs.create(volume.root(), b"dir", new(FileKind::Directory)).await;
        let dir = made.expect("a directory").id;
        for number in 0..NAMES {
            let name = long_name(number);
            volume.dirs.create(dir, &name, new(FileKind::File)).await.expect("a file");
        }
        volume.data.fsync(dir).await.expect("durable");
        for number in 0..NAMES {
            volume.dirs.unlink(dir, &long_name(number)).await.expect("unlinked");
        }
        volume.data.fsync(dir).await.expect("durable");
        dir
    });
    let files: Vec<FileId> = (0..FILES)
        .map(|number| {
            let file = sim.create(owner, &format!("file {number}"));
            sim.write(owner, file, 0, &[contents(number); 4096]);
            sim.sync(owner, file);
            file
        })
        .collect();
    assert!(sim.holds_lock(owner, dir), "else R7 would do");
    sim.crash(owner);

    for (number, file) in files.into_iter().enumerate() {
        let found = sim.read(survivor, file, 0..4096);
        assert!(found == [contents(number); 4096], "file {number} is not what was written");
    }
    let revoked = sim.volume(survivor).counters().revokes_used;
    assert!(revoked > 0, "no revoke was needed: this run shows nothing");
    sim.check();
}

fn contents(number: usize) -> u8 {
    u8::try_from(number).expect("few files") + 1
}
