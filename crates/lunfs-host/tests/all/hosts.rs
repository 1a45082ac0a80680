//! Mounts that this library serves without the program, in a thread or in a child process.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use lunfs_core::env::Env;
use lunfs_core::{FormatOptions, MountOptions, Volume, format_volume};
use lunfs_format::{Sizes, Timing};
use lunfs_harness::{Scratch, mounts, needs, wait_until};
use lunfs_host::MountConfig;
use lunfs_host::control::{Request, call, find_mount};
use lunfs_host::fuse::FuseOptions;
use lunfs_host::lun::{Access, IoEngine, Source, UringLun};
use lunfs_host::{HostClock, HostRng, ImageFence, MountExit, identity, serve_mount};
use rustix::mount::MountFlags;
use serde_json::Value;

/// Sends a request to the daemon of the mount that contains `path`.
pub fn send_request(path: &Path, request: &Request) -> lunfs_host::Result<Value> {
    call(&find_mount(path)?, request)
}

/// A temporary directory with a formatted image and mount points.
pub struct TestVolume {
    dir: Scratch,
}

impl TestVolume {
    pub fn new() -> TestVolume {
        assert_eq!(needs::unmet("fuse"), None);
        let fixture = TestVolume { dir: Scratch::dir("mounted") };
        File::create(fixture.image()).unwrap().set_len(1 << 30).unwrap();
        let image = fixture.image();
        on_core_thread(async move {
            let (env, ..) = open_env(&image);
            let options = FormatOptions {
                locking: lunfs_format::Locking::CompareAndWrite,
                label: "test".into(),
                timing: Timing::FAST,
                sizes: Sizes::default(),
            };
            format_volume(&env, &options).await.unwrap();
        });
        fixture
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn image(&self) -> PathBuf {
        self.path("image")
    }

    pub fn mount(&self, name: &str) -> Host {
        let point = self.path(name);
        fs::create_dir_all(&point).unwrap();
        Host::start(&self.image(), name, point)
    }
}

pub fn on_core_thread<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, future)
}

pub fn open_env(image: &Path) -> (Env, lunfs_core::Identity, Arc<Source>) {
    let disk = UringLun::open(image, Access::ReadWrite).unwrap();
    let process = identity(false).unwrap();
    let source = disk.source();
    let fence = Rc::new(ImageFence::new(Arc::clone(&source), process.clone(), Vec::new()));
    let (clock, rng) = (Rc::new(HostClock), Rc::new(HostRng::default()));
    (Env { lun: Rc::new(disk), fence, clock, rng, on_takeover: None }, process, source)
}

/// One mount, served by a thread.
pub struct Host {
    pub point: PathBuf,
    pub thread: Option<JoinHandle<MountExit>>,
}

impl Host {
    pub fn start(image: &Path, name: &str, point: PathBuf) -> Host {
        let (image, name, mountpoint) = (image.to_owned(), name.to_owned(), point.clone());
        let (ready, is_ready) = mpsc::channel();
        let body = move || {
            on_core_thread(async move {
                let (env, identity, disk) = open_env(&image);
                let fence = env.fence.method();
                let options = MountOptions { name: name.clone(), read_only: false, identity };
                let volume = Volume::mount(env, options).await.unwrap();
                let source = image.display().to_string();
                let (flags, labels) = (MountFlags::empty(), vec![]);
                let fuse = FuseOptions { mountpoint, source: source.clone(), flags, labels };
                let engine = IoEngine::IoUring;
                let config = MountConfig {
                    name,
                    source,
                    lun: disk,
                    direct: None,
                    engine,
                    fence,
                    array: None,
                    read_only: false,
                    build: ("", ""),
                };
                serve_mount(volume, &fuse, config, |_| ready.send(()).unwrap()).await.unwrap()
            })
        };
        let thread = Some(std::thread::spawn(body));
        is_ready.recv().expect("the mount works");
        Host { point, thread }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.point.join(name)
    }

    pub fn unmount(mut self) -> MountExit {
        let request = Request::Unmount { force: false, deadline_ms: 0 };
        send_request(&self.point, &request).unwrap();
        self.thread.take().expect("unmounted once").join().unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if self.thread.is_some() {
            // A failed test: do not leave a mount behind.
            let force = Request::Unmount { force: true, deadline_ms: 0 };
            if send_request(&self.point, &force).is_err() {
                mounts::detach(&self.point);
            }
        }
    }
}

/// A host in a process of its own, which can be killed.
pub struct HostProcess {
    pub point: PathBuf,
    pub process: std::process::Child,
}

impl HostProcess {
    /// Runs the calling test again, which must call `run_if_child` first.
    pub fn start(fixture: &TestVolume, test: &str, name: &str) -> HostProcess {
        let point = fixture.path(name);
        fs::create_dir_all(&point).unwrap();
        let mut command = std::process::Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", test, "--nocapture"]).env("LUNFS_HOST", name);
        command.env("LUNFS_IMAGE", fixture.image()).env("LUNFS_POINT", &point);
        let process = command.stdout(std::process::Stdio::null()).spawn().unwrap();
        wait_until("the mount", || mounts::is_mounted(&point));
        HostProcess { point, process }
    }

    pub fn run_if_child() {
        if let Ok(name) = std::env::var("LUNFS_HOST") {
            let path = |key| PathBuf::from(std::env::var_os(key).unwrap());
            let mut host = Host::start(&path("LUNFS_IMAGE"), &name, path("LUNFS_POINT"));
            let ending = host.thread.take().unwrap().join().unwrap();
            std::process::exit(i32::from(ending != MountExit::Unmounted));
        }
    }
}

impl Drop for HostProcess {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
        mounts::detach(&self.point);
    }
}

pub fn pattern(seed: u64, len: usize) -> Vec<u8> {
    (0..len as u64).map(|i| (i.wrapping_mul(31) ^ (i >> 9) ^ seed) as u8).collect()
}
