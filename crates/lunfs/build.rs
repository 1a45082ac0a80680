//! Passes the commit of a release build to the compiler as `LUNFS_COMMIT`. A debug build, or one
//! without git, can set that variable. Also links a debug build so that it starts sooner.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=LUNFS_COMMIT");
    // Otherwise each commit would rebuild the program and all its tests.
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = std::env::var("LUNFS_COMMIT").ok().or_else(|| is_release.then(commit)?);
    println!("cargo::rustc-env=LUNFS_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
    if !is_release {
        // Its 190,000 relocations would take a third of each short command in the tests.
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

fn commit() -> Option<String> {
    // Unpacked sources may lie in the work tree of another project.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    // Every commit and checkout changes one of these. A missing file would rebuild each time.
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
