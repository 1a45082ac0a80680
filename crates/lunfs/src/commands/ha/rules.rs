//! `lunfs ha rule`: keeps workloads apart, together, or on named machines.

use anyhow::Result;
use clap::{ArgGroup, Args, Subcommand};
use lunfs_api::record;
use lunfs_client::failure::require;
use lunfs_client::records;
use lunfs_client::terminal::out::{self};
use lunfs_client::terminal::table::Table;
use lunfs_ha::admin::{rules, scope};
use lunfs_ha::site::Site;
use lunfs_ha::view;
use lunfs_rules::ha::rules::{Demand, Rule};
use lunfs_rules::ha::view::View;

/// The subcommands. Each prints all rules.
#[derive(Subcommand)]
pub enum Action {
    /// Create or replace a rule. `lunfs ha balance` moves the domains that break it
    Add(Add),
    /// Remove a rule
    #[command(visible_alias = "rm")]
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
pub fn run(sites: &[Site], action: &Action) -> Result<()> {
    let is_json = match action {
        Action::Add(add) => {
            rules::add(of_workloads(sites, &add.workloads)?, &add.name, add.rule())?;
            add.json
        }
        Action::Remove { name, json } => {
            let has_rule = |site: &Site| Ok(site.catalog()?.rules.contains_key(name));
            let site = scope::find(sites, &format!("a rule {name}"), has_rule)?;
            rules::remove(site.unwrap_or(&sites[0]), name).map(|()| *json)?
        }
        Action::List { json } => *json,
    };
    let mut rules = Vec::new();
    for site in sites {
        rules.extend(rows(&view::read(site)?));
    }
    rules.sort_by(|one, other| one.name.cmp(&other.name));
    if is_json {
        out::json(Output { rules });
        return Ok(());
    }
    let mut table = Table::new(&["rule", "state", "mode", "demand"]);
    for Row { name, kind, workloads, hosts, is_soft, is_broken } in rules {
        let state = if is_broken { "broken" } else { "holds" };
        let mode = if is_soft { "soft" } else { "strict" };
        let demand = format!("{} {kind} {}", workloads.join(", "), hosts.join(", "));
        table.add(&[&name, &state, &mode, &demand]);
    }
    table.print();
    Ok(())
}

/// The volume that has the records of all these workloads.
fn of_workloads<'s>(sites: &'s [Site], names: &[String]) -> Result<&'s Site> {
    let first = scope::of_workload(sites, &names[0])?;
    for name in &names[1..] {
        let other = scope::of_workload(sites, name)?;
        require!(
            other.point == first.point,
            Invalid,
            "a rule relates the workloads of one volume, but {} has {}, and {} has {name}; \
             `lunfs ha move-records` unites them",
            first.point.display(),
            names[0],
            other.point.display()
        );
    }
    Ok(first)
}

impl Add {
    fn rule(&self) -> Rule {
        let demand = match self {
            Add { apart: true, .. } => Demand::Apart,
            Add { together: true, .. } => Demand::Together,
            _ => Demand::On(self.on.iter().cloned().collect()),
        };
        Rule { demand, workloads: self.workloads.iter().cloned().collect(), is_soft: self.soft }
    }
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
