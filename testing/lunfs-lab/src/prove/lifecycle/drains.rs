//! Drains and their dry runs, moves beside other commands, and nearly full volumes.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::model::{Disk, Lives};
use super::pools::other;

/// A plain file that takes the space of a volume. It belongs to no VM, so no drain moves it.
const FILLER: &str = "filler";

/// The values of a key in the objects of a list.
fn column<'v>(list: &'v Value, key: &str) -> Vec<&'v str> {
    list.as_array().into_iter().flatten().filter_map(|row| row[key].as_str()).collect()
}

fn sum(object: &Value, keys: [&str; 2]) -> u64 {
    keys.iter().filter_map(|key| object[key].as_u64()).sum()
}

impl Lives {
    /// Leaves a volume about this much space.
    fn fill_volume(&mut self, volume: &str, left_mib: u64) -> Result<()> {
        let size = format!("$(($(stat -f -c '%a * %S' {volume}0) - ({left_mib} << 20)))");
        // The figure may be a little too high.
        self.site.ok(&format!("fallocate -l {size} {volume}0/{FILLER}-{volume} || :"))
    }

    fn empty_volume(&mut self, volume: &str) -> Result<()> {
        self.site.ok(&format!(
            "rm {volume}0/{FILLER}-{volume}; sync {volume}0; for host in 0 1; do
            until [ $(stat -f -c %a {volume}$host) -gt 200000 -o $SECONDS -gt 100 ]; do
            sleep 0.1; done
            done"
        ))
    }

