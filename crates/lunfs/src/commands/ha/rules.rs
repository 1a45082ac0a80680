//! `lunfs ha rule`: keeps workloads apart, together, or on named machines.

use anyhow::{Result, bail, ensure};
use clap::{ArgGroup, Args, Subcommand};
use lunfs_api::record;
use lunfs_client::records;
use lunfs_ha::site::Site;
use lunfs_ha::{table, view};
use lunfs_rules::ha::records::AGENT_VERSION;
use lunfs_rules::ha::rules::{self, Demand, Rule};
use lunfs_rules::ha::view::View;
use lunfs_terminal::out::{self, errln, outln};

/// The subcommands. Each prints all rules.
#[derive(Subcommand)]
pub enum Action {
    /// Create or replace a rule. `lunfs ha balance` moves the domains that break it
    Add(Add),
    /// Remove a rule
    #[command(visible_alias = "rm", alias = "delete")]
    Remove {
        /// Name of the rule
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the rules, and whether each holds
    #[command(visible_alias = "ls")]
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Arguments of `add`.
#[derive(Args)]
#[command(group(ArgGroup::new("demand").required(true)))]
pub struct Add {
    /// Name of the rule
    #[arg(value_parser = records::name)]
    name: String,
    /// The workloads
    #[arg(required = true)]
    workloads: Vec<String>,
    /// No two of them share a machine
    #[arg(long, group = "demand")]
    apart: bool,
    /// They share one machine
    #[arg(long, group = "demand")]
    together: bool,
    /// They run only on these hosts
    #[arg(long, group = "demand", value_name = "HOST,...", value_delimiter = ',')]
    on: Vec<String>,
    /// Let a restart or an evacuation break it if no other machine has room
    #[arg(long)]
    soft: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

record! {
    /// The output of `--json`.
    pub struct Output {
        /// By name.
        pub rules: Vec<Row>,
    }

    /// A rule in the output.
    pub struct Row {
        /// Its name.
        pub name: String,
        /// `apart`, `together` or `on`.
        pub kind: String,
        /// Its workloads.
        #[each("a name")]
        pub workloads: Vec<String>,
        /// The hosts of the kind `on`.
        #[each("a name")]
        pub hosts: Vec<String>,
        /// It gives way to a restart or an evacuation.
        pub is_soft: bool,
        /// Running workloads break it.
        pub is_broken: bool,
    }
}

/// Runs the subcommand.
pub fn run(site: &Site, action: &Action) -> Result<()> {
    let is_json = match action {
        Action::Add(options) => add(site, options).map(|()| options.json)?,
        Action::Remove { name, json } => site.change_catalog(|catalog| {
            let is_known = catalog.rules.remove(name).is_some();
            ensure!(is_known, "there is no rule {name}; `lunfs ha rule list` shows them");
            Ok(*json)
        })?,
        Action::List { json } => *json,
    };
    let rules = rows(&view::read(site)?);
    if is_json {
        out::json(Output { rules });
        return Ok(());
    }
    outln!("{:24} {:6} {:7} demand", "rule", "state", "mode");
    for Row { name, kind, workloads, hosts, is_soft, is_broken } in rules {
        let state = if is_broken { "broken" } else { "holds" };
        let mode = if is_soft { "soft" } else { "strict" };
        let demand = format!("{} {kind} {}", workloads.join(", "), hosts.join(", "));
        outln!("{name:24} {state:6} {mode:7} {}", demand.trim_end());
    }
    Ok(())
}

fn add(site: &Site, options: &Add) -> Result<()> {
    let mut view = view::read(site)?;
    for name in &options.workloads {
        table::get(&mut view.table, name)?;
    }
    if let Some(old) =
        view.reports.iter().find(|it| it.version < AGENT_VERSION && view.is_current(it))
    {
        bail!("the agent of host {} would not obey it: upgrade lunfs there first", old.host);
    }
    for host in options.on.iter().filter(|host| view.members().iter().all(|it| it.host != *host)) {
        errln!("no agent has run on a host {host} yet");
    }
    let demand = match options {
        Add { apart: true, .. } => Demand::Apart,
        Add { together: true, .. } => Demand::Together,
        _ => Demand::On(options.on.iter().cloned().collect()),
    };
    let rule = Rule {
        demand,
        workloads: options.workloads.iter().cloned().collect(),
        is_soft: options.soft,
    };
    ensure!(rule.workloads.len() > 1 || !options.on.is_empty(), "this rule needs two workloads");
    site.change_catalog(|catalog| {
        catalog.rules.insert(options.name.clone(), rule);
        match rules::contradiction(&catalog.rules) {
            Some([a, b]) => {
                bail!("{a} and {b} cannot be both together and apart; nothing was done")
            }
            None => Ok(()),
        }
    })
}

fn rows(view: &View) -> Vec<Row> {
    let running = view.hosts();
    let row = |(name, rule): (&String, &Rule)| {
        let (kind, hosts) = match &rule.demand {
            Demand::Apart => ("apart", Vec::new()),
            Demand::Together => ("together", Vec::new()),
            Demand::On(hosts) => ("on", hosts.iter().cloned().collect()),
        };
        Row {
            name: name.clone(),
            kind: kind.into(),
            workloads: rule.workloads.iter().cloned().collect(),
            hosts,
            is_soft: rule.is_soft,
            is_broken: !rule.broken_by(&running).is_empty(),
        }
    };
    view.catalog.rules.iter().map(row).collect()
}
