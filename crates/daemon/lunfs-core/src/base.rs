//! The parts of a mount that all layers above membership share.

use std::rc::Rc;

use lunfs_format::Superblock;

use crate::device::Device;
use crate::lifecycle::Lifecycle;
use crate::membership::Membership;
use crate::types::MountOptions;

/// Passed to the constructor of each layer, which keeps the parts that it needs.
pub(crate) struct Base {
    pub sb: Rc<Superblock>,
    pub options: Rc<MountOptions>,
    pub lifecycle: Rc<Lifecycle>,
    pub device: Rc<Device>,
    pub members: Rc<Membership>,
}
