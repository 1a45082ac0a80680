//! The device server: checks and executes one command at a time. No threads, no clock, no faults.
//!
//! A command passes two steps. [`DeviceServer::admit`] reports unit attentions and reservation
//! conflicts; [`DeviceServer::execute`] does not check again. Other commands may run between the
//! two, which is why a fence needs PREEMPT AND ABORT.

mod admission;
mod attention;
mod block;
mod controllers;
mod medium;
mod pages;
mod pool;
mod reservations;
mod table;

use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Instant;

use serde::{Deserialize, Serialize};

use crate::scsi::{Command, Completion, Nexus, Operation, Paths, Sense, Status};
use crate::{Config, Gateways, Lie};
use attention::Attentions;
pub(crate) use controllers::PORTALS_MAX;
pub use controllers::{AccessState, Failover};
use controllers::{Controllers, Stale};
use medium::Medium;
pub(crate) use pool::Pool;
pub use pool::PoolUsage;
pub(crate) use reservations::ReserveOut;
use reservations::{Effects, Reservations, StateFile};
pub use reservations::{Registration, Reservation, ReservationType};
use table::Table;

/// MAXIMUM TRANSFER LENGTH, in bytes.
pub(crate) const TRANSFER_BYTES_MAX: u32 = 16 << 20;

/// The data-in buffer of a command that ends with GOOD, or else its completion.
type Outcome = Result<Vec<u8>, Completion>;

/// Counts since the unit was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statistics {
    /// PERSISTENT RESERVE IN commands that arrived.
    pub reserve_in: u64,
    /// READs that one of them parked, under [`Config::scst_deadlock`].
    pub parked_reads: u64,
    /// COMPARE AND WRITEs that met a parked READ and hung.
    pub deadlocks: u64,
    /// Writes that the full pool refused.
    pub pool_refusals: u64,
}

