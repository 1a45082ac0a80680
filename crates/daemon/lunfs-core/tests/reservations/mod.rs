//! Several machines on an array with persistent reservations (R15 to R17).

mod admission;
mod fencing;
mod fixture;
mod gateways;
mod initiators;
mod intent_steps;
mod intents;
mod late_writes;
mod offline;
mod outages;
mod registration;
mod succession;
mod waits;
