//! `bench files`: sets up lunfs and the baseline, and alternates between them.
//!
//! The baseline is bindfs with its defaults: a FUSE passthrough to the file system that also holds
//! the volume's image.

use std::fs;
use std::path::Path;

use anyhow::Result;
use clap::Args;
use xtask::{shell, tools};

use super::subject::Subject;
use super::table::Table;
use super::{Binary, one_host, two_hosts};

/// The tree that is archived.
const TREE: &str = "/usr/share/doc";

/// Options of `bench files`.
#[derive(Args)]
pub struct Options {
    /// Rounds; the table has their medians
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Numbers of files in a directory
    #[arg(long, value_delimiter = ',', default_value = "1000,100000")]
    files: Vec<u32>,
    /// Run only these parts
    #[arg(long, value_delimiter = ',', default_value = "names,append,tree,two-hosts")]
    parts: Vec<Part>,
    #[command(flatten)]
    binary: Binary,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Names,
    Append,
    Tree,
    TwoHosts,
}

pub fn run(options: &Options) -> Result<()> {
    tools::install_file_benchmark()?;
    let mut world = options.binary.world("bench-files")?;
    world.format_written_image("6G")?;
    let archive = world.path("tree.tar");
    shell::run(shell::command("tar", ["-C", TREE, "-cf"]).arg(&archive).arg("."))?;
    let [lower, upper] = ["lower", "bindfs"].map(|name| world.path(name));
    [&lower, &upper].into_iter().try_for_each(fs::create_dir)?;
    shell::run(&mut shell::command("bindfs", [lower, upper]))?;

    let mut table = Table::default();
    for round in 0..options.rounds {
        // Alternate the order to cancel drift in the machine's speed.
        for is_lunfs in [round % 2 == 0, round % 2 == 1] {
            let host = is_lunfs.then(|| world.mount("a")).transpose()?;
            let mut subject = Subject { world: &world, host, table: &mut table };
            run_on_one_host(options, &mut subject, &archive)?;
            subject.host.map_or(Ok(()), |host| world.unmount(host))?;
        }
        if options.parts.contains(&Part::TwoHosts) {
            two_hosts::run(&world, round, &mut table)?;
        }
    }
    world.check()?;
    world.done();
    print!("\n{}", table.markdown());
    Ok(())
}

fn run_on_one_host(options: &Options, subject: &mut Subject<'_>, archive: &Path) -> Result<()> {
    options.parts.iter().try_for_each(|part| match part {
        Part::Names => options.files.iter().try_for_each(|files| one_host::names(subject, *files)),
        Part::Append => one_host::append(subject),
        Part::Tree => one_host::tree(subject, archive),
        Part::TwoHosts => Ok(()),
    })
}
