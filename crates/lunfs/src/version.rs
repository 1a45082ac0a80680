//! The version and commit of this program, and of the daemon that it talks to.

use lunfs_api::record;
use lunfs_api::reply::MountState;
use lunfs_terminal::out::outln;

/// The version of the release.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The commit, or `unknown` (build.rs).
pub const COMMIT: &str = env!("LUNFS_COMMIT");
/// Both, as `--version` prints them.
pub const BOTH: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("LUNFS_COMMIT"), ")");

record! {
    /// The version of a program.
    pub struct Program {
        /// Version of this command.
        pub version: String,
        /// Commit that it was built from, or `unknown`.
        pub commit: String,
    }
}

/// The version of this program.
pub fn of_command() -> Program {
    Program { version: VERSION.into(), commit: COMMIT.into() }
}

/// The daemon's version in the format of [`BOTH`]. That of 0.1.0 does not report it.
pub fn of_daemon(mount: &MountState) -> String {
    match (mount.daemon_version.as_deref(), mount.daemon_commit.as_deref()) {
        // This release got its number after it was built.
        (Some("0.0.0"), Some(commit)) if commit.starts_with("b7e6b8f") => {
            format!("0.2.0 ({commit})")
        }
        (Some(version), Some(commit)) => format!("{version} ({commit})"),
        _ => "an older version".to_owned(),
    }
}

/// Prints the version lines of `lunfs info`.
pub fn print(mount: Option<&MountState>) {
    outln!("{:14}{BOTH}", "this command");
    if let Some(mount) = mount {
        outln!("{:14}{}", "daemon runs", of_daemon(mount));
    }
}
