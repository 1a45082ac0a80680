//! No code: the manifest asks for all features that any package of the workspace enables in the
//! dependencies of the core and the host crate.
//!
//! Cargo unifies features only among the packages that it builds. Without this crate, `-p lunfs`,
//! `-p lunfs-sim` and `--workspace` would each compile a core of their own. A test in
//! `xtask/src/test/features.rs` names what is missing here.
