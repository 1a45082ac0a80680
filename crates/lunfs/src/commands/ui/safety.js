// The parts of the page about what survives a loss: workloads under HA, backups, replicas and pools.

import { age, cell, count, el, empty, name, pill } from "./draw.js";
import { TONES, reportOf } from "./views.js";

export function ha({ status }) {
  const tones = { running: "good", stopped: "idle", failed: "bad", unplaced: "bad", stalled: "bad", paused: "warn", dormant: "idle", unknown: "warn" };
  const state = (workload) => (status.ha.is_running || status.ha.is_read ? workload.state : "unknown");
  return [el("table", "", (status.ha?.summary.workloads ?? []).map((workload) => el("tr", "",
    cell("fit", pill(tones[state(workload)] ?? "info", state(workload))),
    cell("", name(workload.name), " ", el("small", "", workload.kind)),
    cell("fit", workload.host && name(workload.host)),
    cell("text dim", workload.error && name(workload.error)))))];
}

const STATES = { ok: "good", running: "info", waiting: "idle", failed: "warn", overdue: "warn", "not monitored": "idle" };
const below = (point, path) => (path.startsWith(`${point}/`) ? path.slice(point.length + 1) : path);

// What is expected of these kinds. Those that need attention come first.
export function expected(model, ...kinds) {
  const rows = (reportOf(model, model.point)?.expected ?? []).filter(({ kind }) => kinds.includes(kind));
  return rows.toSorted((a, b) => (STATES[b.state] === "warn") - (STATES[a.state] === "warn"));
}

const expectedRow = ({ status, point }, words) => ({ kind, name: subject, target, state, last_good_ms }) => el("tr", "",
  cell("fit", pill(STATES[state] ?? "warn", state)),
  cell("", kind === "scrub" ? "scrub of the volume" : name(below(point, subject)), " ", target && el("small", "", name(`to ${target}`))),
  cell("number dim", last_good_ms ? [words, age(last_good_ms, status.now_ms)] : "no good one"));

export function backups(model) {
  const rows = expected(model, "backup", "scrub").map(expectedRow(model, "last good "));
  return [rows.length > 0 ? el("table", "", rows) : empty(model.diagnosis ? "None: see lunfs backup create --monitor." : "Reading\u2026")];
}

// A snapshot keeps its time when it is sent, so its age is what a promotion would lose.
export function replicas(model) {
  const rows = expected(model, "replica", "replication");
  const isUnexpected = ({ role, path }) => role === "replica" && !rows.some((row) => row.kind === "replica" && row.name.endsWith(`/${path}`));
  const others = (model.survey?.files ?? []).filter(isUnexpected).map(({ path, snapshots }) => {
    const newest = snapshots.findLast((snapshot) => !snapshot.name.startsWith("demoted-"));
    return { name: path, state: "not monitored", last_good_ms: newest?.created_ms };
  });
  const all = [...rows, ...others].map(expectedRow(model, "as of "));
  return all.length > 0 ? [el("table", "", all)] : [];
}

export function pool(model) {
  const { pool: members } = model;
  const state = ({ point, is_mounted, is_draining }) => {
    const level = reportOf(model, point)?.status;
    if (!is_mounted) return ["bad", "not mounted"];
    if (level && level !== "ok") return [TONES[level], level];
    return is_draining ? ["info", "draining"] : [level ? "good" : "idle", "mounted"];
  };
  return [el("table", "", members.map((member) => el("tr", "",
    cell("fit", pill(...state(member))),
    cell("", name(member.point), " ", el("small", "", name(`/@${member.pool}`))),
    cell("number dim", member.pending ? `${count(member.pending, "file")} to move` : ""),
    cell("fit", member.blocked ? pill("warn", `${member.blocked} cannot move`) : ""))))];
}
