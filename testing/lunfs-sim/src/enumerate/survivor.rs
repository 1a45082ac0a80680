//! Recovers a crash image: a new host mounts, takes over the dead hosts, scans the volume and
//! unmounts; then the checker runs.
//!
//! Results are cached by image hash.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use futures_util::future::join;
use lunfs_check::{Options, check};
use lunfs_core::env::{Env, Lun};
use lunfs_core::{Counters, Volume};
use lunfs_format::{Geometry, Heartbeat, HeartbeatState, SECTOR, SlotNo, VolumeId};
use lunfs_testkit::{Image, Limits, Time, mount, sleep};

use super::env::{environment, instant_lun};
use super::execute::scan;
use super::listing::Listing;
use super::recorder::{Event, Recorder};

/// Slots that are ever used here.
const SLOTS: u32 = 8;
/// Seconds within which all dead hosts must be recovered.
const TAKEN_OVER: u64 = 60;
const VISIT: Limits = Limits::seconds(300);

/// The identity and geometry of a volume.
#[derive(Clone, Copy)]
pub struct Layout {
    /// The volume.
    pub volume: VolumeId,
    /// Its layout.
    pub geometry: Geometry,
}

impl Layout {
    /// Counts the slots that are not free.
    fn dead(&self, image: &Image) -> u64 {
        let in_use = |slot: &u32| {
            let slot = SlotNo(*slot);
            let bytes = image.read(self.geometry.slot_offset(slot), SECTOR);
            !Heartbeat::decode(&bytes, self.volume, slot)
                .is_ok_and(|p| p.state == HeartbeatState::Free)
        };
        (0..SLOTS).filter(in_use).count() as u64
    }
}

/// The result of a recovery.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The volume was recovered and checks clean.
    Sound {
        /// Index of the resulting listing.
        listing: usize,
        /// Images applied, already checkpointed, refused, and revoked.
        replayed: [u64; 4],
    },
    /// A violation.
    Broken(String),
}

/// Recovers images and caches the outcomes.
pub struct Survivor {
    layout: Layout,
    known: BTreeMap<u128, usize>,
    outcomes: Vec<Outcome>,
    numbers: BTreeMap<Outcome, usize>,
    listings: Vec<Rc<Listing>>,
    listing_numbers: BTreeMap<Rc<Listing>, usize>,
    first_error: BTreeMap<u128, Option<String>>,
    /// Recoveries run.
    pub recoveries: u64,
    /// Checker runs.
    pub checks: u64,
}

struct Visit {
    listing: Listing,
    counters: Counters,
}

impl Survivor {
    /// Starts with empty caches.
    pub fn new(layout: Layout) -> Survivor {
        Survivor {
            layout,
            known: BTreeMap::new(),
            outcomes: Vec::new(),
            numbers: BTreeMap::new(),
            listings: Vec::new(),
            listing_numbers: BTreeMap::new(),
            first_error: BTreeMap::new(),
            recoveries: 0,
            checks: 0,
        }
    }

    /// Different images so far.
    pub fn distinct(&self) -> u64 {
        self.known.len() as u64
    }

    /// An outcome by its number.
    pub fn outcome(&self, number: usize) -> &Outcome {
        &self.outcomes[number]
    }

    /// A listing by its index.
    pub fn listing(&self, number: usize) -> &Listing {
        &self.listings[number]
    }

    /// Recovers an image; the number of the outcome.
    pub fn recover(&mut self, image: Image) -> usize {
        let hash = image.hash();
        if let Some(number) = self.known.get(&hash) {
            return *number;
        }
        self.recoveries += 1;
        let outcome = self.recover_new(image);
        let number = self.number(outcome);
        self.known.insert(hash, number);
        number
    }

    fn number(&mut self, outcome: Outcome) -> usize {
        if let Some(number) = self.numbers.get(&outcome) {
            return *number;
        }
        self.outcomes.push(outcome.clone());
        self.numbers.insert(outcome, self.outcomes.len() - 1);
        self.outcomes.len() - 1
    }

