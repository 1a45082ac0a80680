//! A cluster of guests: one on each host, all on shared exports of one file. Each must resume
//! whatever the others have written meanwhile.

use lunfs_core::export::BlockFile;
use lunfs_core::export::redo_log::RedoLog;

use super::connection::Connection;
use super::daemon::Export;

impl Export {
    /// Serves one connection of this host's guest.
    pub(super) async fn serve_sharer(&self, file: &BlockFile, log: &RedoLog) {
        let (world, disk, host) = (&self.world, &self.disk, self.process.host);
        let running = disk.sharers.as_ref().and_then(|all| all.borrow().get(&host).cloned());
        let running = running.filter(|vm| vm.boot.get() == Some(self.process.boot));
        let vm = running.unwrap_or_else(|| disk.start_vm(world, host, None));
        if !self.enter(file, &vm).await {
            return;
        }
        let has_resumed = vm.daemon.get().map_or(vm.is_restarted.get(), |it| it != self.owner);
        world.count(|stats| stats.sharing_guests_resumed += u64::from(has_resumed));
        self.note_admitted(file, log, &vm);
        Connection::new(self, file, log, &vm).run().await;
        self.maybe_restart(file, &vm).await;
        let exiting = async {
            file.exit(Some(vm.client)).await;
            Ok(())
        };
        self.attempt("a guest's exit", exiting).await;
    }
}
