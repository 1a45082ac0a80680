//! Observation of the LUN's requests.

use lunfs_core::env::Instant;

use super::array::CommandEvent;
use super::faults::Request;
use super::medium::Bytes;
use crate::executor::Owner;

/// A request that has passed the lease check.
#[derive(Debug)]
pub struct Submission<'a> {
    /// Identifies the request; rises with each submission.
    pub number: u64,
    /// Whether a write is durable on completion.
    pub fua: bool,
    /// Whether it takes the route of compare-and-write.
    pub is_scsi: bool,
    /// Whether it is a plain write in place of a compare-and-write.
    pub is_plain_sector: bool,
    /// World time.
    pub time: u64,
    /// The submitting process.
    pub owner: Owner,
    /// The kind of request.
    pub request: Request,
    /// Byte offset.
    pub at: u64,
    /// Length in bytes.
    pub len: u64,
    /// The data to write.
    pub data: &'a Bytes,
    /// The compare buffer of a compare-and-write, or what a plain one replaces now.
    pub expect: Option<&'a [u8]>,
    /// The moment after which it must not be submitted.
    pub until: Instant,
    /// The submitting host's clock.
    pub host_now: Instant,
}

/// A logical block that changes on the LUN.
#[derive(Debug)]
pub struct Landing<'a> {
    /// World time.
    pub time: u64,
    /// The submitting process.
    pub owner: Owner,
    /// The kind of request.
    pub request: Request,
    /// Byte offset.
    pub at: u64,
    /// The old contents for a compare-and-write; their first sector for a metadata write.
    pub before: Option<&'a [u8]>,
    /// The new contents.
    pub after: &'a [u8],
}

/// An observer of the LUN.
pub trait Observer {
    /// A request was submitted.
    fn submitted(&self, submission: &Submission<'_>);
    /// Blocks of one request landed simultaneously.
    fn landed(&self, landings: &[Landing<'_>]);
    /// A request completed successfully.
    fn completed(&self, owner: Owner, number: u64, request: Request);
    /// A reservation refused a request.
    fn refused(&self, owner: Owner, number: u64);
    /// A reservation command has advanced.
    fn command(&self, owner: Owner, event: CommandEvent);
}
