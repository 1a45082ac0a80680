//! The device server: checks and executes one command at a time. No threads, no time, no faults.
//!
//! A command passes two steps. [`DeviceServer::admit`] reports unit attentions and reservation
//! conflicts; [`DeviceServer::execute`] does not check again. Other commands may run between the
//! two, which is why a fence needs PREEMPT AND ABORT.

mod attention;
mod block;
mod medium;
mod pages;
mod reservations;

use std::fs::File;
use std::io;
use std::path::Path;

use crate::scsi::{Command, Completion, Nexus, Operation, Sense, Status};
use crate::{Config, Persistence};
use attention::Attentions;
use medium::Medium;
pub(crate) use reservations::ReserveOut;
pub use reservations::{Registration, Reservation, ReservationType};
use reservations::{Reservations, StateFile};

/// MAXIMUM TRANSFER LENGTH, in bytes.
pub(crate) const TRANSFER_BYTES_MAX: u32 = 16 << 20;

/// The data-in buffer of a command that ends with GOOD, or else its completion.
type Outcome = Result<Vec<u8>, Completion>;

pub(crate) struct DeviceServer {
    pub config: Config,
    pub reservations: Reservations,
    pub attentions: Attentions,
    pub medium: Medium,
    state_file: StateFile,
}

/// The result of a command.
pub(crate) struct Executed {
    pub completion: Completion,
    /// The nexuses whose commands must be aborted before the completion is sent.
    pub abort: Vec<Nexus>,
}

impl DeviceServer {
    /// Creates or replaces an image of zeros without reservations.
    pub fn create_image(image: &Path, bytes: u64) -> io::Result<()> {
        StateFile::beside(image).remove()?;
        File::create(image)?.set_len(bytes)
    }

    pub fn open(image: &Path, config: Config) -> io::Result<Self> {
        config.check()?;
        let file = File::options().read(true).write(true).open(image)?;
        let mut server = Self {
            medium: Medium::new(file, &config)?,
            config,
            reservations: Reservations::default(),
            attentions: Attentions::default(),
            state_file: StateFile::beside(image),
        };
        server.power_on()?;
        Ok(server)
    }

    /// Drops all volatile state and loads the reservations that persist.
    pub fn power_on(&mut self) -> io::Result<()> {
        self.medium.lose_cache();
        self.attentions = Attentions::default();
        if !self.config.reservations || self.config.persistence != Persistence::Kept {
            return self.forget_reservations();
        }
        self.reservations = self.state_file.load()?;
        Ok(())
    }

    pub fn forget_reservations(&mut self) -> io::Result<()> {
        self.state_file.remove()?;
        self.reservations = Reservations::default();
        Ok(())
    }

    /// Checks a command in the order of status precedence (SAM-5). Clears the unit attention that
    /// it reports.
    pub fn admit(&mut self, nexus: &Nexus, command: &Command) -> Result<(), Completion> {
        let is_known = self.knows(command);
        let conflicts = is_known && !self.reservations.allows(nexus, command.operation.access());
        let reports_any = !conflicts || self.config.attention_before_conflict;
        let is_due = |sense: Sense| {
            command.operation.reports_unit_attention() && (reports_any || sense.is_reset())
        };
        match self.attentions.take_if(nexus, is_due) {
            Some(sense) => Err(sense.into()),
            None if conflicts => Err(Status::ReservationConflict.into()),
            None if !is_known => Err(Sense::INVALID_COMMAND_OPERATION_CODE.into()),
            None => check_cdb(command).map_err(Completion::from),
        }
    }

    /// Whether the operation code is implemented and switched on.
    fn knows(&self, command: &Command) -> bool {
        const SERVICE_ACTION_IN: u8 = 0x9e;
        if command.is_persistent_reserve_in() || command.is_persistent_reserve_out() {
            return self.config.reservations;
        }
        match command.operation {
            Operation::CompareAndWrite => self.config.compare_and_write_blocks > 0,
            Operation::Unsupported => command.opcode() == SERVICE_ACTION_IN,
            _ => true,
        }
    }

    /// Executes a command that was admitted.
    pub fn execute(&mut self, nexus: &Nexus, command: &Command, data_out: &[u8]) -> Executed {
        if command.is_persistent_reserve_out() {
            return match self.reserve_out(nexus, command, data_out) {
                Ok(abort) => Executed { completion: Status::Good.into(), abort },
                Err(completion) => Executed { completion, abort: Vec::new() },
            };
        }
        let outcome = self.dispatch(nexus, command, data_out);
        Executed { completion: complete(command, outcome), abort: Vec::new() }
    }

