//! The problems of a mount's pool.

use lunfs_paths::pool::watched::Watched;
use lunfs_rules::advice;

use crate::problem::{Level, Problem};

/// `volume`: the identity of the volume at `point`, if known. `down`: the mount points whose
/// daemons are dead or hang.
pub fn examine(
    point: &str,
    volume: Option<&str>,
    members: &[Watched],
    down: &[String],
) -> Vec<Problem> {
    let mut all = Vec::new();
    for member in members {
        let Watched { pool, point: at, .. } = member;
        let blocked = member.backlog.blocked;
        let is_replaced = at == point && volume.is_some_and(|volume| volume != member.volume);
        if is_replaced || !member.is_mounted {
            let how = if is_replaced { "was replaced by another volume" } else { "is not mounted" };
            all.push(Problem {
                level: Level::Critical,
                code: "member_missing",
                subject: at.clone(),
                what: format!("the member {at} {how}, so the pool {pool} takes no new disks"),
                advice: format!(
                    "mount it; if it is lost, run {force}",
                    force = advice!("lunfs pool remove --force {}", at)
                ),
            });
        } else if at != point && down.contains(at) {
            let what = format!("the member {at} is down, so the pool {pool} takes no new disks");
            let advice = format!(
                "{status} says why, and what to do",
                status = advice!("lunfs status {}", at)
            );
            all.push(Level::Critical.problem("member_missing", what, advice).about(at));
        } else if at == point && member.is_split {
            all.push(Problem {
                level: Level::Critical,
                code: "members_split",
                subject: at.clone(),
                what: format!("members of the pool {pool} have removed each other: no VM starts"),
                advice: "give up one side with `lunfs pool remove --force`".into(),
            });
        } else if at == point && member.duplicates > 0 {
            let what = format!(
                "names that several members of the pool {pool} have: {}",
                member.duplicates
            );
            let advice = "`lunfs pool work` lists them: rename or delete the outdated file of each";
            all.push(Level::Critical.problem("names_duplicate", what, advice).about(at));
        } else if at == point && blocked > 0 {
            let advice = match member.is_draining {
                true => format!(
                    "run {drain} again, which says why, or add --undo",
                    drain = advice!("lunfs pool drain {}", at)
                ),
                false => format!(
                    "`lunfs pool work` says why; {balance} ends a balance",
                    balance = advice!("lunfs pool balance {} --undo", pool)
                ),
            };
            all.push(Problem {
                level: Level::Warning,
                code: "moves_blocked",
                subject: at.clone(),
                what: format!("files that are to leave this member cannot move: {blocked}"),
                advice,
            });
        }
    }
    all
}
