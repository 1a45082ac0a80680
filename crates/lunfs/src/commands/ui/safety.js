// The parts of the page about what survives a loss: VMs, commands under HA, backups, replicas and pools.

import { age, cell, count, el, empty, name, pill } from "./draw.js";
import { TONES, reportOf } from "./views.js";

const RUN_STATES = { running: "good", stopped: "idle", failed: "bad", unplaced: "bad", stalled: "bad", paused: "warn", dormant: "idle", elsewhere: "idle", waiting: "warn", unknown: "warn" };
const VM_TITLES = ["VM", "State", "Machine", "Attachment", "HA", "Backup", "Replica", "Attention"];
const runState = (state) => pill(RUN_STATES[state] ?? "info", state);

// Those that need attention come first.
export function vms({ diagnosis, status }) {
  const no = () => el("span", "dim", "no");
  const protection = (isExpected, ms) => (ms ? age(ms, status.now_ms) : isExpected ? "not yet" : no());
  const row = (vm) => el("tr", "",
    cell("", name(vm.name), " ", vm.title && el("small", "", name(vm.title))),
    cell("fit", runState(vm.state)),
    cell("fit", name(vm.site ?? vm.machines.join(", "))),
    cell("fit dim", vm.attachments.join(", ")),
    cell("fit", vm.ha ? "yes" : no()),
    cell("fit", protection(vm.has_backup, vm.last_backup_ms)),
    cell("fit", protection(vm.has_replica, vm.last_replica_ms)),
    cell("text", name(vm.attention.join("; "))));
  const sorted = (diagnosis?.vms ?? []).toSorted((a, b) => (b.attention.length > 0) - (a.attention.length > 0));
  const titles = el("tr", "", VM_TITLES.map((title) => el("th", "", title)));
  return [el("table", "", titles, sorted.map(row)), ...(diagnosis?.vm_notes ?? []).map(empty)];
}

export function vmCount({ diagnosis }) {
  const all = diagnosis?.vms ?? [];
  const number = (test) => all.filter(test).length;
  return [[
    `${number((vm) => vm.state === "running")} of ${all.length} running`,
    `${number((vm) => !vm.has_backup && !vm.has_replica && vm.site === null)} without backup or replica`,
    `${number((vm) => vm.attention.length > 0)} to look at`,
  ].join(" \u00b7 ")];
}

export const commands = ({ status }) => (status.ha?.summary.workloads ?? []).filter(({ kind }) => kind !== "domain");

export function ha(model) {
  const isKnown = model.status.ha?.is_running || model.status.ha?.is_read;
  return [el("table", "", commands(model).map((workload) => el("tr", "",
    cell("fit", runState(isKnown ? workload.state : "unknown")),
    cell("", name(workload.name)),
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
