//! The volumes, files and devices that a workload needs, and whether this machine has them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use lunfs_client::location::mounted_at;
use lunfs_paths::pool::record::Record;
use lunfs_paths::resolve;
use lunfs_rules::Instant;
use lunfs_rules::ha::cause::{Cause, Kind};
use lunfs_rules::ha::records::Needs;
use lunfs_sys::mount_table::mount_of;
use lunfs_sys::text::{decode, encode};
use lunfs_sys::{FILE_EXPORTS, file_exports};
use lunfs_vm::libvirt::pools::{self, PoolKind};
use lunfs_vm::libvirt::{Domain, Xml};
use lunfs_vm::{Attachment, File, Role};

use crate::site::{Answer, ask};

const TIMEOUT: Duration = Duration::from_secs(3);
const LINKS_MAX: usize = 16;
/// The other file systems on which all machines have the same files.
const SHARED_FILE_SYSTEMS: [&str; 7] =
    ["nfs", "nfs4", "cifs", "ceph", "fuse.glusterfs", "gfs2", "ocfs2"];

/// What a domain uses.
#[derive(Clone, Debug, Default)]
pub struct Storage {
    /// Files, also of exports, and whether a start fails without each.
    files: BTreeMap<String, bool>,
    /// The files without which a guest cannot continue: those of its disks.
    pub(crate) disks: BTreeSet<String>,
    /// The files that it gets through the hook, which finds them in a pool of volumes.
    exported: BTreeSet<String>,
    /// The directories of its pools.
    pools: BTreeMap<String, String>,
    /// Devices, servers and the volumes of other pools, and whether the guest writes each.
    devices: BTreeMap<String, bool>,
    /// The file of its UEFI variables.
    variables: Option<String>,
    /// The file or the device of its TPM.
    tpm: Option<String>,
    /// The files that its guest writes as disks.
    written: BTreeSet<String>,
    /// The definition of one of its pools cannot be read.
    has_unread_pool: bool,
}

/// The answers of this machine's mounts, each asked for once.
#[derive(Default)]
pub struct Volumes(BTreeMap<PathBuf, Answer>);

/// The mount point of the volume that has a file.
fn point_of(file: &str) -> Result<Option<PathBuf>> {
    let found = match resolve::as_written(file.as_ref())? {
        None => resolve::on_volume(file.as_ref())?,
        found => found,
    };
    Ok(found.map(|found| found.mount.point))
}

/// The mount points of the volumes that serve this machine's exports, by the files that they name.
fn servers() -> BTreeMap<String, PathBuf> {
    let all = file_exports().unwrap_or_default().into_iter();
    all.filter_map(|export| {
        Some((resolve::name(&export.point).to_str()?.into(), decode(&export.source).into()))
    })
    .collect()
}

/// The mount point for each link that moves have left for a file, and last for the file itself.
fn points_behind(file: &str) -> impl Iterator<Item = PathBuf> {
    let next = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    let names = std::iter::successors(Some(file.into()), next).take(LINKS_MAX);
    names.filter_map(|name| point_of(name.to_str()?).ok()?)
}

/// The name of a file in its pool. Another volume may be mounted where a member was. After an error
/// it has none, and so needs the volume that its path names.
fn name_in_pool(file: &str, known: &Needs) -> Option<PathBuf> {
    let path = Path::new(file);
    let named = match lunfs_paths::pool::locate(path) {
        _ if lunfs_paths::pool::spelled(path).is_some() => return Some(path.into()),
        Ok(found) => found.and(lunfs_paths::pool::named(path).ok()?)?,
        Err(_) => lunfs_paths::pool::named(path).ok()??,
    };
    let volume = known.volumes.get(&encode(&named.root)).filter(|volume| !volume.is_empty());
    volume
        .is_none_or(|volume| has_joined(&named.pool.record, volume))
        .then(|| named.pool.path(&named.name))
}

/// Whether a file is on a file system that other machines mount too, and that is not lunfs.
fn is_on_server(file: &str) -> Result<bool> {
    let mount = mount_of(&resolve::without_links(file.as_ref())?)?;
    Ok(mount.is_some_and(|mount| SHARED_FILE_SYSTEMS.contains(&&*mount.kind)))
}

/// Whether each machine has its own file at a path. After an error, that stays as it was known.
fn is_local(file: &str, known: &Needs) -> bool {
    let was_local = [&known.local_variables, &known.local_tpm].contains(&&Some(encode(file)));
    let find = || {
        let is_below = |point: &String| Path::new(file).starts_with(decode(point));
        if !file.starts_with('/') || known.volumes.keys().any(is_below) {
            return Ok(false);
        }
        if point_of(file)?.is_some() || name_in_pool(file, known).is_some() {
            return Ok(false);
        }
        anyhow::Ok(!is_on_server(file)?)
    };
    find().unwrap_or(was_local)
}

