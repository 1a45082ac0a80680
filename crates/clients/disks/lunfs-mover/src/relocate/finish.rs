//! The steps of a move after its commit. Each may be done already.

use std::path::Path;

use anyhow::{Context, Result};
use lunfs_api::Request;
use lunfs_api::request::{self, Protocol};
use lunfs_api::transfer::{History, Role, RoleKind};
use lunfs_client::disk::Disk;
use lunfs_client::failure::{is_refused_by, refuse, require};
use lunfs_rules::advice;
use lunfs_rules::disk_state::{Condition, Operation};
use lunfs_rules::relocation::{MoveStep, Outcome};
use lunfs_sys::run::export_names::create_directories;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{FILE_EXPORTS, file_exports};

use super::{MoveRequest, PREDECESSOR_XATTR, boot, link};
use crate::mirror::{self, has_role};
use crate::{archived, scrub, snapshots, traits};

/// Checks of a second each, while the exports that were passed on release the old disk.
const CHECKS_MAX: usize = 10;

pub(super) struct Finish<'a> {
    order: &'a MoveRequest<'a>,
    /// The source was thick, and had all its space.
    was_allocated: bool,
    /// The role of the source, from `MoveStep::Name` on.
    role: Role,
    /// The target still had its role at `MoveStep::Name`.
    is_incoming: bool,
    warnings: Vec<String>,
}

