//! How the hosts of a volume are fenced and timed: the options, the choice of the array, and its
//! description. Shared by `format`, `tune`, `check`, `resignature`, `info` and `hosts`.

use std::str::FromStr;
use std::sync::Arc;

use anyhow::Result;
use clap::ValueEnum;
use lunfs_api::record;
use lunfs_api::reply::{Assumptions, Properties, Reservation};
use lunfs_client::failure::refuse;
use lunfs_client::runtime;
use lunfs_client::terminal::out::{errln, outln};
use lunfs_client::terminal::time;
use lunfs_format::{Superblock, Timing, Trust};
use lunfs_host::ImageFence;
use lunfs_host::array::{self, Array, Support};
use lunfs_host::control::describe;
use lunfs_host::lun::{Source, SourceKind};
use lunfs_sys::text::encode;
use lunfs_sys::trusted_path::PathHandle;

use crate::source::reader::{Reader, Slot};
use crate::source::trust::{TrustOptions, describe_cache};

/// The reason why a volume has no array, if one was not even looked for.
const LOCAL: &str = "its fence is set to `local`";

/// An array, or why none is used.
pub type MaybeArray = Result<Array, String>;

/// The fence of a volume.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum FenceMethod {
    /// By SCSI or NVMe reservations: any number of machines, one mount on each
    Reservation,
    /// By killing the process: one machine, any number of mounts
    Local,
}

/// The timing of a volume.
#[derive(Clone, Copy)]
pub enum TimingPreset {
    /// After 6 s
    Quick,
    /// After 12 s
    Fast,
    /// After 16 s, for storage or networks that stall for seconds
    Calm,
    /// After this many seconds
    Seconds(u32),
}

impl FromStr for TimingPreset {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TimingPreset, Self::Err> {
        match (text, time::within(6..=3600)(text).map(time::whole_seconds).map(u32::try_from)) {
            ("quick", _) => Ok(TimingPreset::Quick),
            ("fast", _) => Ok(TimingPreset::Fast),
            ("calm", _) => Ok(TimingPreset::Calm),
            // Older versions accept no more.
            (_, Ok(Ok(seconds))) => Ok(TimingPreset::Seconds(seconds)),
            _ => Err("give `quick` (6 s), `fast` (12 s), `calm` (16 s), or a time from 6s to 1h"),
        }
    }
}

impl TimingPreset {
    /// The default with or without reservations.
    pub fn default_for(has_reservations: bool) -> TimingPreset {
        if has_reservations { TimingPreset::Quick } else { TimingPreset::Fast }
    }

    /// The default on this array, or without one.
    pub fn default_on(array: Option<&Array>) -> TimingPreset {
        let usual = TimingPreset::default_for(array.is_some());
        let least = array.map_or(0, |array| array.least_silence().as_millis().div_ceil(1000));
        match u32::try_from(least.min(3600)) {
            Ok(seconds) if seconds * 1000 > usual.timing().claim_ms => {
                TimingPreset::Seconds(seconds)
            }
            _ => usual,
        }
    }

    /// The values for the superblock.
    pub fn timing(self) -> Timing {
        match self {
            TimingPreset::Quick => Timing::QUICK,
            TimingPreset::Fast => Timing::FAST,
            TimingPreset::Calm => Timing::CALM,
            TimingPreset::Seconds(seconds) => Timing { claim_ms: seconds * 1000, ..Timing::CALM },
        }
    }
}

/// The array for a command that changes an unmounted volume: needed if the LUN is reserved now, or
/// the volume is `wanted` to use reservations.
pub async fn array_for(source: &Arc<Source>, wanted: Option<FenceMethod>) -> Result<MaybeArray> {
    let support = match wanted {
        None => Array::of_volume(source).await?.map(Support::Array),
        Some(FenceMethod::Local) if !array::has_shared_volume(source).unwrap_or(false) => {
            // An interrupted command may have left its reservation. An error does not count, since
            // `local` must work on a device that is unfit as an array. The exclusion of hosts reads
            // the superblock again.
            match Array::open(source).await {
                Ok(Support::Array(array)) if array.is_reserved().await => {
                    Some(Support::Array(array))
                }
                _ => None,
            }
        }
        Some(_) => Some(Array::open(source).await?),
    };
    let support = support.unwrap_or(Support::Lacking(LOCAL.into()));
    required(usable(support)?, wanted)
}

/// Refuses an array whose keys other software manages.
pub fn usable(support: Support) -> Result<MaybeArray> {
    Ok(match support {
        Support::Array(array) => Ok(array.ensure_sole_key_manager().map(|()| array)?),
        Support::Lacking(why) => Err(why),
    })
}

/// The array that is to fence the volume, once it has passed its self-test, whose result goes
/// into `trust`. All hosts are excluded.
pub async fn self_test(
    array: MaybeArray,
    wanted: Option<FenceMethod>,
    options: TrustOptions,
    trust: &mut Trust,
) -> Result<MaybeArray> {
    let _wait = lunfs_sys::waits::begin("the array to pass the test of its reservations");
    let array = match array {
        Ok(_) if wanted == Some(FenceMethod::Local) => Err(LOCAL.into()),
        Ok(array) => {
            array.agreement().await.ensure_not_separate()?;
            match array.test_preempt().await? {
                None => options.test_abort(&array, trust).await?.map_or(Ok(array), Err),
                Some(why) => Err(why),
            }
        }
        lacking => lacking,
    };
    required(array, wanted)
}

fn required(array: MaybeArray, wanted: Option<FenceMethod>) -> Result<MaybeArray> {
    match array {
        Err(why) if wanted == Some(FenceMethod::Reservation) => refuse!(
            Unsupported,
            "this device cannot fence machines: {why}; no data was changed. Several machines need \
             a whole SCSI LUN or NVMe namespace with persistent reservations; for one \
             machine, use `--fence local`"
        ),
        array => Ok(array),
    }
}

