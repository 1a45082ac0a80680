//! Tests of this library on real mounts.
//!
//! They share one program, because each program compiles the daemon's async functions again.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

mod control;
mod hosts;
mod locks;
mod mounted;
mod posix;
