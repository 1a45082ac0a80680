//! Tests of the array through its public interface. Commands and PDUs are built byte by byte from
//! the standards and share no code with the array.

#![cfg(test)]

mod aborts;
mod admission;
mod block;
mod cdb;
mod controllers;
mod deadlock;
mod faults;
mod fixture;
mod gateways;
mod identity;
mod initiator;
mod iscsi;
mod lies;
mod limits;
mod persistence;
mod program;
mod reservations;
mod store;
