//! Reads and replays the redo journal of a dead host. The live journal is in `store::journal`.
//!
//! | file | contents |
//! |---|---|
//! | `replay` | replay during recovery |
//! | `headers` | reading a journal that has bad blocks |
//! | `salvage` | finding the start of the replay when the headers are damaged |
//! | `remains` | the usable part of a journal that recovery refuses |
//! | `flush_log` | reading the flush log that a dead host has left |
//!
//! Format: docs/reference/format.md#journal-record. Write ordering:
//! docs/reference/protocol.md#journal.

pub mod flush_log;
pub mod headers;
mod remains;
pub mod replay;
pub mod salvage;
