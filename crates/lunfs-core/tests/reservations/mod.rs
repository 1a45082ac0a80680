//! Several machines on an array with persistent reservations (R15 to R17).

mod admission;
mod fencing;
mod fixture;
mod intents;
mod offline;
mod outages;
mod registration;
mod waits;