    /// The report of a drain, which may have obstacles.
    fn report_of(&mut self, line: &str) -> Result<Value> {
        let output = self.site.run(&format!("{line} --json"))?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("`{line}` has no report"))
    }

    /// A command that may run at any moment of a move, and changes no disk.
    fn bystander(&mut self, disk: &Disk) -> String {
        let name = if self.is_pooled { format!("/@p/{}", disk.name) } else { self.path(disk) };
        match self.below(5) {
            0 => "lunfs pool work".into(),
            1 => format!("lunfs pool drain {}0 --dry-run --assume-reconnect", disk.volume),
            2 => format!("lunfs snapshot list {name}"),
            3 => format!("lunfs disk move --assume-reconnect {name} {}0", other(disk.volume)),
            _ => format!("lunfs backup create {name}"),
        }
    }

    /// Moves a disk under a client, beside another command. Either may be refused for the other.
    pub fn relocate_in_a_race(&mut self, disk: &mut Disk) -> Result<()> {
        self.stop_guest(disk)?;
        self.fill(disk)?;
        let (from, volume) = (format!("{}0/{}", disk.volume, disk.name), other(disk.volume));
        let line = format!("lunfs disk move {} {volume}0", self.spelled(&from));
        let (beside, delay_ms) = (self.bystander(disk), self.below(400));
        self.under_client(disk, |lives| {
            let both = format!("(sleep 0.{delay_ms:03}; {beside}) >&2 & {line} || :; wait $! || :");
            lives.site.ok(&both)?;
            lives.complete_move(&line, &from)?;
            lives.site.ok("lunfs pool work")
        })?;
        disk.volume = volume;
        self.site.races += 1;
        self.compare_snapshots(disk)
    }

    /// Moves a disk under a client off a nearly full volume. The move may give up, but the client
    /// gets no error, and no snapshot stays.
    pub fn relocate_off_a_full_volume(&mut self, disk: &mut Disk) -> Result<()> {
        self.stop_guest(disk)?;
        self.fill(disk)?;
        let (source, volume) = (disk.volume, other(disk.volume));
        let (from, left_mib) = (format!("{source}0/{}", disk.name), 8 + self.rng.below(24));
        let line = format!("lunfs disk move {} {volume}0", self.spelled(&from));
        self.fill_volume(source, left_mib)?;
        let mut has_moved = false;
        self.under_client(disk, |lives| {
            let output = lives.site.run(&line)?;
            has_moved = output.status.success();
            let is_due = String::from_utf8_lossy(&output.stderr).contains("MiB left");
            ensure!(has_moved || is_due, "`{line}` fails");
            lives.empty_volume(source)?;
            if has_moved { lives.complete_move(&line, &from) } else { Ok(()) }
        })?;
        disk.volume = if has_moved { volume } else { source };
        self.site.shortages += u32::from(!has_moved);
        Ok(())
    }

    /// Drains the member of a disk, and then takes new files there again. Guests
    /// and a nearly full target may be obstacles, which the dry run must have foreseen.
    pub fn drain(&mut self, disk: &mut Disk) -> Result<()> {
        if !self.is_pooled {
            return self.toggle_pool();
        }
        let (from, mut others) = (disk.volume, std::mem::take(&mut self.disks));
        for any in others.iter_mut().chain([&mut *disk]) {
            if any.guest.as_ref().is_some_and(|guest| guest.host != 0) {
                self.stop_guest(any)?;
            }
            if self.info(any)?["source_state"] == "filling" {
                self.fill(any)?;
            }
        }
        self.await_releases()?;
        // A drain leaves 5 % of the 2 GiB.
        let left_mib = self.one_in(3).then(|| 100 + self.rng.below(20));
        left_mib.map_or(Ok(()), |mib| self.fill_volume(other(from), mib))?;
        // Without that option, each guest is an obstacle.
        let option = if self.one_in(4) { "" } else { "--assume-reconnect" };
        let line = format!("lunfs pool drain {from}0 {option}");
        let (mut plan, mut done) = (Value::Null, Value::Null);
        let mut work = |lives: &mut Lives| {
            plan = lives.report_of(&format!("{line} --dry-run"))?;
            lives.may_kill(&line, 3000)?;
            done = lives.report_of(&line)?;
            Ok(())
        };
        // A client would write more than the plan can know.
        let has_client = left_mib.is_none() && self.one_in(2);
        if has_client { self.under_client(disk, work) } else { work(self) }?;
        let [foreseen, real] = [&plan, &done].map(|report| column(&report["obstacles"], "path"));
        // Space that was being freed at the time of the dry run may have made room since.
        let is_due = foreseen == real
            || left_mib.is_some() && real.iter().all(|path| foreseen.contains(path));
        ensure!(
            is_due,
            "the dry run had {}, and the drain {}",
            plan["obstacles"],
            done["obstacles"]
        );
        self.site.obstacles += real.len();
        let is_removed = real.is_empty() && self.one_in(2);
        self.site.ok(&match is_removed {
            true => format!("lunfs pool remove {from}0; lunfs pool add p {from}0"),
            false => format!("{line} --undo"),
        })?;
        left_mib.map_or(Ok(()), |_| self.empty_volume(other(from)))?;
        let rows = plan["pending"].as_array().into_iter().flatten();
        let bounds = BTreeMap::from_iter(column(&plan["pending"], "name").into_iter().zip(rows));
        let written = has_client.then(|| disk.name.clone());
        for any in others.iter_mut().chain([&mut *disk]).filter(|any| any.volume == from) {
            if real.iter().any(|path| path.ends_with(&format!("/{}", any.name))) {
                continue;
            }
            any.volume = other(from);
            self.reconnect(any)?;
            if let Some(row) = bounds
                .get(&*format!("/@p/{}", any.name))
                .filter(|_| written.as_ref() != Some(&any.name))
            {
                self.ensure_within(any, sum(row, ["size", "growth"]))?;
            }
            self.compare_snapshots(any)?;
        }
        others.into_iter().try_for_each(|any| self.add(any))
    }

    /// Fails if a moved disk takes more space than its plan has said.
    fn ensure_within(&mut self, disk: &Disk, bound: u64) -> Result<()> {
        let path = self.local_path(disk);
        self.site.ok(&format!("lunfs disk merge {path}"))?;
        let info = self.info(disk)?;
        ensure!(
            sum(&info, ["allocated", "kept"]) <= bound,
            "the plan had {bound} bytes for {info}"
        );
        Ok(())
    }
}
