//! The problems of a mount's pool.

use lunfs_pool::watched::Watched;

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
                advice: format!("mount it; if it is lost, run `lunfs pool remove --force {at}`"),
            });
        } else if at != point && down.contains(at) {
            let what = format!("the member {at} is down, so the pool {pool} takes no new disks");
            let advice = format!("`lunfs status {at}` says why, and what to do");
            all.push(Level::Critical.problem("member_missing", what, advice).about(at));
        } else if at == point && member.is_split {
            all.push(Problem {
                level: Level::Critical,
                code: "members_split",
                subject: at.clone(),
                what: format!("members of the pool {pool} have removed each other: no VM starts"),
                advice: "give up one side with `lunfs pool remove --force`".into(),
            });
        } else if at == point && blocked > 0 {
            let advice = match member.is_draining {
                true => format!("run `lunfs pool drain {at}` again, which says why, or add --undo"),
                false => format!(
                    "`lunfs pool work` says why; `lunfs pool balance {pool} --undo` ends a balance"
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