fn has_joined(pool: &Record, volume: &str) -> bool {
    pool.members.iter().chain(&pool.former).any(|entry| entry.volume == volume)
}

/// The pool of a path, as this machine remembers it. That costs no I/O on a volume.
fn remembered_pool(path: &Path) -> Option<Record> {
    lunfs_paths::pool::remembered().into_iter().map(|(record, _)| record).find(|pool| {
        let mut entries = pool.members.iter().chain(&pool.former);
        lunfs_paths::pool::spelled(path).is_some_and(|(name, _)| name == pool.name)
            || entries.any(|entry| path.starts_with(decode(&entry.point)))
    })
}

impl Storage {
    /// Adds what a definition names.
    pub fn add(&mut self, xml: &Xml<'_>) {
        xml.files().iter().for_each(|file| self.add_file(file));
    }

    /// Adds one file, such as a backing file that only an image names.
    pub fn add_file(&mut self, file: &File) {
        let in_pool = || file.stored_as.iter().map(|(pool, volume)| format!("{pool}/{volume}"));
        if let Attachment::Direct(path) | Attachment::Device(path) = &file.attachment {
            match file.role {
                Role::Variables => self.variables = Some(path.clone()),
                Role::Tpm => self.tpm = Some(path.clone()),
                _ => {}
            }
        }
        match &file.attachment {
            Attachment::Export(path) | Attachment::Direct(path) if file.role != Role::Other => {
                self.add_path(file, path);
            }
            Attachment::Device(name) => drop(self.devices.insert(name.clone(), file.is_written)),
            Attachment::Undefined => self.devices.extend(in_pool().map(|name| (name, false))),
            // A pool that cannot be read may have devices that nothing fences.
            Attachment::Unknown(_) => {
                self.devices.extend(in_pool().map(|name| (name, file.is_written)));
                self.has_unread_pool = true;
            }
            _ => {}
        }
    }

    fn add_path(&mut self, file: &File, path: &str) {
        let is_exported = matches!(file.attachment, Attachment::Export(_));
        if is_exported || lunfs_paths::pool::spelled(path.as_ref()).is_some() {
            self.exported.insert(path.into());
        }
        if matches!(file.role, Role::Disk | Role::Backing) {
            self.disks.insert(path.into());
        }
        if file.is_written {
            self.written.insert(path.into());
        }
        if let Some((pool, volume)) = &file.stored_as {
            let prefix = if is_exported { FILE_EXPORTS } else { "" };
            let dir = path.strip_suffix(&format!("/{volume}")).unwrap_or(path);
            self.pools.insert(pool.clone(), format!("{prefix}{dir}"));
        }
        self.files.insert(path.into(), !file.is_optional && !file.role.is_state());
    }

    /// All that a start needs, and that is on no mounted volume.
    pub fn outside(&self) -> Vec<&String> {
        let is_outside = |file: &&String| {
            !matches!(point_of(file), Ok(Some(_)))
                && name_in_pool(file, &Needs::default()).is_none()
        };
        let required = self.files.iter().filter(|(_, is_required)| **is_required);
        required.map(|(file, _)| file).filter(is_outside).chain(self.devices.keys()).collect()
    }

    /// The mount points of the volumes that have its disks now.
    pub(crate) fn points(&self) -> BTreeSet<PathBuf> {
        let mut servers = servers();
        let located = |file: &str| lunfs_paths::pool::locate(file.as_ref()).ok()?;
        let point = |file: &String| {
            servers
                .remove(file)
                .or_else(|| Some(located(file)?.point))
                .or_else(|| points_behind(file).last())
        };
        self.disks.iter().filter_map(point).collect()
    }