/// A sentence for a mount that a volume for one machine refuses: how to admit several.
pub async fn why_one_machine(source: &Arc<Source>) -> String {
    const TUNE: &str = "unmount everywhere and run `lunfs tune --fence reservation`";
    match Array::open(source).await {
        Ok(Support::Array(_)) => format!(". To admit several machines, {TUNE}"),
        Ok(Support::Lacking(why)) if source.kind() == SourceKind::BlockDevice => format!(
            ". The volume admits one machine because {why}. For several, it needs a whole SCSI LUN \
             or NVMe namespace with persistent reservations enabled; then {TUNE}"
        ),
        Ok(Support::Lacking(_)) | Err(_) => String::new(),
    }
}

/// Prints who may mount a volume that was just formatted or tuned.
pub fn print_fence(superblock: &Superblock, array: &MaybeArray) {
    match (&superblock.device_identity, array) {
        (Some(lun), _) => {
            outln!("fence: {} on {lun}; each machine may mount it once", array::FENCE);
        }
        (None, Err(why)) if why != LOCAL => {
            outln!("fence: local; only one machine may mount it, because {why}");
        }
        (None, _) => outln!("fence: local; only one machine may mount it"),
    }
    if let (Some(_), Ok(array)) = (&superblock.device_identity, array) {
        let locking = superblock.locking();
        outln!("locking: {}; {}", locking.name(), array.why_locking(locking));
        let assumptions = array.assumptions(superblock);
        outln!("the fence rests on {}", assumptions.rests_on);
        outln!("write cache: {}", describe_cache(&assumptions));
    }
    unproven(superblock, array).iter().for_each(|caveat| errln!("not proven: {caveat}"));
}

fn unproven(superblock: &Superblock, array: &MaybeArray) -> Vec<String> {
    match (&superblock.device_identity, array) {
        (Some(_), Ok(array)) => array.unproven(superblock.locking()),
        _ => Vec::new(),
    }
}

record! {
    /// The settings of a volume that was just formatted or tuned, for `--json`.
    pub struct Settings {
        /// The volume.
        #[key(flatten)]
        pub properties: Properties,
        /// The array fences hosts, so several machines may mount the volume.
        pub shared: bool,
        /// Why it does not.
        pub why_not_shared: Option<String>,
        /// Why no write of a fenced machine lands after its takeover; null for one machine.
        pub rests_on: Option<String>,
        /// What the volume assumes of its array; null for one machine.
        pub assumptions: Option<Assumptions>,
        /// What safety depends on, but lunfs cannot verify about the array.
        #[each("a sentence")]
        pub unproven: Vec<String>,
    }
}

/// Collects the settings.
pub fn settings(source: &PathHandle, superblock: &Superblock, array: &MaybeArray) -> Settings {
    let fencing = array.as_ref().ok().filter(|_| superblock.device_identity.is_some());
    let assumptions = fencing.map(|array| array.assumptions(superblock));
    Settings {
        properties: describe::properties(encode(source.name()), superblock),
        shared: superblock.device_identity.is_some(),
        why_not_shared: array.clone().err(),
        rests_on: assumptions.as_ref().map(|assumed| assumed.rests_on.clone()),
        assumptions,
        unproven: unproven(superblock, array),
    }
}

/// The fence of a volume that need not be mounted here, and the state of its array if it answers.
pub fn fence_of(reader: &Reader, slots: &[Slot]) -> (&'static str, Option<Reservation>) {
    let source = reader.source();
    if reader.superblock().device_identity.is_none() || source.kind() == SourceKind::Image {
        return (ImageFence::method_on(source.kind()), None);
    }
    let hosts: Vec<_> = slots.iter().map(|(_, host)| host.clone().ok()).collect();
    let (locking, late_writes) = (reader.superblock().locking(), reader.superblock().late_writes());
    let report = runtime::block_on(async {
        match Array::open(source).await? {
            Support::Array(array) => Ok(array
                .report(&hosts, locking, late_writes, array.trust(reader.superblock()))
                .await),
            Support::Lacking(why) => refuse!(Unsupported, "{why}"),
        }
    });
    (array::FENCE, report.inspect_err(|why| errln!("cannot read the keys: {why:#}")).ok())
}

/// Prints the state of an array.
pub fn print_report(report: &Reservation) {
    outln!("{:14}{} of {}, here {}", "LUN", report.lun, report.array, report.devices.join(", "));
    outln!("{:14}{}", "reservation", report.state);
    if !report.locking.is_empty() {
        outln!("{:14}{}; {}", "locking", report.locking, report.why_locking);
    }
    report.rests_on.iter().for_each(|proof| outln!("{:14}{proof}", "rests on"));
    for machine in &report.machines {
        let nameless =
            if report.has_unread_slots { "unknown: a slot is unread" } else { "no host" };
        let host = machine.host.as_deref().unwrap_or(nameless);
        outln!("{:14}{}: {host}", "key", machine.key);
        machine.paths.iter().for_each(|path| outln!("{:16}path {path}", ""));
    }
    report.unproven.iter().for_each(|caveat| outln!("{:14}{caveat}", "not proven"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timing_is_a_name_or_a_time() {
        let ms =
            |text: &str| text.parse().ok().map(|preset: TimingPreset| preset.timing().claim_ms);
        assert_eq!(
            ["calm", "6", "90s", "3600"].map(ms),
            [16_000, 6000, 90_000, 3_600_000].map(Some)
        );
        assert_eq!(["5", "3601", "2h", "s", ""].map(ms), [None; 5]);
    }
}
