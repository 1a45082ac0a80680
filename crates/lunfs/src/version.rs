//! The version and commit of this program, and of the daemon that it talks to.

use anyhow::Result;
use lunfs_api::record;
use lunfs_api::reply::MountState;
use lunfs_client::failure::require;
use lunfs_client::terminal::out::outln;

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

/// The daemon's version in the format of [`BOTH`].
pub fn of_daemon(mount: &MountState) -> String {
    match (&mount.daemon_version, &mount.daemon_commit) {
        (Some(version), Some(commit)) => format!("{version} ({commit})"),
        _ => "an older version".to_owned(),
    }
}

/// Fails for a daemon before 0.7.0, whose exports and logs this program cannot take over.
pub fn ensure_replaceable(mount: &MountState) -> Result<()> {
    let version = mount.daemon_version.as_deref().unwrap_or_default();
    let numbers = Vec::from_iter(version.split('.').map_while(|part| part.parse::<u32>().ok()));
    require!(
        numbers[..] >= [0, 7][..],
        Unsupported,
        "its daemon runs {}; nothing was done. Install 0.7.0 and run `lunfs restart` first, or \
         unmount and mount again",
        of_daemon(mount)
    );
    Ok(())
}

/// Prints the version lines of `lunfs info`.
pub fn print(mount: Option<&MountState>) {
    outln!("{:14}{BOTH}", "this command");
    if let Some(mount) = mount {
        outln!("{:14}{}", "daemon runs", of_daemon(mount));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_daemons_from_0_7_0_on_are_replaced() {
        let daemon = |version: &str| MountState {
            daemon_version: Some(version.into()),
            daemon_commit: Some("c".into()),
            ..MountState::default()
        };
        for version in ["0.7.0", "0.10.1", "1.0.0", VERSION] {
            assert!(ensure_replaceable(&daemon(version)).is_ok(), "{version}");
        }
        assert!(ensure_replaceable(&MountState::default()).is_err());
        let refusal = ensure_replaceable(&daemon("0.6.0")).unwrap_err().to_string();
        assert!(refusal.contains("runs 0.6.0 (c)"), "{refusal}");
    }
}
