//! What an administrator or a failure does to the array behind the logical unit: controllers, the
//! thin pool, the table of registrations, the mapping.

use std::io;

use super::Unit;
use crate::scsi::{Paths, Sense};
use crate::server::{AccessState, DeviceServer, Failover};

impl Unit {
    /// Starts a failover in place of any other. At its end each nexus gets the unit attention
    /// 2Ah/06h. Commands that were admitted before still execute.
    pub fn failover(&self, failover: Failover) -> io::Result<()> {
        self.change_access(failover.to, |server| server.controllers.start_failover(failover))
    }

    /// Ends a failover for all initiators.
    pub fn end_failover(&self) {
        self.change(|tasks| tasks.server.controllers.end_failover());
    }

    /// Changes the state of controller 1 or 2, with the unit attention 2Ah/06h.
    pub fn set_access(&self, controller: u8, state: AccessState) -> io::Result<()> {
        self.change_access(controller, |server| server.controllers.set_access(controller, state))
    }

    fn change_access(&self, named: u8, change: impl FnOnce(&mut DeviceServer)) -> io::Result<()> {
        self.change(|tasks| {
            if !tasks.server.config.alua || !(1..=2).contains(&named) {
                return Err(invalid("this needs --alua, and controller 1 or 2"));
            }
            change(&mut tasks.server);
            tasks.server.attentions.establish_for_all(Sense::ACCESS_STATE_CHANGED);
            Ok(())
        })
    }

    /// Lets both controllers learn all preemptions now.
    pub fn sync_controllers(&self) {
        self.change(|tasks| tasks.learn_preemptions(true));
    }

    /// Makes the controllers gateways, without a unit attention. Each keeps the registrations of
    /// its own portals, and the reservation if one of those holds it.
    pub fn split_into_gateways(&self) -> io::Result<()> {
        let server = &mut self.lock().server;
        if server.config.gateways.is_some() || server.config.late_preempt.is_some() {
            return Err(invalid("this needs an array without gateways and --late-preempt"));
        }
        server.split_into_gateways()
    }

    /// Fills or extends the thin pool, so that `bytes` are free.
    pub fn set_pool_free(&self, bytes: u64) -> io::Result<()> {
        let mut tasks = self.lock();
        tasks.server.pool.as_mut().ok_or(invalid("this needs --thin-pool"))?.set_free(bytes);
        Ok(())
    }

    /// Resizes the table of registrations. Those that exist stay.
    pub fn limit_registrations(&self, count: usize) {
        self.lock().server.config.registrations_max = count;
    }

    /// Takes the LUN from `paths`: their commands get 5h/25h/00h. Their registrations stay.
    pub fn unmap_lun(&self, paths: Paths) {
        self.lock().server.unmapped.push(paths);
    }

    /// Undoes every [`Unit::unmap_lun`] that lies wholly within `paths`.
    pub fn map_lun(&self, paths: &Paths) {
        self.lock().server.unmapped.retain(|unmapped| !paths.covers(unmapped));
    }
}

fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, problem)
}
