//! A table of registrations with its reservation. An array has one, and each gateway its own.

use std::io;
use std::path::Path;

use super::admission::Flags;
use super::reservations::{Reservations, StateFile};
use crate::{Config, Persistence};

pub struct Table {
    pub reservations: Reservations,
    pub flags: Flags,
    state_file: StateFile,
}

impl Table {
    /// Empty tables: that of the array or its first gateway, and that of the second gateway.
    pub fn pair(image: &Path, config: &Config) -> [Table; 2] {
        StateFile::pair_beside(image).map(|state_file| {
            let reservations = Reservations::default();
            Table { flags: Flags::new(config.admission, &reservations), reservations, state_file }
        })
    }

    /// Keeps only what persists through a power loss.
    pub fn power_on(&mut self, config: &Config) -> io::Result<()> {
        if !config.reservations || config.persistence != Persistence::Kept {
            self.state_file.remove()?;
        }
        self.reservations = self.state_file.load()?;
        self.flags = Flags::new(config.admission, &self.reservations);
        Ok(())
    }

    pub fn forget(&mut self, config: &Config) -> io::Result<()> {
        self.state_file.remove()?;
        self.power_on(config)
    }

    /// Returns the previous contents.
    pub fn replace(&mut self, next: Reservations, config: &Config) -> io::Result<Reservations> {
        // The file changes first: a crash after GOOD must not bring a preempted key back.
        if (next.aptpl || self.reservations.aptpl) && config.persistence == Persistence::Kept {
            self.state_file.save(&next)?;
        }
        self.flags.follow(&self.reservations, &next);
        Ok(std::mem::replace(&mut self.reservations, next))
    }
}
