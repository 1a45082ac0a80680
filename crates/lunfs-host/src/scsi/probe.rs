//! Finds out whether a device is a LUN that several machines can share.

use std::os::fd::AsFd as _;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::join_all;
use lunfs_core::env::{Compared, Instant, IoError, ReservationType, Reservations as _};
use lunfs_format::{BlockNo, ReservationKey};

use super::array::{Array, Needs, Paths, TIMEOUT};
use super::command::{Command, Query, VpdPage};
use super::outcome::Outcome;
use super::path::Path;
use super::topology::{Sysfs, Topology};
use super::{multipath, pages};
use crate::clock::boottime;
use crate::error::{HostError, Result};
use crate::heartbeats::superblock;
use crate::lun::{Source, SourceKind};
use crate::rng::random_bytes;

/// A block that no volume uses.
const SCRATCH_BLOCK: BlockNo = BlockNo(1);
/// Attempts to reach the LUN.
const ATTEMPTS: u32 = 3;

/// Whether a device can fence machines.
pub enum Support {
    /// It has compare-and-write and persistent reservations.
    Array(Array),
    /// It cannot, for this reason.
    Lacking(String),
}

/// What a LUN says about itself.
#[derive(Clone, Debug)]
pub(super) struct Properties {
    pub identity: String,
    /// Vendor and product.
    pub model: String,
    pub has_fua: bool,
    /// It offers to keep keys through a power loss.
    pub can_persist: bool,
}

impl Properties {
    /// Whether this is Linux's target, which many small arrays run under their own name. After one
    /// refused COMPARE AND WRITE it executes later ones concurrently.
    pub fn is_lio(&self) -> bool {
        ["LIO-ORG", "QNAP", "SYNOLOGY"].iter().any(|vendor| self.model.starts_with(vendor))
            || self.identity.starts_with("naa.6001405")
    }
}

/// The properties of a LUN, or what it lacks.
type Probed = std::result::Result<Properties, String>;

impl Array {
    /// Probes the device of `source`, without changing anything. Needs a tokio runtime.
    ///
    /// # Errors
    /// The LUN does not answer, or its paths or multipath settings are wrong.
    pub async fn open(source: &Arc<Source>) -> Result<Support> {
        if source.kind() == SourceKind::Image {
            return Ok(Support::Lacking("it is an image file".into()));
        }
        let stat = rustix::fs::fstat(source.as_fd())
            .map_err(|e| HostError::io(format!("cannot stat {}", source.path().display()), e))?;
        let device = match Sysfs::of(stat.st_rdev) {
            Ok(device) => device,
            Err(why) => return Ok(Support::Lacking(why)),
        };
        let map = device.map_name().zip(device.wwid());
        let mut support = Array::over(Box::new(device), source).await?;
        if let Support::Array(array) = &mut support {
            array.map = map;
        }
        Ok(support)
    }

    /// The array that fences the volume on `source`. `None`: the volume is for one machine, or on
    /// an image file, which no other machine can reach.
    pub async fn of_volume(source: &Arc<Source>) -> Result<Option<Array>> {
        if source.kind() == SourceKind::Image || !has_shared_volume(source) {
            return Ok(None);
        }
        match Array::open(source).await? {
            Support::Array(array) => Ok(Some(array)),
            Support::Lacking(why) => Err(HostError::new(format!(
                "the volume on {} is fenced by persistent reservations, but {why}; nothing was \
                 changed. Name the LUN itself. If the volume was copied or moved here, `lunfs tune \
                 --fence local` makes it a volume for one machine",
                source.path().display()
            ))),
        }
    }

    pub(super) async fn over(topology: Box<dyn Topology>, source: &Arc<Source>) -> Result<Support> {
        let (paths, shown) = (Rc::new(Paths::new(topology)), source.path().display());
        let mut error = String::from("it has no path");
        for _ in 0..ATTEMPTS {
            let (all, end) = (paths.refresh(), boottime() + TIMEOUT);
            let answers = join_all(all.iter().map(|path| path.run(end, probe))).await;
            let (mut found, mut lacking): (Option<Properties>, _) = (None, None);
            for (path, answer) in all.iter().zip(answers) {
                match answer {
                    Err(e) => error = e.to_string(),
                    Ok(Err(why)) => lacking = Some(why),
                    Ok(Ok(properties)) => {
                        let first = found.get_or_insert(properties.clone());
                        if first.identity != properties.identity {
                            return Err(HostError::new(format!(
                                "the paths of {shown} lead to different LUNs, {} and {}; nothing \
                                 was written: check `multipath -ll` and the array's mapping",
                                first.identity, properties.identity
                            )));
                        }
                        path.set_verified(true);
                    }
                }
            }
            if let Some(properties) = found.map(Arc::new) {
                let source = Arc::clone(source);
                return Ok(Support::Array(Array { paths, properties, source, map: None }));
            }
            if let Some(why) = lacking {
                return Ok(Support::Lacking(why));
            }
        }
        Err(HostError::new(format!("{shown} does not answer SCSI commands: {error}")))
    }

