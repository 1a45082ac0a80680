//! The arguments of `lunfs replicate`.

#![expect(missing_docs, reason = "clap would take that of a flattened field for help")]

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, value_parser};
use lunfs_client::failure::require;
use lunfs_client::terminal::time;

use crate::selection::Selection;
use crate::transfer::Rate;

/// The arguments of `replicate`.
#[derive(Args)]
pub struct Replicate {
    #[command(flatten)]
    pub selection: Selection,
    /// A directory on a volume of the other site. Each replica gets the path below it that its disk
    /// has on its own volume. Of several hosts, the first that answers is used; without any, it is
    /// on this machine
    #[arg(long, value_name = "[HOST,HOST:]DIR", required_unless_present_any = ["serve", "back"])]
    pub to: Option<Destination>,
    #[command(flatten)]
    pub link: Link,
    /// The snapshots that each original keeps
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u16).range(1..=60))]
    pub keep_local: u16,
    /// `lunfs status` at both sites warns once a replica is older [default: as before; at first 7d]
    #[arg(long, value_name = "AGE", value_parser = time::age)]
    pub monitor: Option<Duration>,
    /// Skip what is younger, or is being sent, so that all machines can run the same timer
    #[arg(long, value_name = "AGE", value_parser = time::age)]
    pub older_than: Option<Duration>,
    /// These disks have replaced the ones that the replicas follow. The replicas keep their
    /// snapshots
    #[arg(long)]
    pub new_source: bool,
    /// Send each VM of this machine that a failover or a switch has brought to the site from which
    /// it has come; run by `lunfs-replicate-back.timer`
    #[arg(long, group = "what", conflicts_with_all = ["to", "keep", "ssh", "rate", "new_source"])]
    #[arg(conflicts_with_all = ["disks", "domain", "running_domains", "vmid", "all_vms"])]
    pub back: bool,
    /// Answer the request of a sender on stdin
    #[arg(long, hide = true, group = "what", conflicts_with = "to")]
    pub serve: bool,
}

/// The options of all commands that send to another site.
#[derive(Args)]
pub struct Link {
    /// The recovery points that each replica keeps
    #[arg(long, value_name = "N", default_value_t = 24)]
    #[arg(value_parser = value_parser!(u16).range(1..=500))]
    pub keep: u16,
    /// The command and the options of ssh
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    pub ssh: String,
    #[command(flatten)]
    pub rate: Rate,
}

/// The other site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Destination {
    /// Its machines, as ssh names them; none if it is this one.
    pub hosts: Vec<String>,
    /// The directory of the replicas.
    pub dir: String,
}

impl FromStr for Destination {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Destination> {
        let (hosts, dir) = match text.strip_prefix('/') {
            Some(dir) => (Vec::new(), dir),
            None => {
                let (hosts, dir) = text.split_once(":/").context("expected HOST:/DIR or /DIR")?;
                (hosts.split(',').map(|host| host.replace(['[', ']'], "")).collect(), dir)
            }
        };
        require!(
            hosts.iter().all(|host: &String| !host.is_empty()),
            Invalid,
            "the name of a host is empty"
        );
        Ok(Destination { hosts, dir: format!("/{}", dir.trim_end_matches('/')) })
    }
}

/// The same for any order of its machines.
impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hosts = self.hosts.clone();
        hosts.sort();
        write!(f, "{}{}{}", hosts.join(","), if hosts.is_empty() { "" } else { ":" }, self.dir)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_has_one_name_in_all_its_spellings() {
        for (text, name) in [
            ("b,root@a:/mnt/ds9/", Some("b,root@a:/mnt/ds9")),
            ("root@a,b:/mnt/ds9", Some("b,root@a:/mnt/ds9")),
            ("[::1]:/@tank", Some("::1:/@tank")),
            ("/mnt/a:/b", Some("/mnt/a:/b")),
            ("a:mnt", None),
            ("a,:/mnt", None),
        ] {
            assert_eq!(text.parse::<Destination>().ok().map(|to| to.to_string()).as_deref(), name);
        }
    }
}
