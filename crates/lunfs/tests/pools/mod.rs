//! `lunfs pool`.

#![allow(clippy::unwrap_used, reason = "a step that fails fails the test")]

mod drains;
mod kills;
mod members;
mod names;
mod site;
