//! What the command lines of `lunfs` and `lunfs-backup` share, so that they read and print alike.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | [`error`], [`out`] | exit codes; escaped text and JSON |
//! | [`size`], [`time`], [`name`] | the one parser of each kind of value |
//! | [`progress`], [`help`] | bars; groups of commands, and examples |
//! | [`background`] | `--no-wait` for commands that move data themselves |
//! | [`transfer`], [`program`] | the options of the mover; the start and the end of `main` |
//! | [`backup`] | the arguments and output of `lunfs backup`, which both programs describe |

#![forbid(unsafe_code)]
// The print macros panic on a closed pipe and do not escape names. Use `out` instead.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod background;
pub mod backup;
pub mod error;
pub mod help;
pub mod name;
pub mod out;
pub mod program;
pub mod progress;
pub mod size;
pub mod time;
pub mod transfer;