    /// Whether the LUN has a reservation. `false` if that cannot be read.
    pub async fn is_reserved(&self) -> bool {
        self.status().await.is_ok_and(|status| status.reservation.is_some())
    }

    /// Fails if other software on this machine would register keys for this LUN.
    pub fn ensure_sole_key_manager(&self) -> Result<()> {
        let objection = self.map.as_ref().and_then(|(name, wwid)| multipath::objection(name, wwid));
        objection.map_or(Ok(()), |why| Err(HostError::new(format!("{why}; nothing was changed"))))
    }

    /// Tries the commands that some arrays announce but lack, and returns what is missing. This
    /// machine must hold the reservation of the offline tools. No contents change.
    pub async fn self_test(&self) -> std::result::Result<Option<String>, IoError> {
        let (at, len) = (SCRATCH_BLOCK.offset(), self.block_size());
        let block = self.read_block(at, len).await?;
        let other: Vec<u8> = block.iter().map(|byte| !byte).collect();
        for (expect, wanted) in [(other, Compared::Miscompare), (block.clone(), Compared::Written)]
        {
            match self.compare_and_write(at, expect, block.clone(), Instant::FAR).await {
                Ok(found) if found == wanted => {}
                Ok(_) => return Ok(Some("its COMPARE AND WRITE does not compare".into())),
                Err(IoError::Failed(why)) => return Ok(Some(why)),
                Err(e) => return Err(e),
            }
        }
        let absent = ReservationKey::new(u64::from_le_bytes(random_bytes()) | 1);
        let preempt = move |path: &Path| {
            let key = path.key().ok_or(IoError::Failed("the path lost its key".into()))?;
            let command = Command::preempt_and_abort(key, absent, ReservationType::RegistrantsOnly);
            match path.send(&command) {
                Outcome::Conflict | Outcome::Good(_) => Ok(None),
                Outcome::Unsupported(_) => Ok(Some("the array has no PREEMPT AND ABORT".into())),
                other => path.result(&command, other).map(|_| None),
            }
        };
        let is_eligible = |path: &Path| path.key().is_some();
        let needs = Needs { is_eligible, is_urgent: true, timeout: TIMEOUT };
        self.paths.run(needs, preempt).await.unwrap_or(Err(Array::unregistered()))
    }
}

/// Whether the source holds a volume that is fenced by reservations.
pub fn has_shared_volume(source: &Source) -> bool {
    superblock(source).is_some_and(|superblock| superblock.device_identity.is_some())
}

/// Checks that a path leads to our LUN. It may be new, or the array may have remapped it.
pub(super) fn verify(path: &Path, properties: &Properties) -> std::result::Result<(), IoError> {
    let found = identify(path)?;
    let is_ours = found.as_ref() == Some(&properties.identity);
    path.set_verified(is_ours);
    if is_ours {
        return Ok(());
    }
    let (device, found) = (&path.name.device, found.unwrap_or_default());
    tracing::error!(event = "array_fault", path = device, found, "a path leads to another LUN");
    Err(IoError::Failed(format!("{device} leads to another LUN: {found}")))
}

/// The identity of the LUN behind a path, if it has one.
fn identify(path: &Path) -> std::result::Result<Option<String>, IoError> {
    let page = optional(path, &Command::vpd(VpdPage::DeviceIdentification))?;
    Ok(page.and_then(|page| pages::device_identity(&page)))
}

fn probe(path: &Path) -> std::result::Result<Probed, IoError> {
    let limits = optional(path, &Command::vpd(VpdPage::BlockLimits))?;
    if !limits.is_some_and(|page| pages::has_compare_and_write(&page)) {
        return Ok(Err("the LUN has no COMPARE AND WRITE (ATS, hardware-assisted locking)".into()));
    }
    let command = Command::query(Query::Keys, 8);
    match path.send(&command) {
        Outcome::Unsupported(why) => {
            return Ok(Err(format!("the LUN has no SCSI-3 persistent reservations: {why}")));
        }
        other => drop(path.result(&command, other)?),
    }
    let capabilities = optional(path, &Command::query(Query::Capabilities, 8))?;
    let capabilities = capabilities.and_then(|data| pages::capabilities(&data));
    if capabilities.is_some_and(|capabilities| !capabilities.has_types) {
        return Ok(Err("the LUN has no write exclusive reservations for registrants".into()));
    }
    let Some(identity) = identify(path)? else {
        return Ok(Err("the LUN reports no identifier".into()));
    };
    let mode = optional(path, &Command::mode_sense())?;
    Ok(Ok(Properties {
        identity,
        model: pages::model(&path.call(&Command::inquiry())?).unwrap_or_default(),
        has_fua: mode.is_some_and(|header| pages::has_fua(&header)),
        can_persist: capabilities.is_some_and(|capabilities| capabilities.can_persist),
    }))
}

/// Sends a command that the array need not know. Some refuse MODE SENSE under a reservation, which
/// is as harmless: it only costs a flush after each compare-and-write.
fn optional(path: &Path, command: &Command) -> std::result::Result<Option<Vec<u8>>, IoError> {
    match path.send(command) {
        Outcome::Unsupported(_) | Outcome::Conflict => Ok(None),
        other => path.result(command, other).map(Some),
    }
}
