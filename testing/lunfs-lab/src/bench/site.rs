//! Two volumes and a disk with real files, for benchmarks whose steps are lines of a shell.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use xtask::shell;

use super::Binary;
use crate::prove::median;
use crate::prove::world::{Host, World};

/// Fills `$a/disk` with an ext4 of this machine's files.
const POPULATE: &str = r#"
mkdir tree
{ tar -cf - --sort=name -C /usr lib share | head -c ${mib}M | tar -xf - -C tree; } 2>/dev/null || :
mke2fs -q -t ext4 -d tree image $((mib * 2))M; rm -r tree
lunfs disk create $a/disk --from image; rm image"#;

/// The volumes. Lines find their mounts in `$a` and `$b`.
pub struct Site {
    worlds: [World; 2],
    hosts: [Host; 2],
    /// The data of the disk.
    pub bytes: u64,
}

impl Site {
    /// Formats both volumes without holes, and makes the disk from `mib` of files.
    pub fn new(binary: &Binary, name: &str, mib: u64) -> Result<Site> {
        let mut worlds = [binary.world(name)?, binary.world(&format!("{name}-other"))?];
        // Whatever its size, a benchmark measures memory with a further disk of 1 GiB.
        let size = format!("{}M", (mib * 3).max(mib * 2 + 1024));
        worlds.iter_mut().try_for_each(|world| world.format_written_image(&size))?;
        let hosts = [worlds[0].mount("a")?, worlds[1].mount("b")?];
        let mut site = Site { worlds, hosts, bytes: 0 };
        site.run(&format!("mib={mib}; {POPULATE}"))?;
        let disk = site.worlds[0].json(["disk", "info"], &site.hosts[0].point.join("disk"))?;
        site.bytes = disk["allocated"].as_u64().context("no size")?;
        Ok(site)
    }

    /// A shell in a scratch directory, with the measured programs in its path.
    pub fn shell(&self, line: &str) -> Command {
        let script = format!("PATH=$(dirname $0):$PATH\n{line}");
        let mut sh = shell::command("sh", ["-ec", &script]);
        sh.arg(self.worlds[0].lunfs([]).get_program()).current_dir(self.worlds[0].path(""));
        sh.env("a", &self.hosts[0].point).env("b", &self.hosts[1].point);
        sh
    }

    /// Runs a line that must succeed.
    pub fn run(&self, line: &str) -> Result<String> {
        shell::output(&mut self.shell(line))
    }

    /// The median seconds of each line, run in turns, each after its own preparation.
    pub fn times<const N: usize>(&self, rounds: u32, lines: [[&str; 2]; N]) -> Result<[f64; N]> {
        let mut all = [(); N].map(|()| Vec::new());
        for _ in 0..rounds {
            for ([before, line], times) in lines.iter().zip(&mut all) {
                self.run(&format!("{before}\nsync; sleep 1"))?;
                let began = Instant::now();
                self.run(line)?;
                times.push(began.elapsed().as_secs_f64());
                println!("{:.2} s: {line}", began.elapsed().as_secs_f64());
            }
        }
        Ok(all.map(|mut times| median(&mut times)))
    }

    /// The peak memory of a command in MiB.
    pub fn memory(&self, command: &str) -> Result<u64> {
        let watch = "while peak=$(grep VmHWM /proc/$!/status); do last=$peak; sleep 0.05; done";
        let peak =
            self.run(&format!("{command} >/dev/null &\n{watch} 2>/dev/null; wait $!; echo $last"))?;
        Ok(peak.split_whitespace().nth(1).context("it ended at once")?.parse::<u64>()? >> 10)
    }

    /// A line that overwrites 1 % of the disk's data, in eight places.
    pub fn change(&self) -> String {
        let count = self.bytes / 100 / (64 << 10) / 8;
        format!(
            "for at in $(shuf -i 0-{} -n 8); do
                dd if=/dev/urandom of=$a/disk bs=64k seek=$at count={count} conv=notrunc status=none
            done",
            self.bytes / (64 << 10)
        )
    }

    /// Unmounts and removes everything.
    pub fn end(self) -> Result<()> {
        for (world, host) in self.worlds.into_iter().zip(self.hosts) {
            world.unmount(host)?;
            world.done();
        }
        Ok(())
    }
}
