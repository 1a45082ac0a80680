//! The core's environment traits on a real LUN.

use std::rc::Rc;

use lunfs_core::Identity;
use lunfs_core::env::Env;
use lunfs_host::array::{Array, ArrayLun};
use lunfs_host::lun::UringLun;
use lunfs_host::{HostClock, HostRng, ImageFence};

/// The production environment. With an `array`, it locks and fences.
pub fn env(lun: UringLun, fence: ImageFence, array: Option<&Array>) -> Env {
    Env {
        lun: match array {
            Some(array) => Rc::new(ArrayLun::new(lun, array.clone())),
            None => Rc::new(lun),
        },
        fence: Rc::new(fence),
        clock: Rc::new(HostClock),
        rng: Rc::new(HostRng::default()),
        on_takeover: Some(lunfs_host::observe::takeovers::record),
    }
}

/// The environment of a command that changes an unmounted volume.
pub fn offline_env(lun: UringLun, identity: &Identity, array: Option<&Array>) -> Env {
    let fence = ImageFence::new(lun.source(), identity.clone(), Vec::new());
    env(lun, fence, array)
}
