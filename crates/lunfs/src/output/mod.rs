//! Text for people: printing, progress, and the forms of sizes and names.

pub mod name;
pub mod out;
pub mod progress;
pub mod size;