    fn recover_new(&mut self, image: Image) -> Outcome {
        let dead = self.layout.dead(&image);
        let lun = instant_lun(image);
        let time = Time::begin();
        let env = environment(lun.clone(), &time, 3);
        match run_caught(&time, visit(&env, "survivor", dead)) {
            Err(why) => Outcome::Broken(why),
            Ok(Visit { listing, counters: c }) => match self.check_image(&lun.image()) {
                Some(why) => Outcome::Broken(why),
                None => Outcome::Sound {
                    listing: self.intern_listing(listing),
                    replayed: [
                        c.images_applied,
                        c.images_in_place,
                        c.images_refused,
                        c.revokes_used,
                    ],
                },
            },
        }
    }

    fn intern_listing(&mut self, listing: Listing) -> usize {
        let listing = Rc::new(listing);
        if let Some(number) = self.listing_numbers.get(&listing) {
            return *number;
        }
        self.listings.push(Rc::clone(&listing));
        self.listing_numbers.insert(listing, self.listings.len() - 1);
        self.listings.len() - 1
    }

    /// The checker's first error on an unmounted image.
    pub fn check_image(&mut self, image: &Image) -> Option<String> {
        if let Some(error) = self.first_error.get(&image.hash()) {
            return error.clone();
        }
        self.checks += 1;
        let lun = instant_lun(image.clone());
        let error = first_error(&*lun);
        self.first_error.insert(image.hash(), error.clone());
        error
    }

    /// Records the recovery of `visible`, so that it can be crashed in turn.
    pub fn record(&self, visible: Image) -> Result<Vec<Event<()>>, String> {
        let dead = self.layout.dead(&visible);
        let time = Time::begin();
        let recorder = Recorder::new(visible, &time);
        recorder.record();
        let env = environment(recorder.lun.clone(), &time, 2);
        run_caught(&time, visit(&env, "recoverer", dead))?;
        Ok(recorder.events())
    }
}

fn first_error(lun: &dyn Lun) -> Option<String> {
    let time = Time::begin();
    let options = Options { offline: true, progress: None };
    let check_image = async { Ok(check(lun, &options).await) };
    match run_caught(&time, check_image) {
        Err(why) => Some(format!("check: {why}")),
        Ok(Err(error)) => Some(format!("check: {error}")),
        Ok(Ok(report)) => report.errors().next().map(|error| format!("check: {error}")),
    }
}

/// Runs `task` and turns a hang or panic into an error.
pub fn run_caught<T>(
    time: &Time,
    task: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(|| time.run(VISIT, task))) {
        Ok(Ok(done)) => done,
        Ok(Err(hang)) => Err(hang.to_string()),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
            Err(format!("panic: {}", text.unwrap_or_default()))
        }
    }
}

async fn visit(env: &Env, name: &str, dead: u64) -> Result<Visit, String> {
    let volume = mount(env, name).await.map_err(|e| format!("no mount: {e}"))?;
    let (_, visit) = join(volume.serve(), recover_and_scan(env, &volume, dead)).await;
    visit
}

async fn recover_and_scan(env: &Env, volume: &Rc<Volume>, dead: u64) -> Result<Visit, String> {
    let until = env.clock.now() + std::time::Duration::from_secs(TAKEN_OVER);
    while volume.counters().takeovers < dead {
        if env.clock.now() > until {
            return Err(format!("dead hosts were not recovered within {TAKEN_OVER} s"));
        }
        sleep(env, 10).await;
    }
    // Let the dead hosts' orphans be freed.
    sleep(env, 40).await;
    let listing = scan(volume).await.map_err(|e| format!("scan: {e}"))?;
    volume.unmount().await.map_err(|e| format!("unmount: {e}"))?;
    Ok(Visit { listing, counters: volume.counters() })
}
