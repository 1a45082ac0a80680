//! Adds and removes the rules that keep workloads apart, together, or on named machines.

use anyhow::Result;
use lunfs_client::failure::{refuse, require};
use lunfs_client::terminal::out::errln;
use lunfs_rules::ha::rules::{self, Demand, Rule};

use crate::site::Site;
use crate::{table, view};

/// Creates or replaces a rule, unless it contradicts another.
pub fn add(site: &Site, name: &str, rule: Rule) -> Result<()> {
    let mut view = view::read(site)?;
    for workload in &rule.workloads {
        table::get(&mut view.table, workload)?;
    }
    if let Demand::On(hosts) = &rule.demand {
        let members = view.members();
        for host in hosts.iter().filter(|host| members.iter().all(|member| member.host != *host)) {
            errln!("no agent has run on a host {host} yet");
        }
    } else {
        require!(rule.workloads.len() > 1, Invalid, "this rule needs two workloads");
    }
    site.change_catalog(|catalog| {
        catalog.rules.insert(name.into(), rule);
        match rules::contradiction(&catalog.rules) {
            Some([a, b]) => {
                refuse!(Invalid, "{a} and {b} cannot be both together and apart; nothing was done")
            }
            None => Ok(()),
        }
    })
}

/// Removes a rule, which must exist.
pub fn remove(site: &Site, name: &str) -> Result<()> {
    site.change_catalog(|catalog| {
        let is_known = catalog.rules.remove(name).is_some();
        require!(is_known, NotFound, "there is no rule {name}; `lunfs ha rule list` shows them");
        Ok(())
    })
}
