//! Repositories in version 2 of restic's format. This crate adds to them and reads them; restic
//! itself checks, forgets and prunes. It deletes no data.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | `id` | names, which are hashes |
//! | `key`, `format` | encryption; the files as types. No I/O |
//! | `backend` | a directory, restic's REST protocol, and S3 |
//! | `repository` | opening, and whole files |
//! | `index`, `lock` | where each blob is; keeping `prune` away |
//! | `writer` | packs, indexes and trees |

#![forbid(unsafe_code)]

pub mod backend;
pub mod format;
pub mod id;
pub mod index;
pub mod key;
pub mod lock;
pub mod repository;
pub mod writer;
