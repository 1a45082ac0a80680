//! Many busy disks of one host beside a single one: their sum, and the share of the slowest.

use std::path::PathBuf;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

use super::Bench;
use super::target::{Export, Protocol, Side};
use super::workload::{Load, Operation, Point};
use crate::prove::median;

/// The part of each disk that is used.
const SPAN: u64 = 16 << 20;
const POINTS: [Point; 2] =
    [Point::random(Operation::Read, 32), Point::random(Operation::Write, 32)];

impl Bench<'_> {
    /// Returns a Markdown table.
    pub(super) fn run_crowd(&self, protocols: &[Protocol], count: u32) -> Result<String> {
        let disks = Vec::from_iter((0..count).map(|n| self.path(Side::Lunfs, &format!("n{n}"))));
        for disk in &disks {
            self.create(Side::Lunfs, disk, super::DISK_SIZE)?;
            let mut load = Protocol::File.connect(disk)?;
            load.run_count(Point::sequential(Operation::Write), (SPAN >> 20) as usize)?;
            load.flush()?;
        }
        let mut table = format!(
            "| {count} busy disks | one, IOPS | all, IOPS | all / one | slowest / mean |\n\
             |---|--:|--:|--:|--:|\n"
        );
        for protocol in protocols {
            let exports = disks.iter().map(|disk| Export::start(self.world, disk, *protocol));
            let exports = exports.collect::<Result<Vec<_>>>()?;
            let connect = |(path, _): &(PathBuf, _)| Ok(protocol.connect(path)?.within(SPAN));
            let mut loads = exports.iter().map(connect).collect::<Result<Vec<_>>>()?;
            for point in POINTS {
                let cells = self.compare(&mut loads, point)?;
                table += &format!("| {}, {} | {cells} |\n", protocol.name(), point.name());
            }
        }
        Ok(table)
    }

    fn compare(&self, loads: &mut [Load], point: Point) -> Result<String> {
        let duration = Duration::from_millis(self.options.millis);
        // Loads the maps.
        measure(loads, point, duration)?;
        let (mut one, mut all, mut slowest) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.options.rounds {
            one.push(measure(&mut loads[..1], point, duration)?[0]);
            let rates = measure(loads, point, duration)?;
            let sum: f64 = rates.iter().sum();
            all.push(sum);
            slowest.push(rates.iter().copied().fold(sum, f64::min) * rates.len() as f64 / sum);
        }
        let [one, all, slowest] = [one, all, slowest].map(|mut values| median(&mut values));
        Ok(format!("{one:.0} | {all:.0} | {:.2} | {slowest:.2}", all / one))
    }
}

/// The IOPS of each client, which all run at once, on a thread each.
fn measure(loads: &mut [Load], point: Point, duration: Duration) -> Result<Vec<f64>> {
    let (barrier, started) = (Barrier::new(loads.len()), Instant::now());
    let run = |load: &mut Load| {
        barrier.wait();
        load.run_for(point, duration.saturating_sub(started.elapsed()))
    };
    let counts = thread::scope(|scope| {
        let threads = Vec::from_iter(loads.iter_mut().map(|load| scope.spawn(|| run(load))));
        let counts = threads.into_iter().map(|it| it.join().map_err(|_| anyhow!("a panic"))?);
        counts.collect::<Result<Vec<usize>>>()
    })?;
    let seconds = started.elapsed().as_secs_f64();
    loads[0].flush()?;
    Ok(counts.into_iter().map(|count| count as f64 / seconds).collect())
}
