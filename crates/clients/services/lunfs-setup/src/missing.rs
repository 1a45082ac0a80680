//! What a machine lacks, and only an administrator can give it.

use std::path::Path;

use anyhow::Result;
use lunfs_api::record;
use lunfs_api::reply::HostState;
use lunfs_api::request;
use lunfs_client::control;
use lunfs_rules::advice;
use lunfs_vm::setup;

use crate::plan::Plan;
use crate::steps::{BACKUP_SETTINGS, Request};

/// From this version on, file exports survive their daemon.
const KERNEL_MIN: [u32; 2] = [6, 9];
const SSH: [&str; 6] = ["ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=5", "--"];

record! {
    /// Something that only an administrator can do.
    pub struct Missing {
        /// `manager`, `kernel`, `repository`, `multipath`, `ssh` or `user_ids`.
        pub code: String,
        /// What is missing, for people.
        pub what: String,
        /// What to do, for people.
        pub advice: String,
    }
}

fn new(code: &str, what: impl Into<String>, advice: impl Into<String>) -> Missing {
    Missing { code: code.into(), what: what.into(), advice: advice.into() }
}

fn of_kernel(release: &str) -> Option<Missing> {
    let numbers =
        release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    numbers.take(2).lt(KERNEL_MIN).then(|| {
        let what =
            format!("on Linux {release}, only disks on vhost-user-blk survive a restart of lunfs");
        let advice = "install Linux 6.9 or later: `apt install -t bookworm-backports \
                      linux-image-amd64`, or on Proxmox VE 8 `apt install proxmox-kernel-6.14`";
        new("kernel", what, advice)
    })
}

/// What keeps VMs from migrating to another machine.
fn of_peer(host: &str, user: &str) -> Result<Option<Missing>> {
    let script = format!("id -u {user}; id -g {user}; :");
    let own = setup::run(&["sh", "-c", &script], "")?;
    let root = format!("root@{host}");
    let ids = |text: &str| Vec::from_iter(text.split_whitespace()).join(":");
    Ok(match setup::run(&[&SSH[..], &[&root, &script]].concat(), "") {
        Err(_) => {
            let what = format!("root cannot log in to {host}, so no VM migrates there");
            let advice = format!(
                "run `ssh-keygen` if root has no key, and {ssh_copy_id}",
                ssh_copy_id = advice!("ssh-copy-id {}", root)
            );
            Some(new("ssh", what, advice))
        }
        // That machine runs no VMs.
        Ok(other) if other.is_empty() || other == own => None,
        Ok(other) => {
            let what =
                format!("{user} has the IDs {} here, and {} on {host}", ids(&own), ids(&other));
            let advice = format!(
                "on a machine without running VMs, run {usermod} and {groupmod}",
                usermod = advice!("usermod -u UID {}", user),
                groupmod = advice!("groupmod -g GID {}", user)
            );
            Some(new("user_ids", what, advice))
        }
    })
}

/// All of it, except what concerns the LUN. Other machines are known only once the volume is
/// mounted.
pub fn missing(request: &Request<'_>, plan: &Plan) -> Result<Vec<Missing>> {
    let mut all = Vec::from_iter(of_kernel(&rustix::system::uname().release().to_string_lossy()));
    if !plan.has_manager {
        let advice = "run `apt install libvirt-daemon-system`, and repeat this command";
        all.push(new("manager", "this machine has neither libvirt nor Proxmox VE", advice));
    } else if !Path::new(BACKUP_SETTINGS).try_exists()? {
        let advice = format!(
            "run `lunfs backup init --save --repo DIR` on one machine, copy {BACKUP_SETTINGS} to \
             the others, and repeat this command"
        );
        all.push(new("repository", "no nightly backup runs, since it has no repository", advice));
    }
    let mount = control::mount_at(request.volume.point.as_ref())?;
    let Some((mount, user)) = mount.zip(plan.shared_user) else { return Ok(all) };
    for host in control::call(&mount, request::Hosts)? {
        if let Some(name) =
            host.name().filter(|_| host.state == HostState::Live && host.is_self != Some(true))
        {
            all.extend(of_peer(name, user)?);
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_are_compared_by_their_numbers() {
        let is_old = |release| of_kernel(release).is_some();
        assert_eq!(
            ["5.14.0-1", "6.8.12-pve", "6.9", "6.12.3+deb13", "7.0"].map(is_old),
            [true, true, false, false, false]
        );
    }
}
