//! Runs cases on both a volume and a reference ext4 file system.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;

use lunfs_harness::{Fixture, Mounted};
use rustix::fs::{Gid, Mode, OFlags, Uid};
use rustix::io::Errno;
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

/// One step that is tried on both file systems, in an empty directory of its own.
pub struct Case {
    pub name: String,
    /// Returns a description of the outcome.
    pub run: Box<dyn Fn(&Path) -> String>,
}

pub fn case(name: impl Into<String>, run: impl Fn(&Path) -> String + 'static) -> Case {
    Case { name: name.into(), run: Box::new(run) }
}

/// Runs all cases on both file systems, and panics with those whose outcomes differ.
pub fn compare(cases: &[Case]) {
    let fixture = Fixture::public();
    let ext4 = mount_ext4(&fixture);
    let host = fixture.mount_with("a", &[("LUNFS_MOUNT_OPTIONS", "allow-suid,allow-dev")]);
    let mut different = Vec::new();
    for (number, case) in cases.iter().enumerate() {
        let [here, there] = [&host.point, &ext4.0].map(|root| {
            let dir = root.join(number.to_string());
            fs::create_dir(&dir).unwrap();
            (case.run)(&dir)
        });
        if here != there {
            different.push(format!("{}: {here}; on ext4: {there}", case.name));
        }
    }
    fixture.unmount(host);
    assert!(
        different.is_empty(),
        "{} of {}:\n{}",
        different.len(),
        cases.len(),
        different.join("\n")
    );
}

/// A file system in an image, mounted through a loop device.
fn mount_ext4(fixture: &Fixture) -> Mounted {
    let (image, point) = (fixture.0.join("ext4.img"), fixture.0.join("ext4"));
    File::create(&image).unwrap().set_len(256 << 20).unwrap();
    fs::create_dir(&point).unwrap();
    let made = Command::new("mkfs.ext4").args(["-q", "-b", "4096"]).arg(&image).status();
    assert!(made.unwrap().success());
    Mounted::at(point, &["-o", "loop", image.to_str().unwrap()])
}

/// The credentials for a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
}

pub const ROOT: Caller = Caller { uid: 0, gid: 0 };
pub const OWNER: Caller = Caller { uid: 1000, gid: 1000 };
/// Shares no group with the owner.
pub const OTHER: Caller = Caller { uid: 1001, gid: 1001 };

impl Caller {
    /// Runs `step` on a thread with these credentials and no others.
    pub fn run<T: Send>(self, step: impl FnOnce() -> T + Send) -> T {
        let body = move || {
            if self != ROOT {
                let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
                set_thread_groups(&[]).unwrap();
                set_thread_res_gid(gid, gid, gid).unwrap();
                set_thread_res_uid(uid, uid, uid).unwrap();
            }
            step()
        };
        std::thread::scope(|scope| scope.spawn(body).join().unwrap())
    }
}

/// open(2). The daemon of another test must not inherit the file, or this mount would stay busy.
pub fn open(path: impl AsRef<Path>, flags: OFlags, mode: Mode) -> Result<OwnedFd, Errno> {
    rustix::fs::open(path.as_ref(), flags | OFlags::CLOEXEC, mode)
}

/// Describes the result of a call.
pub fn outcome<T, E: Into<std::io::Error>>(result: Result<T, E>) -> String {
    match result {
        Ok(_) => "done".into(),
        Err(error) => {
            let code = error.into().raw_os_error().unwrap_or(0);
            format!("{:?}", Errno::from_raw_os_error(code))
        }
    }
}
