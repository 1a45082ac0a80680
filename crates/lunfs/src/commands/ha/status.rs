//! `lunfs ha status`.

use std::process::ExitCode;

use anyhow::Result;
use lunfs_api::ha::{Machine, Summary, Workload};
use lunfs_client::terminal::out::{self, or_dash, outln};
use lunfs_client::terminal::size::Size;
use lunfs_client::terminal::table::Table;
use lunfs_ha::admin::scope;
use lunfs_ha::site::Site;

/// Prints the state. The exit code is that of `lunfs status`.
pub fn run(sites: &[Site], is_json: bool) -> Result<ExitCode> {
    let summary = scope::summary(sites)?;
    let code = summary.problems.first().map_or(0, |worst| 1 + u8::from(worst.is_critical));
    match is_json {
        true => out::json(summary),
        false => print(&summary),
    }
    Ok(ExitCode::from(code))
}

fn size(bytes: u64) -> String {
    or_dash((bytes > 0).then_some(Size(bytes)))
}

fn print(Summary { workloads, machines, problems }: &Summary) {
    let mut table = Table::new(&["workload", "kind", "state", "host", ">priority", ">memory"]);
    for Workload { name, kind, state, host, priority, memory, .. } in workloads {
        table.add(&[name, kind, state, &or_dash(host.as_ref()), priority, &size(*memory)]);
    }
    table.print();
    outln!("");
    let mut table = Table::new(&["host", "state", ">workloads", ">memory", ">free", ">pressure"]);
    for Machine { host, state, memory, free, pressure, workloads } in machines {
        let pressure = format!("{pressure} %");
        table.add(&[host, state, workloads, &size(*memory), &size(*free), &pressure]);
    }
    table.print();
    if !problems.is_empty() {
        outln!("");
    }
    for problem in problems {
        outln!("{:10}{}", if problem.is_critical { "CRITICAL" } else { "WARNING" }, problem.what);
        outln!("{:10}{}", "  to do", problem.advice);
    }
}
