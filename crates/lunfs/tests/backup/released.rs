//! What released versions have stored outside a volume, or refer to from one (volumes/README.md).

use lunfs_harness::Mount;
use lunfs_needs::test_needs;

use super::site::Site;

const STORED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/volumes/stored-0.4.0.tar.zst");

#[test_needs(fuse, packers)]
fn backups_streams_replicas_archives_and_workloads_of_0_4_0_are_read_back() {
    let mut site = Site::new("released");
    site.variables.push(("RESTIC_PASSWORD", "golden"));
    assert!(site.shell("tar -xf \"$1\"").arg(STORED).status().unwrap().success());
    // The daemon finds the repository of the archived disk through this file.
    site.ok("umask 077; printf '%s\\n' RESTIC_REPOSITORY=$PWD/repo RESTIC_PASSWORD=golden \
         >/etc/lunfs/backup.env");
    let _mount = Mount::new(&site.fixture, "v.img", "old");

    site.ok("lunfs backup verify --all");
    site.ok("lunfs backup restore $(cat backup-id) --file d --to old/restored");
    site.ok("for part in full changes; do lunfs receive old/received <$part.stream; done");
    site.ok("lunfs clone old/received@one old/one; lunfs clone old/received@two old/two");
    site.ok("lunfs receive --promote old/replica <changes.stream");
    site.ok("lunfs disk fill old/idle");
    assert_eq!(site.ok("cd old; sha256sum --check ../sums").lines().count(), 5);
    assert!(site.ok("lunfs ha status --volume old").contains("golden"));
}
