//! Files on real mounts, through ordinary system calls, and the daemon's control socket.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

mod control;
mod locks;
mod mounted;
mod posix;

use std::path::Path;

use lunfs_api::Request;
use lunfs_client::control::{call, find_mount};
use serde_json::Value;

/// Sends a request to the daemon of the mount that contains `path`.
fn send_request(path: &Path, request: &Request) -> lunfs_sys::Result<Value> {
    call(&find_mount(path)?, request)
}
