//! `lunfs replicate --serve`: answers one request at the site of the replicas.

use std::io::{BufRead, Read as _};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lunfs_cli::transfer::Rate;
use lunfs_client::disk::Disk;
use lunfs_client::failure::require;
use lunfs_format::xattr::{ORIGINAL_XATTR, TOGETHER_XATTR};
use lunfs_mover::plan::REPLICATED;
use lunfs_mover::receive::{self, Input, ReceiveRequest};
use lunfs_paths::resolve::{self, Target};
use lunfs_paths::series;
use lunfs_sys::text::decode;
use lunfs_terminal::out::{self, errln};

use super::site::{Action, Replica, ReplicatedVm, Reply, Request, SILENCE_MAX};
use crate::placement::{self, Beside};

/// A request has a definition, UEFI variables and the state of a TPM at most.
const REQUEST_MAX: u64 = 64 << 20;

/// Reads the request from stdin, and prints the reply.
pub fn run() -> Result<()> {
    let mut input = Input::stdin(Some(SILENCE_MAX))?;
    let mut line = String::new();
    input.by_ref().take(REQUEST_MAX).read_line(&mut line)?;
    let Request { dir, replicas: wanted, action } = serde_json::from_str(&line)
        .context("the request is invalid, or of a later version: upgrade this machine")?;
    let path = PathBuf::from(decode(&dir));
    let is_directory = matches!(resolve::target(&path)?, Target::Directory(_));
    require!(is_directory, Invalid, "{dir} is no directory of a mounted volume");
    let replicas =
        wanted.iter().map(|wanted| replica(&path, wanted)).collect::<Result<Vec<_>>>()?;
    let mut reply = Reply::default();
    match action {
        Action::State => reply.states = replicas.iter().map(state).collect::<Result<_>>()?,
        Action::Receive { age_max_ms, has_new_source } => {
            let to = replicas.first().context("the request names no replica")?;
            let order = ReceiveRequest { to, promotes: false, has_new_source };
            let work = || receive::receive(&order, input, &Rate::default().options());
            let summary =
                lunfs_expected::receiving(to, age_max_ms.map(Duration::from_millis), work)?;
            summary.warning.inspect(|warning| errln!("{warning}"));
        }
        Action::Conclude { snapshot, kept, vm } => {
            conclude(&replicas, &snapshot, vm)?;
            for (replica, Replica { disk, .. }) in replicas.iter().zip(&wanted) {
                replica.set_xattr(ORIGINAL_XATTR, Some(disk.as_bytes()))?;
                replica.set_xattr(
                    TOGETHER_XATTR,
                    (replicas.len() > 1).then_some(snapshot.as_bytes()),
                )?;
            }
            // Last: after a crash before this, a promotion still finds the earlier snapshot.
            for replica in &replicas {
                prune(replica, &snapshot, kept)?;
            }
        }
    }
    out::json(reply);
    Ok(())
}

/// The demoted disk to which a failback goes. It may be outside the directory of the request, as on
/// another volume.
fn demoted_original(wanted: &Replica) -> Result<Option<Disk>> {
    let Some(path) = &wanted.original else { return Ok(None) };
    let real = match series::real(decode(path).as_ref()) {
        Err(why) if lunfs_pool::is_missing(&why) => return Ok(None),
        real => real?,
    };
    let Some(disk) = Disk::named_if_mounted(&real)? else { return Ok(None) };
    let Some(history) = disk.find_history()? else { return Ok(None) };
    let was_demoted = history.role.is_some()
        && history.versions.iter().any(|version| receive::is_of_demotion(&version.name));
    Ok((was_demoted && disk.lineage()?.as_ref() == Some(&wanted.lineage)).then_some(disk))
}

/// A replica below `dir`, with its directories. It need not exist.
fn replica(dir: &Path, wanted: &Replica) -> Result<Disk> {
    let name = &wanted.name;
    let below = PathBuf::from(decode(name));
    let is_below = below.components().all(|part| matches!(part, Component::Normal(_)));
    require!(
        is_below && !name.is_empty(),
        Invalid,
        "{name} is not below the directory of the replicas"
    );
    let path = dir.join(below);
    let has_lineage =
        |real: PathBuf| anyhow::Ok(Disk::find(&real)?.lineage()?.as_ref() == Some(&wanted.lineage));
    if let Some(original) = demoted_original(wanted)?
        && !series::real(&path).and_then(has_lineage).unwrap_or(false)
    {
        return Ok(original);
    }
    if series::real(path.parent().unwrap_or(dir)).is_ok_and(|parent| parent.is_dir())
        || path.starts_with("/@")
    {
        return Disk::named(&resolve::replica(&path)?);
    }
    placement::prepared(&path, 0)
}

fn state(replica: &Disk) -> Result<String> {
    if let Some(history) = replica.find_history()? {
        require!(
            history.role.is_some(),
            Invalid,
            "{} is no replica. If it was promoted, it has the newer data: do not demote it, and \
             stop this replication",
            replica.shown()
        );
        receive::ensure_replica(replica)?;
    }
    Ok(receive::state(replica)?.to_string())
}

fn conclude(replicas: &[Disk], snapshot: &str, vm: Option<ReplicatedVm>) -> Result<()> {
    // Only then may their older snapshots go, and is the definition not that of a running VM.
    receive::common_snapshot(replicas, Some(snapshot))?;
    if let Some(ReplicatedVm { definition, disks }) = &vm {
        let disks = &Vec::from_iter(disks.iter().zip(replicas));
        require!(!disks.is_empty(), Invalid, "the definition has no disks");
        let (stem, write) = (&format!("{}.replica", definition.name), placement::replace);
        Beside { definition, stem, disks, version: snapshot, write }.write_all()?;
    }
    Ok(())
}

/// Leaves `kept` snapshots of replication, with `last` among them.
fn prune(replica: &Disk, last: &str, kept: usize) -> Result<()> {
    let mut old = replica.history()?.versions;
    old.retain(|version| version.name.starts_with(REPLICATED) && version.name != last);
    old.truncate(old.len().saturating_sub(kept.saturating_sub(1)));
    super::delete_old(replica, old.iter().map(|version| &*version.name));
    Ok(())
}
