//! How all commands of lunfs read values and print results.
//!
//! | module | purpose |
//! |---|---|
//! | [`out`] | escaped text and JSON |
//! | [`size`], [`time`] | the one parser and the one spelling of each |
//! | [`progress`], [`table`] | bars; columns |

pub mod out;
pub mod progress;
pub mod size;
pub mod table;
pub mod time;
