//! Control requests that start and end exports.

use std::path::Path;

use lunfs_api::reply::{Done, Export, NewExport, Unexported};
use lunfs_api::{ErrorKind, Response, request};
use lunfs_core::FileId;
use lunfs_core::range_lock::is_of_daemon;
use lunfs_rules::disk_state::Operation;
use lunfs_sys::text::decode;
use lunfs_sys::{Mount, mount_table};

use super::error::{Outcome, RequestError};
use super::server::Server;
use crate::export::{ExportOptions, ExportSelector, holders};

impl Server {
    /// `mount_id` is the mount through which the caller has named the file.
    pub(super) async fn export(
        &self,
        mut order: ExportOptions,
        mount_id: Option<u64>,
    ) -> Outcome<NewExport> {
        order.through = mount_with(mount_id, self.mount.device)?;
        let file = self.find_regular(&order.path).await?;
        match order.snapshot.as_deref() {
            None => self.admit(&order.path, file, Operation::Export).await?,
            name => self.admit_data(&order.path, file, Operation::ReadSnapshot, name).await?,
        }
        if order.incoming && (order.snapshot.is_some() || order.read_only) {
            return Err(RequestError::new(
                ErrorKind::Invalid,
                "--incoming needs a writable export".into(),
            ));
        }
        if order.incoming {
            self.find_disk(&order.path).await?;
        }
        Ok(self.exports.start(file, order).await?)
    }

    pub(super) async fn exports_of(&self, path: &str) -> Outcome<Vec<Export>> {
        Ok(self.exports.check_and_list_of(self.find(path).await?).await)
    }

    pub(super) async fn listen_again(&self, socket: &str) -> Outcome<Done> {
        self.exports.listen_again(Path::new(&decode(socket))).await?;
        Ok(Done)
    }

    pub(super) async fn unexport(
        &self,
        socket: Option<String>,
        path: Option<String>,
        force: bool,
    ) -> Response {
        let wanted = match (socket, path) {
            (Some(socket), None) => ExportSelector::Socket(decode(&socket).into()),
            // An export outlives the name of its file.
            (None, Some(path)) => {
                let now = self.find(&path).await.ok();
                ExportSelector::File(path, now)
            }
            _ => {
                let why = "specify the export by either socket or path";
                return Response::error(ErrorKind::Invalid, why);
            }
        };
        match (self.exports.end(&wanted, force).await, wanted) {
            (Ok(0), ExportSelector::File(_, Some(file))) => {
                Response::error(ErrorKind::NotFound, self.not_exported(file).await)
            }
            (Ok(0), _) => Response::error(ErrorKind::NotFound, NOT_EXPORTED),
            (Ok(ended), _) => Response::ok::<request::Unexport>(&Unexported { ended }),
            (Err(e), _) => Response::refused(ErrorKind::Busy, e.full_message()),
        }
    }

    async fn not_exported(&self, file: FileId) -> String {
        if let Some(guest) = self.exports.held.waiting_for(file) {
            return format!(
                "{NOT_EXPORTED}, but locked for {guest}, which waits for it after a restart or \
                 crash: stop that VM, or export the file to it again"
            );
        }
        let mut locks = self.volume.file_locks.range_locks(file).await.unwrap_or_default();
        locks.retain(|lock| is_of_daemon(lock) && lock.lock_owner.host != self.volume.me());
        if locks.is_empty() {
            return NOT_EXPORTED.into();
        }
        let by = holders(&self.volume, &locks).await;
        format!("{NOT_EXPORTED} here, but by {by}: run `lunfs unexport` on that host")
    }
}

/// The mount of the volume on `device` with that ID, unless it is in another namespace.
fn mount_with(id: Option<u64>, device: (u32, u32)) -> Outcome<Option<Mount>> {
    let Some(id) = id else { return Ok(None) };
    Ok(mount_table::mounts()?.into_iter().find(|mount| mount.id == id && mount.device == device))
}

const NOT_EXPORTED: &str = "this is not exported";

#[cfg(test)]
mod tests {
    use super::*;

    /// The export then went on writing after its bind mount had become read-only.
    #[test]
    fn an_unreadable_mount_table_is_not_an_empty_one() {
        assert!(crate::scratch::without_descriptors(|| mount_with(Some(1), (0, 0)).is_err()));
    }
}
