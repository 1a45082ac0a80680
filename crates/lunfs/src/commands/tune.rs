//! `lunfs tune`: changes the label, fence, locking, times or trust of an unmounted volume.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{ArgGroup, Args};
use lunfs_cli::name;
use lunfs_client::failure::refuse;
use lunfs_client::terminal::out::{self, errln, outln};
use lunfs_client::terminal::time;
use lunfs_client::{location, runtime};
use lunfs_core::env::{Instant, Reservations};
use lunfs_core::{Tuning, exclude_hosts, read_superblock};
use lunfs_format::{Abort, Locking, Superblock, Trust};
use lunfs_host::identity;
use lunfs_host::lun::{Access, UringLun};
use lunfs_host::machine::{preflight, signature};

use crate::environment;
use crate::source::locking::{self, LockingMethod};
use crate::source::sharing::{self, FenceMethod, MaybeArray, TimingPreset};
use crate::source::trust::{AbortChoice, TrustOptions};

const SETTINGS: [&str; 7] =
    ["label", "fence", "locking", "timing", "late_writes", "abort", "write_cache"];

/// Command-line arguments.
#[derive(Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true).args(SETTINGS)))]
pub struct Options {
    /// Image file or block device with a volume that is unmounted everywhere
    source: PathBuf,
    /// The name that `lunfs info` and blkid show; empty for none
    #[arg(long, value_parser = name::label)]
    label: Option<String>,
    /// How hosts are fenced. Versions without this option cannot open a volume with `reservation`.
    /// Before `local`, power off machines that were fenced: it ends the reservation
    #[arg(long, value_enum)]
    fence: Option<FenceMethod>,
    /// How hosts on several machines change locks [default: unchanged; with --fence reservation,
    /// intents unless the array is known to execute compare-and-write atomically]
    #[arg(long, value_enum)]
    locking: Option<LockingMethod>,
    #[command(flatten)]
    flag: locking::Override,
    #[command(flatten)]
    trust: TrustOptions,
    /// The silence after which a host is taken over: from 6s to 1h, or one of quick (6s), fast
    /// (12s) and calm (16s) [default: unchanged; with --fence, a default timing becomes that of the
    /// new fence]
    #[arg(long, value_name = "TIME")]
    timing: Option<TimingPreset>,
    /// How long the array may hold a write that it has accepted: a takeover waits so long, unless
    /// the array proves that the writes have ended. From 1s to 10min; Linux itself waits 30s. It
    /// has no effect on an image [default: unchanged; 40s on a new volume]
    #[arg(long, value_name = "TIME", value_parser = time::within(1..=600))]
    late_writes: Option<Duration>,
    /// Confirm that the machines of silent hosts were powered off or rebooted. Also takes the LUN
    /// from any other software that has reserved it
    #[arg(long)]
    others_are_gone: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Changes the superblock and prints the settings. It can be repeated after an interruption.
pub fn run(options: &Options) -> Result<ExitCode> {
    crate::logging::waits::show_with_core();
    let source = location::source_to_change(&options.source)?;
    let shown = source.display();
    if let Some(user) = preflight::in_use(&source)? {
        refuse!(Busy, "{shown} is in use: {user}; nothing was changed");
    }
    let lun = UringLun::open(&source, Access::ReadWrite)?;
    let (superblock, array) =
        runtime::block_on(tune(lun, options)).with_context(|| format!("cannot tune {shown}"))?;
    if options.json {
        out::json(sharing::settings(&source, &superblock, &array));
        return Ok(ExitCode::SUCCESS);
    }
    if options.label.is_some() {
        outln!("the label is {:?}", superblock.label);
    }
    sharing::print_fence(&superblock, &array);
    outln!("a silent host is taken over after {} ms", superblock.timing.claim_ms);
    Ok(ExitCode::SUCCESS)
}

async fn tune(lun: UringLun, options: &Options) -> Result<(Superblock, MaybeArray)> {
    let identity = identity(false)?;
    let array = sharing::array_for(&lun.source(), options.fence).await?;
    let env = environment::offline_env(lun, &identity, array.as_ref().ok());
    let before = read_superblock(&env).await?;
    lunfs_core::ensure_may_write(&before)?;
    let uses_reservations = options.fence.map(|fence| fence == FenceMethod::Reservation);
    if uses_reservations == Some(false) && options.locking == Some(LockingMethod::Intents) {
        refuse!(Invalid, "intent records need `--fence reservation`; nothing was changed");
    }
    let keeps_intents = before.locking() == Locking::Intents;
    let wanted = options.locking.or(keeps_intents.then_some(LockingMethod::Intents));
    let fencing = array.as_ref().ok().filter(|_| uses_reservations != Some(false));
    options.trust.ensure_applicable(fencing)?;
    let is_moved = fencing.map(Reservations::device_identity) != before.device_identity;
    let sets_trust = options.trust.abort.is_some() || options.trust.write_cache.is_some();
    if is_moved && sets_trust && uses_reservations.is_none() {
        refuse!(
            Invalid,
            "the volume belongs to another LUN; nothing was changed. If it was moved here, add \
             `--fence reservation`; if it is a copy, run `lunfs resignature` first"
        );
    }
    let recorded = fencing.map(|array| array.trust(&before)).unwrap_or_default();
    let (mut trust, mut locking) = (options.trust.applied_to(recorded), None);
    let apply =
        async |tuning| lunfs_core::tune(&env, &identity, options.others_are_gone, tuning).await;
    if options.trust.abort == Some(AbortChoice::Test) {
        trust.abort = Abort::Untested;
    }
    let was_distrusted = trust.abort == Abort::Distrusted;
    let sets_locking = uses_reservations.unwrap_or(options.locking.is_some());
    if sets_locking || options.trust.abort == Some(AbortChoice::Test) {
        // Before the superblock changes: a failed test or a crash leaves the fence as it was.
        let exclusion = exclude_hosts(&env, &identity, options.others_are_gone).await?;
        let tested = async {
            let fence = fencing.map(|_| FenceMethod::Reservation);
            let array = sharing::self_test(array.clone(), fence, options.trust, &mut trust).await?;
            if sets_locking {
                locking = Some(locking::choose(&array, wanted, options.flag).await?);
            }
            anyhow::Ok(())
        };
        let tested = exclusion.end(Ok(tested.await)).await?;
        if !is_moved && !was_distrusted && trust.abort == Abort::Distrusted {
            let trust = Some(Trust { abort: Abort::Distrusted, ..recorded });
            apply(Tuning { trust, ..Tuning::default() }).await?;
            refuse!(
                Unsupported,
                "the array's abort has failed its test: it does not stop the running writes of a \
                 fenced machine. The volume now distrusts it, and can be used with a fence that \
                 rests on time; no other setting was changed"
            );
        }
        tested?;
    }
    let is_default =
        before.timing == TimingPreset::default_for(before.device_identity.is_some()).timing();
    let default = uses_reservations
        .filter(|_| is_default)
        .map(|uses| TimingPreset::default_on(array.as_ref().ok().filter(|_| uses)));
    let timing = options.timing.or(default).map(TimingPreset::timing);
    let late_writes =
        options.late_writes.map(|limit| time::whole_seconds(limit).try_into()).transpose()?;
    let (label, trust) = (options.label.as_deref(), Some(trust));
    let after =
        apply(Tuning { label, uses_reservations, timing, locking, late_writes, trust }).await?;
    if label.is_some() {
        // A crash before this leaves a signature that the next mount corrects.
        signature::refresh(&*env.lun, &after, Instant::FAR).await?;
    }
    if uses_reservations == Some(false) && before.trust().abort == Abort::Distrusted {
        errln!(
            "the volume no longer records that the array's abort is distrusted: if you return to \
             `--fence reservation`, add `--abort distrust`"
        );
    }
    Ok((after, array))
}
