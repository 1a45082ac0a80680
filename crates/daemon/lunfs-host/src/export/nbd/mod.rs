//! NBD: an exported file as a network block device on a Unix socket.
//!
//! | module | job |
//! |---|---|
//! | `connection` | the I/O path: receives, executes and replies, within bounds |
//! | `options`, `contexts` | the handshake and metadata contexts (pure) |
//! | `request`, `reply`, `decoder` | wire format and validation (pure) |
//!
//! Fixed newstyle, one export per socket, structured replies, `base:allocation`, and changes since
//! a snapshot. There is no TLS; the socket's mode controls access.
//!
//! - `CAN_MULTI_CONN` holds: all connections share the volume's state, and a flush is an `fsync`
//!   of the whole file.
//! - Replies are sent in completion order.
//! - No input causes a panic or holds more memory than the connection's window. A protocol error
//!   ends that connection and affects no other.
//!
//! Specification: <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>

mod connection;
mod contexts;
mod decoder;
mod options;
mod reply;
mod request;

pub use connection::{greet, serve};
