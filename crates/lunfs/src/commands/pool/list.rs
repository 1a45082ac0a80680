//! `lunfs pool list`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use lunfs_api::record;
use lunfs_api::watch::Rates;
use lunfs_client::location::shown;
use lunfs_client::monitor::Target;
use lunfs_client::terminal::out::{self, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_paths::pool::record::Record;
use lunfs_paths::pool::{Member, Pool};
use lunfs_paths::resolve;

/// Command-line arguments.
#[derive(Args)]
pub struct Options {
    /// Name of a pool [default: all that this machine knows]
    pool: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// The pools, by name.
        pub pools: Vec<PoolRow>,
    }

    /// A pool in the output.
    pub struct PoolRow {
        /// Its name.
        pub name: String,
        /// Its identity.
        pub id: String,
        /// Members have removed each other by force, so no name is resolved.
        pub split: bool,
        /// Its members, oldest first.
        pub members: Vec<MemberRow>,
        /// Where removed members were. Paths below these still name its files.
        #[each("a mount point")]
        pub former: Vec<String>,
    }

    /// A member in the output.
    pub struct MemberRow {
        /// Absolute path.
        pub mountpoint: String,
        /// Identity of the volume.
        pub volume: String,
        /// `active` or `draining`; `unreachable` if this machine cannot use it.
        pub state: String,
        /// Why it is unreachable, for people; null otherwise.
        pub why: Option<String>,
        /// Space for files; null if unknown, like the following keys.
        #[unit(bytes)]
        pub total: Option<u64>,
        /// Free space without the reserves.
        #[unit(bytes)]
        pub available: Option<u64>,
        /// Median time of this machine's recent requests to the LUN, averaged over their kinds.
        #[unit(us)]
        pub latency_us: Option<u64>,
        /// Those requests, per second.
        #[unit(count)]
        pub requests: Option<u64>,
        /// Their data, per second.
        #[unit(bytes)]
        pub throughput: Option<u64>,
    }
}

/// Lists the pools.
pub fn run(Options { pool, json }: &Options) -> Result<ExitCode> {
    let pools = match pool {
        Some(name) => vec![resolve::pool(name)?],
        None => lunfs_paths::pool::all()?,
    };
    print(&pools, *json, "this machine knows no pool")
}

/// Lists a pool after a change.
pub fn changed(record: &Record, json: bool) -> Result<ExitCode> {
    let pools = Vec::from_iter(
        lunfs_paths::pool::all()?.into_iter().filter(|pool| pool.record.id == record.id),
    );
    print(&pools, json, &format!("the pool {} is dissolved", record.name))
}

fn print(pools: &[Pool], json: bool, if_none: &str) -> Result<ExitCode> {
    let row = |pool: &Pool| PoolRow {
        name: pool.record.name.clone(),
        id: pool.record.id.clone(),
        split: pool.is_split,
        members: pool.members.iter().map(row_of).collect(),
        former: pool.record.former.iter().map(|member| member.point.clone()).collect(),
    };
    let pools = Vec::from_iter(pools.iter().map(row));
    match json {
        true => out::json(Output { pools }),
        false if pools.is_empty() => outln!("{if_none}"),
        false => pools.iter().for_each(print_pool),
    }
    Ok(ExitCode::SUCCESS)
}

fn row_of(member: &Member) -> MemberRow {
    let target = Target { point: member.point.clone(), mount: member.reached.clone().ok() };
    let space = member.space().ok();
    let sample = target.status(None).ok().and_then(|status| status.io_now);
    let sum = |of: fn(&Rates) -> f64| Some(sample.as_ref()?.ops.values().map(of).sum::<f64>());
    let requests = sum(|rates| rates.requests);
    let time = sum(|rates| rates.requests * rates.p50_us as f64);
    let state = match member.reached {
        Err(_) => "unreachable",
        Ok(_) if member.is_draining => "draining",
        Ok(_) => "active",
    };
    MemberRow {
        mountpoint: shown(&member.point),
        volume: member.volume.clone(),
        state: state.into(),
        why: member.reached.as_ref().err().map(|why| format!("it {why}")),
        total: space.map(|space| space.total),
        available: space.map(|space| space.available),
        latency_us: time
            .zip(requests.filter(|count| *count > 0.0))
            .map(|(time, all)| (time / all) as u64),
        requests: requests.map(|count| count as u64),
        throughput: sum(|rates| rates.bytes).map(|bytes| bytes as u64),
    }
}

fn print_pool(pool: &PoolRow) {
    outln!("/@{}{}", pool.name, if pool.split { " is split; see docs/pools.md" } else { "" });
    let titles = ["state", ">size", ">available", ">latency", ">IOPS", ">per second", "member"];
    let mut table = Table::new(&titles);
    for row in &pool.members {
        let [size, available, data] =
            [row.total, row.available, row.throughput].map(|bytes| or_dash(bytes.map(Size)));
        let latency = or_dash(row.latency_us.map(|us| format!("{:.2} ms", us as f64 / 1000.0)));
        let why = row.why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        let member = format!("{}{why}", row.mountpoint);
        table.add(&[
            &row.state,
            &size,
            &available,
            &latency,
            &or_dash(row.requests),
            &data,
            &member,
        ]);
    }
    let is_reused = |point: &String| pool.members.iter().any(|row| row.mountpoint == *point);
    for point in pool.former.iter().filter(|point| !is_reused(point)) {
        table.add(&[&"removed", &"-", &"-", &"-", &"-", &"-", point]);
    }
    table.lines().iter().for_each(|line| outln!("  {line}"));
}
