//! The FUSE protocol without state, for the mount and for file exports.
//!
//! | module | job |
//! |---|---|
//! | `request`, `op`, `encode`, `codec` | the bytes of requests and replies |
//! | `channel` | the features of a connection, and writing to /dev/fuse |
//! | `translate` | values of the core as values of FUSE |

pub mod channel;
pub mod codec;
pub mod encode;
mod op;
pub mod request;
pub mod translate;
