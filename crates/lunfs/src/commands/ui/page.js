// Polls `lunfs ui`, keeps the history that it sends piecemeal, and shows the views.

import { el, pill } from "./draw.js";
import * as safety from "./safety.js";
import * as views from "./views.js";

const POLL_MS = 400;
// For a hidden tab.
const SLOW_POLL_MS = 3000;
// The diagnosis reads the volumes. It is repeated sooner if a poll shows a change.
const [DIAGNOSE_MS, DIAGNOSE_SOON_MS] = [10_000, 1000];
const TIMEOUT_MS = 25_000;
const HEALTH = { ok: "All is well", unknown: "Not all is known", warning: "Needs attention", critical: "Needs action" };
// After a longer pause between two polls, the heartbeats in between are shown as unknown.
const GAP_SECONDS = 4;
// The rates of exports are means over at least this time.
const RATE_MS = 2000;
const [EVENTS_MAX, SAMPLES_MAX] = [200, 360];
const FAILURES = {
  hung: "The daemon of this mount does not answer",
  dead: "The daemon of this mount is dead",
  unmounted: "Not mounted",
  denied: "Access denied",
};

const byId = (id) => document.getElementById(id);
const main = document.querySelector("main");
const fresh = (mount) => ({ mount, cursor: {}, events: [], samples: [], beats: new Map(), traffic: new Map(), mounts: [] });
const shown = new Map();
let model = fresh(sessionStorage.mount ?? "");
// The diagnosis is that of the machine, and stays when another mount is chosen.
const diagnosed = { diagnosis: undefined, endedAt: -Infinity, signs: "" };
let wake = () => {};

// Redraws a part only if its inputs have changed, so that selections and tooltips last.
function show(id, inputs, view) {
  const key = JSON.stringify(inputs);
  if (shown.get(id) === key) return;
  shown.set(id, key);
  byId(id).replaceChildren(...view(model).filter(Boolean));
}

function mounts() {
  return model.mounts.length < 2 ? [] : model.mounts.map(({ key, point }) => {
    const level = views.reportOf(model, point)?.status;
    const button = el("button", "", point, level && level !== "ok" && [" ", pill(views.TONES[level], level)]);
    button.ariaCurrent = key === model.mount;
    button.onclick = () => {
      model = fresh(key);
      wake();
    };
    return button;
  });
}

function point(time) {
  model.pointed = time;
  render();
}

function render() {
  const { status, failure } = model;
  if (!status && !failure) return;
  const { diagnosis } = Object.assign(model, { diagnosis: diagnosed.diagnosis });
  const notices = views.notices(model).map(([tone, ...text]) => el("p", `notice ${tone}`, text));
  // The diagnosis follows a failed poll only some seconds later.
  const level = failure && diagnosis?.status !== "critical" ? "unknown" : diagnosis?.status;
  const [tone, health] = level ? [views.TONES[level], HEALTH[level]] : ["idle", "Checking"];
  const levels = diagnosis?.mounts.map(({ status }) => status);
  document.title = `${["bad", "warn"].includes(tone) ? "(!) " : ""}${status?.label ?? ""} lunfs`;
  show("health", health, () => [pill(tone, health)]);
  show("notices", notices.map((notice) => notice.textContent), () => notices);
  show("mounts", [model.mounts, model.mount, levels], mounts);
  show("volume", [status?.label, status?.fence, status?.assumptions, model.source, model.point], views.volume);
  main.hidden = !status;
  main.classList.toggle("stale", Boolean(failure));
  if (!status) return;
  const second = Math.floor(status.now_ms / 1000);
  const users = [model.surveyText, status.started_ms, status.exports.map((it) => ({ ...it, io: null })), status.hosts.map((host) => [views.hostKey(host), host.left_ms])];
  show("hosts", [second, status.hosts, status.paths], views.hosts);
  show("space", [status.space, status.room, status.hosts.map((host) => host.device_size), model.surveyText], views.space);
  show("latency", [second, status.started_ms, model.pointed], () => views.latency(model, point));
  show("users", [users, [...model.traffic.values()].map((it) => it.rates)], views.users);
  byId("vms").parentElement.hidden = !diagnosis?.vms?.length;
  show("vms", [Math.floor(second / 60), diagnosis?.vms, diagnosis?.vm_notes], safety.vms);
  show("vm-count", diagnosis?.vms, safety.vmCount);
  byId("ha").parentElement.hidden = safety.commands(model).length === 0;
  show("ha", status.ha, safety.ha);
  const expected = [Math.floor(second / 10), model.mount, views.reportOf(model, model.point)?.expected];
  show("backups", expected, safety.backups);
  show("replicas", [expected, model.surveyText], safety.replicas);
  byId("replicas").parentElement.hidden = !byId("replicas").hasChildNodes();
  byId("pool").parentElement.hidden = model.pool.length === 0;
  show("pool", [model.pool, levels], safety.pool);
  byId("jobs").parentElement.hidden = !status.jobs?.length;
  show("jobs", [status.jobs, status.scrub], views.jobs);
  show("disks", users, views.disks);
  show("events", [status.started_ms, model.cursor.events], views.events);
}