    /// The needs that follow `old`. A known mount point keeps its volume: another one there has
    /// other disks. While a file or a pool cannot be looked up, no known volume is dropped.
    pub fn needs(&self, old: &Needs, volumes: &mut Volumes) -> Needs {
        let declared = old.volumes.iter().filter(|(point, _)| old.declared.contains(*point));
        let written = self.devices.iter().filter(|(_, is_written)| **is_written);
        let mut new = Needs {
            volumes: declared.map(|(point, id)| (point.clone(), id.clone())).collect(),
            files: BTreeSet::new(),
            local: BTreeSet::new(),
            pools: self.pools.clone(),
            unfenced: written.map(|(name, _)| name.clone()).collect(),
            local_variables: self.variables.as_ref().filter(|file| is_local(file, old)).map(encode),
            local_tpm: self.tpm.as_ref().filter(|file| is_local(file, old)).map(encode),
            ..old.clone()
        };
        let mut servers = servers();
        let mut has_gaps = self.has_unread_pool;
        for (file, is_required) in &self.files {
            // One that libvirt opens on the mount needs its volume, even in a pool.
            if let Some(name) = self.exported.get(file).and_then(|file| name_in_pool(file, old)) {
                new.files.insert(encode(name));
                continue;
            }
            let known =
                old.volumes.keys().rfind(|point| Path::new(file).starts_with(decode(point)));
            let found = point_of(file).inspect_err(|_| has_gaps = true).ok().flatten();
            let Some(point) = found.map(encode).or(known.cloned()) else {
                new.local.extend(is_required.then(|| encode(file)));
                // After an error, it stays as it was known.
                let is_shared = || is_on_server(file).unwrap_or(old.unfenced.contains(file));
                if self.written.contains(file) && is_shared() {
                    new.unfenced.insert(file.clone());
                }
                continue;
            };
            // Such a path lets a later pool stand in for its volume.
            let mut beside =
                self.files.keys().filter(|other| Path::new(other).starts_with(decode(&point)));
            let are_exported =
                self.exported.contains(file) && beside.all(|other| self.exported.contains(other));
            new.files.extend(are_exported.then(|| encode(file)));
            // The export has its new volume before the link exists.
            let others = points_behind(file).chain(servers.remove(file)).map(encode);
            for point in others.chain([point]) {
                // An empty identity admits any volume, so a daemon that was silent is asked again.
                let identity = old.volumes.get(&point).filter(|known| !known.is_empty()).cloned();
                let identity = identity.or_else(|| volumes.identity(Path::new(&decode(&point))));
                new.volumes.insert(point, identity.unwrap_or_default());
            }
        }
        if has_gaps {
            new.volumes = old.volumes.clone().into_iter().chain(new.volumes).collect();
            new.pools = old.pools.clone().into_iter().chain(new.pools).collect();
        }
        new
    }
}

impl Volumes {
    pub(crate) fn answer(&mut self, point: &Path) -> &Answer {
        self.0.entry(point.into()).or_insert_with(|| ask(point, None, TIMEOUT))
    }

    /// The identity of the volume at a mount point.
    pub fn identity(&mut self, point: &Path) -> Option<String> {
        if let Answer::Lease(lease, _) = self.answer(point) {
            Some(lease.volume.clone())
        } else {
            None
        }
    }

    /// What is wrong with the volume at a mount point. An empty identity is any.
    pub(crate) fn fault(&mut self, point: &Path, identity: &str) -> Option<Cause> {
        let is_read_only = || mounted_at(point).is_ok_and(|mount| mount.is_read_only());
        let what = match self.answer(point) {
            Answer::Lease(lease, _) if !identity.is_empty() && lease.volume != identity => {
                "is not the one that it has used"
            }
            Answer::Lease(_, Instant(0)) if !is_read_only() => "has no lease",
            Answer::Lease(..) => return None,
            Answer::Silent => "does not answer",
            Answer::Dead => "has lost its daemon",
            Answer::Fenced => "has fenced this host",
            Answer::Unmounted => "is not mounted",
        };
        Some(Cause::new(Kind::NoVolume, format!("the volume at {} {what}", encode(point))))
    }

    /// The needs of a stopped domain may be older than the pool that its volume has joined.
    fn fault_of_needed(&mut self, point: &str, needs: &Needs) -> Option<Cause> {
        let (path, identity) = (PathBuf::from(decode(point)), &needs.volumes[point]);
        let fault = self.fault(&path, identity)?;
        let Some(export) = needs.files.iter().find(|file| Path::new(file).starts_with(point))
        else {
            return Some(fault);
        };
        let pool = || {
            remembered_pool(&path)
                .or_else(|| Some(lunfs_paths::pool::of(decode(export).as_ref()).ok()??.record))
        };
        let is_pooled = !needs.declared.contains(point)
            && pool().is_some_and(|pool| has_joined(&pool, identity));
        (!is_pooled).then_some(fault)
    }

