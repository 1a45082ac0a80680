// The parts of the page about what survives a loss: workloads under HA, backups, replicas and pools.

import { age, cell, count, el, empty, name, pill } from "./draw.js";

export function ha({ status }) {
  const tones = { running: "good", stopped: "idle", failed: "bad", unplaced: "bad", stalled: "bad", paused: "warn", dormant: "idle", unknown: "warn" };
  const state = (workload) => (status.ha.is_running || status.ha.is_read ? workload.state : "unknown");
  return [el("table", "", (status.ha?.summary.workloads ?? []).map((workload) => el("tr", "",
    cell("fit", pill(tones[state(workload)] ?? "info", state(workload))),
    cell("", name(workload.name), " ", el("small", "", workload.kind)),
    cell("fit", workload.host && name(workload.host)),
    cell("text dim", workload.error && name(workload.error)))))];
}

function backupState({ error, last_good_ms, age_max_ms }, now) {
  if (error) return ["warn", "failed"];
  return now - last_good_ms > age_max_ms ? ["warn", "overdue"] : ["good", "ok"];
}

// Those that need attention come first.
export function backups({ status: { now_ms }, backups, point }) {
  if (backups.length === 0) return [empty("None: see lunfs backup create --monitor.")];
  const isGood = (backup) => backupState(backup, now_ms)[0] === "good";
  return [el("table", "", backups.toSorted((a, b) => isGood(a) - isGood(b)).map((backup) => el("tr", "",
    cell("fit", pill(...backupState(backup, now_ms))),
    cell("", name(backup.name.startsWith(`${point}/`) ? backup.name.slice(point.length + 1) : backup.name)),
    cell("number dim", backup.last_good_ms ? ["last good ", age(backup.last_good_ms, now_ms)] : "no good one"))))];
}

export const replicasOf = ({ survey }) => (survey?.files ?? []).filter((file) => file.role === "replica");

// A snapshot keeps its time when it is sent, so its age is what a promotion would lose.
export function replicas(model) {
  return [el("table", "", replicasOf(model).sort((a, b) => a.path.localeCompare(b.path)).map(({ path, snapshots }) => {
    const newest = snapshots.findLast((snapshot) => !snapshot.name.startsWith("demoted-"));
    return el("tr", "",
      cell("", name(path), " ", newest && el("small", "", name(`@${newest.name}`))),
      cell("number dim", newest ? ["as of ", age(newest.created_ms, model.status.now_ms)] : "nothing received"));
  }))];
}

export function pool({ pool: members }) {
  const state = ({ is_mounted, is_draining }) => (!is_mounted ? ["bad", "not mounted"] : is_draining ? ["info", "draining"] : ["good", "mounted"]);
  return [el("table", "", members.map((member) => el("tr", "",
    cell("fit", pill(...state(member))),
    cell("", name(member.point), " ", el("small", "", name(`/@${member.pool}`))),
    cell("number dim", member.pending ? `${count(member.pending, "file")} to move` : ""),
    cell("fit", member.blocked ? pill("warn", `${member.blocked} cannot move`) : ""))))];
}
