//! The entry of a mount in libmount's table of userspace options.
//!
//! Without one, umount(8) takes the type from statfs(2). That says only `fuse`, so it would not run
//! `umount.fuse.lunfs`. A stale entry has no effect.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use lunfs_sys::replace::{Outlives, replace};

const TABLE: &str = "/run/mount/utab";
const HELPER: &str = "/sbin/umount.fuse.lunfs";
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Keeps an entry for `point` in the table while this process lives, if the helper is installed.
pub fn register(source: &Path, point: &Path) {
    if !Path::new(HELPER).exists() {
        return;
    }
    if let Err(error) = replace_entry(Path::new(TABLE), source, point) {
        tracing::warn!(event = "unmount", %error, "umount will not wait: use `lunfs unmount`");
        return;
    }
    let (source, point) = (source.to_owned(), point.to_owned());
    // umount(8) also removes the entry when it unmounts a copy in another namespace.
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(CHECK_INTERVAL);
            if !has_target(&fs::read(TABLE).unwrap_or_default(), &point) {
                // The next round tries again.
                drop(replace_entry(Path::new(TABLE), &source, &point));
            }
        }
    });
}

fn has_target(lines: &[u8], point: &Path) -> bool {
    let target = escape(point);
    lines
        .split(u8::is_ascii_whitespace)
        .any(|field| field.strip_prefix(b"TARGET=") == Some(&target))
}

fn replace_entry(table: &Path, source: &Path, point: &Path) -> io::Result<()> {
    fs::create_dir_all(table.parent().expect("it is in a directory"))?;
    // libmount holds this lock while it replaces the table.
    let lock =
        File::options().append(true).create(true).mode(0o600).open(table.with_extension("lock"))?;
    lock.lock()?;
    let old = match fs::read(table) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read?,
    };
    let target = [b"TARGET=", &*escape(point)].concat();
    let is_other = |line: &&[u8]| !has_target(line, point);
    let mut lines: Vec<&[u8]> =
        old.split_inclusive(|byte| *byte == b'\n').filter(is_other).collect();
    let own = [b"SRC=", &*escape(source), b" ", &target, b" ROOT=/ OPTS=x-lunfs\n"].concat();
    lines.push(&own);
    replace(table, &lines.concat(), Outlives::Process).map(drop)
}

fn escape(path: &Path) -> Vec<u8> {
    let escaped = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    path.as_os_str().as_bytes().iter().flat_map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entry_of_this_mount_point_is_replaced() {
        let dir = std::env::temp_dir().join(format!("lunfs-utab-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (table, other) = (dir.join("utab"), "SRC=n:/ TARGET=/a\\040b2 ROOT=/ OPTS=_netdev\n");
        fs::write(&table, format!("ID=7 SRC=/old TARGET=/a\\040b ROOT=/\n{other}")).unwrap();
        replace_entry(&table, Path::new("/new"), Path::new("/a b")).unwrap();
        let expected = format!("{other}SRC=/new TARGET=/a\\040b ROOT=/ OPTS=x-lunfs\n");
        assert_eq!(fs::read_to_string(&table).unwrap(), expected);
        fs::remove_dir_all(dir).unwrap();
    }
}