pub(crate) struct DeviceServer {
    pub config: Config,
    /// The second stays empty unless the controllers are gateways.
    pub tables: [Table; 2],
    pub attentions: Attentions,
    pub medium: Medium,
    pub pool: Option<Pool>,
    pub controllers: Controllers,
    /// The paths to which the LUN is not mapped.
    pub unmapped: Vec<Paths>,
    pub statistics: Statistics,
    /// A COMPARE AND WRITE has met a conflict or a unit attention since the power on.
    has_refused: bool,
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
        StateFile::pair_beside(image).iter().try_for_each(StateFile::remove)?;
        File::create(image)?.set_len(bytes)
    }

    pub fn open(image: &Path, config: Config, now: Instant) -> io::Result<Self> {
        config.check()?;
        let file = File::options().read(true).write(true).open(image)?;
        let mut server = Self {
            pool: config.thin_pool.map(|bytes| Pool::open(&file, bytes)).transpose()?,
            controllers: Controllers::new(now),
            unmapped: Vec::new(),
            statistics: Statistics::default(),
            has_refused: false,
            medium: Medium::new(file, &config)?,
            tables: Table::pair(image, &config),
            config,
            attentions: Attentions::default(),
        };
        match server.config.gateways {
            None => server.tables[1].forget(&server.config)?,
            Some(Gateways::Active) => {}
            Some(Gateways::Standby) => server.controllers.set_access(2, AccessState::Standby),
        }
        server.power_on()?;
        Ok(server)
    }

    /// Drops all volatile state and loads the reservations that persist.
    pub fn power_on(&mut self) -> io::Result<()> {
        self.medium.lose_cache();
        self.controllers.stale.clear();
        self.has_refused = false;
        self.attentions = Attentions::default();
        self.tables.iter_mut().try_for_each(|table| table.power_on(&self.config))
    }

    pub fn forget_reservations(&mut self) -> io::Result<()> {
        self.controllers.stale.clear();
        self.tables.iter_mut().try_for_each(|table| table.forget(&self.config))
    }

    pub fn split_into_gateways(&mut self) -> io::Result<()> {
        let shared = self.tables[0].reservations.clone();
        self.config.gateways = Some(Gateways::Active);
        for (controller, table) in (1..).zip(&mut self.tables) {
            // From empty, since a removal would clear the flag of an initiator that stays.
            table.forget(&self.config)?;
            table.replace(shared.part_of(controller), &self.config)?;
        }
        Ok(())
    }

    /// The reservations that the commands of `nexus` reach.
    pub fn reservations(&self, nexus: &Nexus) -> &Reservations {
        &self.tables[self.table_index(nexus)].reservations
    }

    fn table_index(&self, nexus: &Nexus) -> usize {
        usize::from(self.config.gateways.is_some() && nexus.controller() == 2)
    }

    /// Checks a command in the order of status precedence (SAM-5). Clears the unit attention that
    /// it reports.
    pub fn admit(&mut self, nexus: &Nexus, command: &Command) -> Result<(), Completion> {
        if self.unmapped.iter().any(|paths| paths.contains(nexus)) {
            return Err(self.execute_for_absent_unit(nexus, command));
        }
        self.controllers.check(nexus, command)?;
        if self.controllers.failover_left(nexus).is_some() {
            // The unit attention for the new states must wait until they hold.
            return Ok(());
        }
        let is_known = self.knows(command);
        let conflicts = is_known && !self.allows(nexus, command.operation);
        let reports_any = !conflicts || self.config.attention_before_conflict;
        let is_due = |sense: Sense| {
            command.operation.reports_unit_attention() && (reports_any || sense.is_reset())
        };
        let attention = self.attentions.take_if(nexus, is_due);
        self.has_refused |=
            command.operation == Operation::CompareAndWrite && (conflicts || attention.is_some());
        match attention {
            Some(sense) => Err(sense.into()),
            None if conflicts => Err(Status::ReservationConflict.into()),
            None if !is_known => Err(Sense::INVALID_COMMAND_OPERATION_CODE.into()),
            None => check_cdb(command).map_err(Completion::from),
        }
    }

    fn allows(&self, nexus: &Nexus, operation: Operation) -> bool {
        let is_unchecked = match operation {
            Operation::Write | Operation::CompareAndWrite => {
                self.config.tells(Lie::UnregisteredWrites)
            }
            Operation::Unmap => self.config.tells(Lie::UnregisteredUnmap),
            _ => false,
        };
        let flag = self.tables[self.table_index(nexus)].flags.admit(nexus);
        is_unchecked || self.seen_by(nexus).allows(nexus, operation.access(), flag)
    }

    /// The reservations as the controller of `nexus` knows them.
    fn seen_by(&self, nexus: &Nexus) -> Cow<'_, Reservations> {
        let mut seen = Cow::Borrowed(self.reservations(nexus));
        for Stale { registration, controller, .. } in &self.controllers.stale {
            if *controller == nexus.controller() && seen.key_of(&registration.nexus).is_none() {
                seen.to_mut().registrations.push(registration.clone());
            }
        }
        seen
    }

    /// Lets the controllers learn the preemptions that are due, or all. Returns the nexuses whose
    /// commands must now be aborted, each with the sender of its preemption.
    pub fn learn_preemptions(&mut self, all: bool) -> Vec<(Nexus, Nexus)> {
        let (now, mut aborts) = (self.controllers.now, Vec::new());
        for stale in self.controllers.stale.extract_if(.., |stale| all || stale.until <= now) {
            let victim = stale.registration.nexus;
            if victim.controller() == stale.controller {
                self.attentions.establish(&victim, Sense::REGISTRATIONS_PREEMPTED);
                aborts.extend(stale.aborted_by.map(|sender| (victim, sender)));
            }
        }
        aborts
    }

    /// Whether the operation code is implemented and switched on.
    fn knows(&self, command: &Command) -> bool {
        const SERVICE_ACTION_IN: u8 = 0x9e;
        if command.is_persistent_reserve_in() || command.is_persistent_reserve_out() {
            return self.config.reservations;
        }
        match command.operation {
            Operation::CompareAndWrite => {
                self.config.compare_and_write_blocks > 0
                    && !self.config.tells(Lie::CompareAndWriteMissing)
            }
            Operation::Unmap => self.pool.is_some(),
            Operation::ReportTargetPortGroups => self.config.alua,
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

    /// Executes the rest of a COMPARE AND WRITE whose comparison has succeeded earlier.
    pub fn execute_compared(&mut self, command: &Command, data_out: &[u8]) -> Completion {
        complete(command, self.write_compared(command, data_out))
    }

    fn dispatch(&mut self, nexus: &Nexus, command: &Command, data_out: &[u8]) -> Outcome {
        let config = &self.config;
        match command.operation {
            Operation::TestUnitReady => Ok(Vec::new()),
            Operation::RequestSense => self.request_sense(nexus, command),
            Operation::Inquiry => Ok(pages::inquiry(config, nexus, command)?),
            Operation::ModeSense => Ok(pages::mode_sense(config, command)?),
            Operation::ReportLuns => Ok(pages::report_luns(command)?),
            Operation::ReportTargetPortGroups => Ok(self.controllers.report(nexus, command)),
            Operation::ReadCapacity => {
                Ok(pages::read_capacity(config, self.medium.blocks(), command))
            }
            Operation::Read => self.read(command),
            Operation::Write => self.write(command, data_out),
            Operation::SynchronizeCache => self.synchronize_cache(command),
            Operation::CompareAndWrite => {
                self.compare(command, data_out)?;
                self.write_compared(command, data_out)
            }
            Operation::Unmap => self.unmap(command, data_out),
            Operation::ReadKeys => Ok(self.seen_by(nexus).read_keys()),
            Operation::ReadReservation => Ok(self.reservations(nexus).read_reservation()),
            Operation::ReportCapabilities => {
                Ok(self.reservations(nexus).capabilities(config.persistence))
            }
            Operation::ReadFullStatus => Ok(self.seen_by(nexus).full_status()),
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
        let table = &mut self.tables[self.table_index(nexus)];
        let mut next = table.reservations.clone();
        let mut effects = next.apply(nexus, &request)?;
        let (count, before) = (next.registrations.len(), table.reservations.registrations.len());
        if count > before.max(self.config.registrations_max) {
            return Err(Sense::INSUFFICIENT_REGISTRATION_RESOURCES.into());
        }
        if self.config.tells(Lie::PreemptKeepsKey) && !effects.preempted.is_empty() {
            return Ok(Vec::new());
        }
        next.aptpl &= !self.config.tells(Lie::PersistenceInactive);
        let previous =
            table.replace(next, &self.config).map_err(|_| Sense::INTERNAL_TARGET_FAILURE)?;
        let aborts = command.operation == Operation::PreemptAndAbort
            && !self.config.tells(Lie::PreemptDoesNotAbort);
        self.delay_preemption(nexus, aborts, &previous, &mut effects);
        for (nexus, sense) in &effects.attentions {
            self.attentions.establish(nexus, *sense);
        }
        Ok(if aborts { effects.preempted } else { Vec::new() })
    }

    /// Keeps a preemption from the other controller for a while, and takes that controller's
    /// nexuses out of `effects`.
    fn delay_preemption(
        &mut self,
        sender: &Nexus,
        aborts: bool,
        previous: &Reservations,
        effects: &mut Effects,
    ) {
        let Some(delay) = self.config.late_preempt else { return };
        let (controller, until) = (3 - sender.controller(), self.controllers.now + delay);
        let registered = previous.registrations.iter();
        for registration in registered.filter(|it| effects.preempted.contains(&it.nexus)).cloned() {
            let aborted_by = aborts.then(|| sender.clone());
            self.controllers.stale.push(Stale { registration, controller, until, aborted_by });
        }
        let is_late = |nexus: &mut Nexus| nexus.controller() == controller;
        let late: Vec<Nexus> = effects.preempted.extract_if(.., is_late).collect();
        effects.attentions.retain(|(nexus, _)| !late.contains(nexus));
    }

    /// Answers a command to a LUN other than 0, or to one that is not mapped.
    pub fn execute_for_absent_unit(&self, nexus: &Nexus, command: &Command) -> Completion {
        const NO_DEVICE: u8 = 0x7f;
        let outcome = match command.operation {
            Operation::Inquiry => pages::inquiry(&self.config, nexus, command)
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