impl<'a> Finish<'a> {
    pub fn new(order: &'a MoveRequest<'a>, was_allocated: bool) -> Finish<'a> {
        Finish {
            order,
            was_allocated,
            role: Role::default(),
            is_incoming: false,
            warnings: Vec::new(),
        }
    }

    pub fn execute(&mut self, step: MoveStep) -> Result<Outcome> {
        match step {
            MoveStep::Name => self.name(),
            MoveStep::Pass => self.pass(),
            MoveStep::Open => self.open(),
            MoveStep::Export => self.export(),
            MoveStep::Retire => self.retire(),
            _ => unreachable!("R31: a move that has committed does not go back"),
        }?;
        Ok(Outcome::Done)
    }

    pub fn had_exports(&self) -> bool {
        !self.role.exports.is_empty()
    }

    pub fn warning(self) -> Option<String> {
        (!self.warnings.is_empty()).then(|| self.warnings.join(". "))
    }

    fn name(&mut self) -> Result<()> {
        let MoveRequest { source, to, .. } = *self.order;
        let History { id, role, .. } = source.history()?;
        let promoted = || format!("{} has just been promoted", source.shown());
        self.role = role.filter(|role| role.kind == RoleKind::Moved).with_context(promoted)?;
        let peer = self.role.peer.clone().unwrap_or_default();
        let partial = to.partial();
        if partial.find_history()?.is_some_and(|history| history.id == peer.id) {
            link::rename(&partial, to, source)?;
        }
        let Some(history) = to.find_history()?.filter(|history| history.id == peer.id) else {
            let (from, path, here) = (source.shown(), &peer.path, to.shown());
            refuse!(
                Invalid,
                "{from} has moved to {path}, and {here} is not that disk. If it is lost, {force} \
                 goes back to the state at the move",
                force = advice!("lunfs disk promote --force {}", from)
            );
        };
        self.is_incoming = has_role(&history, &RoleKind::Incoming, &id);
        Ok(())
    }

    fn was_parked(&self, export: &str) -> bool {
        self.role.parked.iter().any(|(_, path)| path == export)
    }

    fn is_served(&self, export: &str) -> Result<bool> {
        Ok(!self.order.to.call(request::FindExports { key: export.into() })?.is_empty())
    }

    fn pass(&mut self) -> Result<()> {
        let MoveRequest { source, to, .. } = *self.order;
        if self.role.parked.is_empty() {
            return Ok(());
        }
        let (path, point) = (source.path(), encode(&to.mount.point));
        let offer = source.call(request::OfferExports { path, to: point })?;
        let id = self.role.peer.clone().unwrap_or_default().id;
        to.call(request::AdoptExports { path: to.path(), id, offer })?;
        for path in file_exports()?.iter().map(|mount| encode(&mount.point)) {
            if !self.was_parked(&path) || self.is_served(&path)? {
                continue;
            }
            self.warnings.push(format!("the guest at {path} has lost its disk: restart that VM"));
            require!(
                !self.is_incoming,
                Failed,
                "neither daemon has continued {path}; their logs say why. `lunfs restart` tries \
                 again; otherwise stop its VM, and run {force}",
                force = advice!("lunfs unexport --force {}", path)
            );
        }
        Ok(())
    }

    fn open(&self) -> Result<()> {
        let MoveRequest { source, to, .. } = *self.order;
        // Another command may have finished this move, and have begun the next.
        if self.is_incoming && has_role(&to.history()?, &RoleKind::Incoming, &source.history()?.id)
        {
            to.set_role(self.role.before.as_deref(), None)?;
        }
        Ok(())
    }

    fn export(&mut self) -> Result<()> {
        let (to, mut left) = (self.order.to, Vec::new());
        let is_here = self.role.boot.is_some() && self.role.boot == boot();
        for mut export in self.role.exports.iter().cloned() {
            let Request::Export { path, socket, protocol, .. } = &mut export else { continue };
            if self.was_parked(socket) {
                continue;
            }
            *path = to.path();
            let is_named =
                *protocol == Protocol::File && Path::new(socket).starts_with(FILE_EXPORTS);
            if is_here && is_named && !self.order.keeps_name {
                // That path names its disk, and has no client.
                *socket = format!("{FILE_EXPORTS}{}", to.shown());
                create_directories(decode(socket).as_ref())?;
            }
            if !is_here {
                left.push(socket.clone());
            } else if !self.is_served(socket)? {
                to.call(&export)?;
            }
        }
        let warn = || {
            format!("if its VM waits on another machine, export it there at {}", left.join(", "))
        };
        self.warnings.extend((!left.is_empty()).then(warn));
        Ok(())
    }

    fn retire(&mut self) -> Result<()> {
        let MoveRequest { source, to, .. } = *self.order;
        let new = to.history()?;
        self.ensure_replaced_by(&new)?;
        let prefix = mirror::prefix_for(&new);
        snapshots::discard(to, |version| version.name.starts_with(&prefix))?;
        archived::adopt_source(source, to)?;
        let old = source.history()?;
        self.remove_source(&new)?;
        scrub::forget(&source.mount, &old);
        to.set_xattr(PREDECESSOR_XATTR, None)?;
        // Last, since it may take long, and no VM starts by the old name before the link exists.
        let short = new.role.is_none().then(|| traits::allocate(to, self.was_allocated));
        self.warnings.extend(short.flatten());
        Ok(())
    }

    /// Fails unless the source has moved to this disk, which has taken over from it.
    fn ensure_replaced_by(&self, new: &History) -> Result<()> {
        let MoveRequest { source, to, .. } = *self.order;
        let is_published = new.role.as_ref().is_none_or(|role| role.kind == RoleKind::Replica);
        let has_moved = is_published && has_role(&source.history()?, &RoleKind::Moved, &new.id);
        require!(has_moved, Invalid, "{} is not the old disk of {}", source.shown(), to.shown());
        Ok(())
    }

    fn remove_source(&mut self, new: &History) -> Result<()> {
        assert_eq!(self.role.kind, RoleKind::Moved, "R31: only a commit gives up the source");
        let MoveRequest { source, to, keeps_name, .. } = *self.order;
        let has_parked = !self.role.parked.is_empty();
        if has_parked {
            await_release(source);
        }
        let has_vm = has_parked || self.role.exports.iter().any(is_managed_socket);
        // Again: the source may have been promoted during the steps since the first check.
        self.ensure_replaced_by(new)?;
        let is_linked = has_vm && !keeps_name || link::is_linked(source)?;
        if is_linked {
            // First: after a crash in between, the next move would leave that link dangling.
            link::note_linked(to)?;
        }
        if keeps_name || !is_linked {
            return source.delete();
        }
        link::replace(source, to)?;
        let old = source.shown();
        self.warnings
            .push(format!("{old} is now a link to it: keep that while a VM has the old name"));
        Ok(())
    }
}

/// Whether an export is of a domain that names its disk by the socket.
fn is_managed_socket(export: &Request) -> bool {
    matches!(export, Request::Export { protocol: Protocol::VhostUserBlk, managed: true, .. })
}

/// Waits while the exports that were passed on lock the old disk. The deletion reports any refusal.
fn await_release(source: &Disk) {
    for _ in 0..CHECKS_MAX {
        let admitted = source.check(Operation::Delete);
        if !admitted.is_err_and(|e| is_refused_by(&e, Condition::Receiving)) {
            return;
        }
    }
}