// One mark for each second and host.
function noteBeats({ hosts, now_ms, heartbeat_ms }) {
  const second = Math.floor(now_ms / 1000);
  const passed = Math.max(0, Math.min(views.BEATS, second - (model.second ?? second - 1)));
  model.second = second;
  model.beats = new Map(hosts.map((host) => {
    const isAlive = ["live", "joining"].includes(host.state) && !(host.silence_ms > 2 * heartbeat_ms);
    const mark = isAlive ? "ok" : host.state === "left" ? "" : "missed";
    const marks = passed <= GAP_SECONDS ? Array(passed).fill(mark) : [...Array(passed - 1).fill(""), mark];
    return [views.hostKey(host), [...(model.beats.get(views.hostKey(host)) ?? []), ...marks].slice(-views.BEATS)];
  }));
}

// The reads and writes of each export since its last sample.
function noteTraffic({ exports, now_ms }) {
  model.traffic = new Map(exports.map(({ socket, io = [] }) => {
    const last = model.traffic.get(socket);
    if (Math.abs(now_ms - last?.now_ms) < RATE_MS) return [socket, last];
    const transfers = io.filter(({ op }) => op === "read" || op === "write");
    const sums = ["requests", "bytes", "time_us"].map((key) => transfers.reduce((sum, it) => sum + it[key], 0));
    const [requests, bytes, us] = sums.map((sum, index) => sum - last?.sums[index]);
    const seconds = (now_ms - last?.now_ms) / 1000;
    const rates = requests > 0 && seconds > 0 && { iops: requests / seconds, bytes: bytes / seconds, us: us / requests };
    return [socket, { now_ms, sums, rates }];
  }));
}

function apply({ mounts, mount, source, pool = [], status, failure }) {
  const hasRestarted = status && model.status && status.started_ms !== model.status.started_ms;
  if (mount !== model.mount || hasRestarted) model = fresh(mount);
  sessionStorage.mount = mount ?? "";
  Object.assign(model, { mounts, source, pool, point: mounts.find(({ key }) => key === mount)?.point });
  model.failure = failure && { title: FAILURES[failure.state] ?? "No state", why: failure.why };
  if (!mount) model.failure = { title: FAILURES.unmounted, why: "This machine has no lunfs mount." };
  diagnose(signsOf(status, failure));
  if (!status) return;
  model.status = status;
  noteBeats(status);
  noteTraffic(status);
  if (!status.updates) return;
  const { cursor, events, samples, survey } = status.updates;
  model.cursor = cursor;
  model.events = [...model.events, ...events].slice(-EVENTS_MAX);
  model.samples = [...model.samples, ...samples].slice(-SAMPLES_MAX);
  if (survey) Object.assign(model, { survey, surveyText: JSON.stringify(survey) });
}

function ask(path, parameters) {
  const headers = { Authorization: `Bearer ${encodeURI(sessionStorage.token ?? "")}` };
  return fetch(`${path}?${new URLSearchParams(parameters)}`, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
}

// The parts of a poll whose change makes a new diagnosis worth its cost.
function signsOf(status, failure) {
  if (!status) return JSON.stringify(failure?.state);
  const { pool_full, lease_expired, damage, scrub, paths, holds, ha, space, waits, hosts, jobs } = status;
  const states = [hosts.map((host) => [host.state, host.is_silent]), jobs?.map((job) => job.state)];
  return JSON.stringify([pool_full, lease_expired, damage, scrub, paths, holds, ha?.summary.problems, ha?.summary.workloads, space?.fullness, waits?.length, states]);
}

// Asks for the diagnosis of `lunfs status`, if that is due. No poll waits for it.
async function diagnose(signs) {
  if (performance.now() < diagnosed.endedAt + (signs === diagnosed.signs ? DIAGNOSE_MS : DIAGNOSE_SOON_MS)) return;
  Object.assign(diagnosed, { signs, endedAt: Infinity });
  try {
    const response = await ask("problems", {});
    if (!response.ok) throw new Error(await response.text());
    diagnosed.diagnosis = await response.json();
  } catch (error) {
    const problem = { level: "unknown", what: `nothing could be checked (${error.message})`, advice: "run lunfs status" };
    diagnosed.diagnosis = { status: "unknown", mounts: [], problems: [problem] };
  }
  diagnosed.endedAt = performance.now();
}

// Returns whether the token was accepted.
async function poll() {
  const asked = model;
  try {
    const response = await ask("state", { mount: model.mount ?? "", ...model.cursor });
    if (response.status === 403) return false;
    if (!response.ok) throw new Error(await response.text());
    const state = await response.json();
    if (asked === model) apply(state);
  } catch (error) {
    model.failure = { title: "lunfs ui does not answer", why: `What is shown is out of date. ${error.message}` };
  }
  return true;
}

function useToken(token) {
  if (token) sessionStorage.token = token;
  history.replaceState(null, "", location.pathname);
  wake();
}

byId("login").onsubmit = (event) => {
  event.preventDefault();
  useToken(byId("token").value.trim());
};
byId("latency").onpointerleave = () => point(undefined);
window.onhashchange = () => useToken(location.hash.slice(1));
document.onvisibilitychange = () => wake();
useToken(location.hash.slice(1));

for (;;) {
  const isAdmitted = await poll();
  byId("login").hidden = isAdmitted;
  if (isAdmitted) render();
  else for (const id of ["notices", "health"]) show(id, null, () => []);
  main.hidden ||= !isAdmitted;
  await new Promise((resolve) => {
    wake = resolve;
    if (isAdmitted) setTimeout(resolve, document.hidden ? SLOW_POLL_MS : POLL_MS);
  });
}
