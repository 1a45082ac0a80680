//! `lunfs pool`.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

mod arguments;
mod backups;
mod by_hand;
mod drains;
mod kills;
mod members;
mod names;
mod plans;
mod site;