    /// Looks for a file only if it may be on a member that is down.
    fn fault_in_pool(&mut self, file: &str, needs: &Needs) -> Option<Cause> {
        let path = PathBuf::from(decode(file));
        let is_reached = match remembered_pool(&path) {
            Some(pool) => pool
                .members
                .iter()
                .all(|member| self.fault(decode(&member.point).as_ref(), &member.volume).is_none()),
            None => needs.volumes.keys().any(|point| path.starts_with(decode(point))),
        };
        match (!is_reached).then(|| lunfs_paths::pool::locate(&path))? {
            Ok(None) if !path.exists() => {
                Some(Cause::new(Kind::NoVolume, format!("{file} is on no mounted volume")))
            }
            Ok(_) => None,
            Err(why) if lunfs_paths::pool::is_missing(&why) => {
                Some(Cause::new(Kind::NoFile, format!("{why:#}")))
            }
            Err(why) => Some(Cause::new(Kind::NoVolume, format!("{why:#}"))),
        }
    }

    /// Why this machine cannot start a workload. A volume, pool or file that cannot be looked up is
    /// an obstacle.
    pub fn obstacle(&mut self, domain: Option<&Domain>, needs: &Needs) -> Option<Cause> {
        if let Some(domain) =
            domain.filter(|domain| !domain.has_uuid(&Domain::named(&domain.name).uuid))
        {
            return Some(Cause::new(
                Kind::Namesake,
                format!("another domain is called {}", domain.name),
            ));
        }
        let fault = needs.volumes.keys().find_map(|point| self.fault_of_needed(point, needs));
        let fault =
            fault.or_else(|| needs.files.iter().find_map(|file| self.fault_in_pool(file, needs)));
        // A pool of the same name may have another file of the same name.
        let mut needed = needs.pools.iter();
        let fault = fault.or_else(|| {
            let is_at = |pool: &str, dir: &str| {
                pools::kind(pool).is_ok_and(|kind| kind == PoolKind::Directory(dir.into()))
            };
            let (pool, dir) = needed.find(|(pool, dir)| !is_at(pool, dir))?;
            Some(Cause::new(Kind::NoFile, format!("the pool {pool} is not the directory {dir}")))
        });
        // Under 0.4.0, another hook of libvirt may have provided a file.
        let mut local = needs.local.iter().filter(|_| needs.allows_unfenced.is_some());
        fault.or_else(|| {
            let file = local.find(|file| !Path::new(&decode(file)).exists())?;
            Some(Cause::new(Kind::NoFile, format!("{file} is missing")))
        })
    }
}

#[cfg(test)]
mod tests {
    use lunfs_api::ha::Lease;
    use lunfs_harness::Scratch;

    use super::*;

    fn disk(attachment: Attachment) -> File {
        File { is_written: true, ..File::new(Role::Disk, attachment) }
    }

    fn needs_with(identity: &str) -> Needs {
        Needs { volumes: [("/absent".into(), identity.into())].into(), ..Needs::default() }
    }

    /// A link to a mount without a daemon counted as a local file, and the volume was forgotten.
    #[test]
    fn a_file_that_cannot_be_looked_up_keeps_the_known_volumes() {
        let (dir, old) = (Scratch::dir("needs"), needs_with("v"));
        std::os::unix::fs::symlink("loop", dir.path().join("loop")).unwrap();
        let volumes = |name: &str| {
            let mut storage = Storage::default();
            storage.add_file(&disk(Attachment::Direct(encode(dir.path().join(name)))));
            storage.needs(&old, &mut Volumes::default()).volumes
        };
        assert_eq!(volumes("loop"), old.volumes);
        assert!(volumes("missing").is_empty());
    }

    #[test]
    fn a_pool_that_cannot_be_read_is_unfenced_and_keeps_its_needs() {
        let old = Needs { pools: [("p".into(), "/absent".into())].into(), ..needs_with("v") };
        let needs = |attachment| {
            let mut storage = Storage::default();
            let stored_as = Some(("p".into(), "disk".into()));
            storage.add_file(&File { stored_as, ..disk(attachment) });
            storage.needs(&old, &mut Volumes::default())
        };
        assert_eq!(needs(Attachment::Undefined), Needs::default());
        let unfenced = ["p/disk".into()].into();
        assert_eq!(
            needs(Attachment::Unknown("unreadable".into())),
            Needs { unfenced, ..old.clone() }
        );
    }

    /// After one time-out, a domain could start on any volume at that mount point for good.
    #[test]
    fn an_unknown_identity_is_asked_for_again_and_a_known_one_stays() {
        let mut storage = Storage::default();
        storage.add_file(&disk(Attachment::Direct("/absent/disk".into())));
        let lease = Lease { volume: "new".into(), ..Lease::default() };
        let mut volumes = Volumes([("/absent".into(), Answer::Lease(lease, Instant(1)))].into());
        assert_eq!(storage.needs(&needs_with(""), &mut volumes), needs_with("new"));
        assert_eq!(storage.needs(&needs_with("old"), &mut volumes), needs_with("old"));
    }
}
