//! Names, paths and formats of the files of this machine. The host crate and `lunfs-image` share
//! them, so that neither depends on the other.
//!
//! | module | purpose |
//! |---|---|
//! | [`trusted_path`] | safe path resolution for commands run as root |
//! | [`text`], [`device_name`] | the names of files and block devices in JSON and messages |
//! | [`image_format`] | detection of image formats |
//! | [`replace`] | replacing a small file as a whole |

#![forbid(unsafe_code)]

pub mod device_name;
pub mod image_format;
pub mod replace;
pub mod text;
pub mod trusted_path;
