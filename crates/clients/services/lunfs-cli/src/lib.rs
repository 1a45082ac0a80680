//! What the command lines of `lunfs` and `lunfs-backup` share, so that they read and print alike.
//!
//! Each module imports only from earlier rows, which `cargo xtask tidy` enforces.
//!
//! | module | purpose |
//! |---|---|
//! | [`name`], [`help`] | the parsers of names; groups of commands, and examples |
//! | [`env_file`] | the settings of the timers |
//! | [`waiting`] | `--no-wait` |
//! | [`transfer`], [`program`] | the options of the mover; the start and the end of `main` |
//! | [`selection`], [`replicate`], [`vm`], [`vm_output`] | those of the commands on VMs |
//! | [`backup`] | the arguments and output of `lunfs backup`, which both programs describe |

#![forbid(unsafe_code)]
// The print macros panic on a closed pipe and do not escape names. Use `terminal::out`.
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod backup;
pub mod consent;
pub mod env_file;
pub mod help;
pub mod name;
pub mod program;
pub mod replicate;
pub mod selection;
pub mod transfer;
pub mod vm;
pub mod vm_output;
pub mod waiting;