    fn dispatch(&mut self, nexus: &Nexus, command: &Command, data_out: &[u8]) -> Outcome {
        let config = &self.config;
        match command.operation {
            Operation::TestUnitReady => Ok(Vec::new()),
            Operation::RequestSense => self.request_sense(nexus, command),
            Operation::Inquiry => Ok(pages::inquiry(config, nexus.portal, command)?),
            Operation::ModeSense => Ok(pages::mode_sense(config, command)?),
            Operation::ReportLuns => Ok(pages::report_luns(command)?),
            Operation::ReadCapacity => {
                Ok(pages::read_capacity(config, self.medium.blocks(), command))
            }
            Operation::Read => self.read(command),
            Operation::Write => self.write(command, data_out),
            Operation::SynchronizeCache => self.synchronize_cache(command),
            Operation::CompareAndWrite => self.compare_and_write(command, data_out),
            Operation::ReadKeys => Ok(self.reservations.read_keys()),
            Operation::ReadReservation => Ok(self.reservations.read_reservation()),
            Operation::ReportCapabilities => Ok(self.reservations.capabilities(config.persistence)),
            Operation::ReadFullStatus => Ok(self.reservations.full_status()),
            other => unreachable!("{other:?} is refused or executed earlier"),
        }
    }

    fn request_sense(&mut self, nexus: &Nexus, command: &Command) -> Outcome {
        const DESCRIPTOR_FORMAT: u8 = 0x01;
        if command.cdb[1] & DESCRIPTOR_FORMAT != 0 {
            return Err(Sense::INVALID_FIELD_IN_CDB.into());
        }
        Ok(self.attentions.take_if(nexus, |_| true).unwrap_or(Sense::NO_SENSE).fixed_format(None))
    }

    fn reserve_out(
        &mut self,
        nexus: &Nexus,
        command: &Command,
        data_out: &[u8],
    ) -> Result<Vec<Nexus>, Completion> {
        let request = ReserveOut::decode(command, data_out)?;
        request.check_options(self.config.persistence)?;
        let mut next = self.reservations.clone();
        let effects = next.apply(nexus, &request)?;
        // The file changes first: a crash after GOOD must not bring a preempted key back.
        let persists = next.aptpl || self.reservations.aptpl;
        if persists && self.config.persistence == Persistence::Kept {
            self.state_file.save(&next).map_err(|_| Sense::INTERNAL_TARGET_FAILURE)?;
        }
        self.reservations = next;
        for (nexus, sense) in &effects.attentions {
            self.attentions.establish(nexus, *sense);
        }
        let aborts = command.operation == Operation::PreemptAndAbort;
        Ok(if aborts { effects.preempted } else { Vec::new() })
    }

    /// Answers a command that is addressed to a LUN other than 0.
    pub fn execute_for_absent_unit(&self, portal: u16, command: &Command) -> Completion {
        const NO_DEVICE: u8 = 0x7f;
        let outcome = match command.operation {
            Operation::Inquiry => pages::inquiry(&self.config, portal, command)
                .map(|data| [&[NO_DEVICE], &data[1..]].concat()),
            Operation::ReportLuns => pages::report_luns(command),
            Operation::RequestSense => Ok(Sense::LOGICAL_UNIT_NOT_SUPPORTED.fixed_format(None)),
            _ => Err(Sense::LOGICAL_UNIT_NOT_SUPPORTED),
        };
        complete(command, outcome.map_err(Completion::from))
    }
}

/// Refuses unknown service actions of known operation codes, and auto contingent allegiance.
fn check_cdb(command: &Command) -> Result<(), Sense> {
    const NACA: u8 = 0x04;
    let control = command.cdb[command.cdb_len() - 1];
    if command.operation == Operation::Unsupported || control & NACA != 0 {
        return Err(Sense::INVALID_FIELD_IN_CDB);
    }
    Ok(())
}

fn complete(command: &Command, outcome: Outcome) -> Completion {
    match outcome {
        Ok(mut data_in) => {
            data_in.truncate(command.allocation_len().unwrap_or(usize::MAX));
            Completion::good(data_in)
        }
        Err(completion) => completion,
    }
}
