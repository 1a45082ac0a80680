// The parts of the page: each turns the model of page.js into elements.

import { bytes, cell, chart, clock, count, date, el, empty, micros, name, pill, round } from "./draw.js";

export const BEATS = 40;
const HOUR_MS = 3_600_000;
// How long a takeover is announced at the top of the page.
const NOTICE_MS = 600_000;
const OPS = { read: "Read", write: "Write", flush: "Flush", compare_and_write: "Locks, heartbeats" };
export const TONES = { ok: "good", unknown: "warn", warning: "warn", critical: "bad" };
const ROLES = { copying: "unfinished copy", incoming: "unfinished move" };
const SOURCES = { filling: "data not all here yet", mounted: "mounted backup", "mounted-read-only": "mounted backup" };

const hostName = (host) => name(host.name || `slot ${host.slot}`);
export const hostKey = (host) => `${host.slot}/${host.incarnation}`;

// The host of that slot and incarnation, unless it has left.
function present(status, holder) {
  return holder && status.hosts.find((host) => !host.left_ms && hostKey(host) === hostKey(holder));
}

// The diagnosis of the mount at a path, once there is one.
export const reportOf = ({ diagnosis }, point) => diagnosis?.mounts.find(({ mountpoint }) => mountpoint === point);

// Why nothing can be shown, the problems of the diagnosis, and then news: each as tone and text.
export function notices(model) {
  const { status, failure, diagnosis, point } = model;
  const all = failure ? [["bad", el("b", "", `${failure.title}. `), failure.why]] : [];
  const sentence = (text) => name(text[0].toUpperCase() + text.slice(1));
  for (const { level, what, advice } of [...(diagnosis?.problems ?? []), ...(reportOf(model, point)?.problems ?? [])]) {
    all.push([TONES[level], el("b", "", sentence(what)), ". To do: ", name(advice), "."]);
  }
  for (const { mountpoint, status: level, problems: [worst] } of diagnosis?.mounts ?? []) {
    if (worst && mountpoint !== point) all.push([TONES[level], "On ", name(mountpoint), ": ", name(worst.what), "."]);
  }
  if (failure) return all;
  for (const host of status.hosts.filter((host) => host.state === "recovered" && status.now_ms - host.left_ms < NOTICE_MS)) {
    const by = host.claimed_by ? [" by ", name(host.claimed_by)] : [];
    all.push(["info", el("b", "", "Host ", hostName(host)), " was taken over", ...by, ` at ${clock(host.left_ms)}. Its synced data is safe, and its VMs can be started elsewhere.`]);
  }
  if (status.hook_events_pending > 0) all.push(["info", `${count(status.hook_events_pending, "event")} in the queues of hooks: see lunfs hooks.`]);
  return all;
}

export function volume({ status, source, point }) {
  const parts = [point, source, status && `fence: ${status.fence}`, status?.locking && `locking: ${status.locking}`, status?.assumptions && `abort: ${status.assumptions.abort}`, status?.assumptions && `write cache: ${status.assumptions.write_cache}`, status?.scrub?.scrubbed_ms && `scrubbed: ${date(status.scrub.scrubbed_ms)}`].filter(Boolean);
  return [el("h1", "", name(status?.label || "lunfs")), el("div", "dim", parts.flatMap((part) => [" \u00b7 ", name(part)]).slice(1))];
}

function hostState(host) {
  if (host.state === "recovered") return ["bad", "taken over"];
  if (host.state === "left") return ["idle", "gone"];
  if (host.state === "joining") return ["info", "joining"];
  if (host.state !== "live") return ["bad", host.state];
  return host.is_silent ? ["warn", "silent"] : ["good", "live"];
}

function hostDetail(host) {
  if (host.state === "left") return [`unmounted or taken over at ${clock(host.left_ms)}`];
  if (host.state === "recovered") return ["recovered", host.claimed_by && " by ", host.claimed_by && name(host.claimed_by), ` at ${clock(host.left_ms)}`];
  return [host.is_silent ? `no heartbeat for ${Math.round(host.silence_ms / 1000)} s` : `heartbeat ${host.counter.toLocaleString("en")}`];
}

export function hosts({ status, beats }) {
  return status.hosts.toSorted((a, b) => a.name.localeCompare(b.name)).map((host) => {
    const [tone, state] = hostState(host);
    const seen = beats.get(hostKey(host)) ?? [];
    const strip = [...Array(BEATS - seen.length).fill(""), ...seen].map((beat) => el("i", beat));
    const paths = host.is_self ? status.paths.map((path) => pill(path.is_up ? "good" : "bad", `${path.device} ${path.state}`)) : [];
    const card = el("div", `card host ${tone}`,
      el("div", "row", el("h3", "", hostName(host), " ", host.is_self && el("small", "", "this host")), pill(tone, state)),
      el("div", "beats", strip),
      el("div", "row dim", el("span", "", hostDetail(host)), el("span", "number", `slot ${host.slot}`)),
      paths.length > 0 && el("div", "paths", paths));
    Object.assign(card.dataset, { host: host.name, state });
    return card;
  });
}

function growth({ room, hosts }) {
  if (!(room > 0)) return room === 0 && "The device has no room to grow into.";
  const running = hosts.filter((host) => ["live", "joining"].includes(host.state));
  const largest = Math.max(...running.map((host) => host.device_size ?? 0));
  const behind = running.filter((host) => (host.device_size ?? 0) < largest).map((host) => host.name);
  return [el("b", "", `Room to grow by ${bytes(room)}`), ": ", ...(behind.length > 0 ? ["rescan or upgrade ", name(behind.join(", ")), ", then "] : []), "run lunfs grow."];
}

export function space({ status, survey }) {
  const { space } = status;
  if (!space) return [el("span", "dim", "Not read yet.")];
  const sum = (all, key) => all.reduce((total, it) => total + it[key], 0);
  const files = survey?.files ?? [];
  const used = space.total - space.free;
  const frozen = Math.min(used, sum(files.flatMap((file) => file.snapshots), "allocated"));
  const atLeast = !survey || survey.is_truncated || survey.hidden > 0 ? "at least " : "";
  const parts = [
    ["", used - frozen, "", "in disks and files", "With metadata, and data that clones share"],
    ["snapshots", frozen, atLeast, "in snapshots", "Disks and clones may still read it: lunfs snapshot list shows what a deletion frees"],
    ["reserved", space.free - space.available, "", "reserved", "Lets hosts delete and recover on a full volume"],
  ];
  const tone = { low: "warn", critical: "bad" }[space.fullness] ?? "info";
  return [
    el("div", "row", el("span", "", el("span", "figure", bytes(space.available)), el("small", "", " available")),
      el("small", "", `${Math.ceil(100 - (100 * space.available) / space.total)} % of ${bytes(space.total)} taken`)),
    el("div", `bar ${tone}`, parts.map(([kind, size]) => segment(kind, size / space.total))),
    el("div", `legend dim ${tone}`, parts.map(([kind, size, bound, label, title]) => Object.assign(el("span", "", el("i", kind), `${bound}${bytes(size)} ${label}`), { title })),
      space.freeing > 0 && el("span", "", `${bytes(space.freeing)} being freed`),
      space.flush_logs > 0 && el("span", "", `${bytes(space.flush_logs)} in flush logs`)),
    el("div", "row dim", el("span", "", growth(status)), files.length > 0 && el("span", "", `${atLeast}${bytes(sum(files, "size"))} provisioned`)),
  ];
}

function segment(kind, share) {
  const element = el("i", kind);
  element.style.width = `${100 * share}%`;
  return element;
}

export function latency({ status, samples, events, pointed }, onPoint) {
  const to = status.now_ms;
  const from = to - Math.min(HOUR_MS, Math.ceil((to - status.started_ms + 1) / 60_000) * 60_000);
  const all = [...samples, status.io_now].filter((sample) => sample?.time_ms >= from);
  const distance = (sample) => Math.abs(sample.time_ms - pointed);
  const chosen = pointed && all.toSorted((a, b) => distance(a) - distance(b))[0];
  const marks = events.filter((event) => event.event === "recovered").map((event) => event.time_ms);
  return Object.entries(OPS).map(([op, title]) => {
    const points = all.filter((sample) => sample.ops[op]).map((sample) => ({ time: sample.time_ms, ...sample.ops[op] }));
    const now = (chosen || status.io_now)?.ops[op];
    const flow = now && (op === "read" || op === "write") ? `, ${bytes(now.bytes)}/s` : "";
    return el("div", "card",
      el("div", "row", el("h3", "", title), el("small", "number", chosen ? `at ${clock(chosen.time_ms)}` : now ? `${round(now.requests)}/s${flow}` : "idle")),
      el("div", "row", el("span", "", el("span", "figure", now ? micros(now.p50_us) : "\u2013"), el("small", "", " median")),
        now && el("small", "number", `99 % within ${micros(now.p99_us)}`)),
      chart({ points, from, to, marks, pointed: chosen?.time_ms, onPoint }));
  });
}

// Each use of a file: by an export, by a process with QEMU's locks, or by plain I/O.
function uses({ status, survey, traffic }) {
  const self = status.hosts.find((host) => host.is_self) ?? { name: status.name };
  const files = survey?.files ?? [];
  const all = status.exports.map((it) => ({
    file: it.file,
    host: self,
    path: it.path ?? files.find((file) => file.file === it.file)?.path ?? it.socket,
    how: `${it.protocol}${it.anchored ? ", anchored" : ""}, ${it.loop_device ?? count(it.clients, "client")}`,
    isIdle: it.clients === 0,
    rates: traffic.get(it.socket)?.rates,
  }));
  for (const { file, path, user, locked_by } of files) {
    const add = (host, how) => host && all.push({ file, host, path, how });
    const isKnown = (host) => all.some((it) => it.file === file && it.host === host);
    for (const lock of locked_by) {
      const host = present(status, lock.host);
      if (!(lock.is_export && host?.is_self)) add(host, lock.is_export ? "export" : `process ${lock.pid}`);
    }
    if (!isKnown(present(status, user))) add(present(status, user), "open");
  }
  return all;
}

const usePill = (use) => pill(use.isIdle ? "idle" : "good", hostName(use.host));
const useRates = ({ rates }) => rates ? el("div", "dim", `${round(rates.iops)} IOPS, ${bytes(rates.bytes)}/s, ${micros(rates.us)}`) : "";

export function users(model) {
  const all = uses(model).sort((a, b) => a.host.name.localeCompare(b.host.name) || a.path.localeCompare(b.path));
  if (all.length === 0) return [empty("No disk is exported or in use.")];
  return [el("table", "", all.map((use) => el("tr", "", cell("fit", usePill(use)), cell("", name(use.path), useRates(use)), cell("dim number", use.how))))];
}

// Snapshots are below their disk, and clones below the snapshot or disk that they were made from.
function forest(files) {
  const nodes = files.toSorted((a, b) => a.path.localeCompare(b.path, [], { numeric: true }))
    .map((file) => ({ file, children: file.snapshots.map((snapshot) => ({ snapshot, children: [] })) }));
  const byId = new Map(nodes.map((node) => [node.file.file, node]));
  return nodes.filter((node) => {
    const disk = byId.get(node.file.origin?.file);
    // The survey is not consistent, so origins may form a cycle.
    for (let above = disk; above; above = above.parent) if (above === node) return true;
    node.parent = disk;
    const snapshot = disk?.children.find((child) => child.snapshot && child.snapshot.name === node.file.origin.snapshot);
    (snapshot ?? disk)?.children.push(node);
    return !disk;
  });
}

function treeRows(node, lines, allUses) {
  const { file, snapshot } = node;
  const note = snapshot ? date(snapshot.created_ms) : !file.is_disk ? "plain file" : file.origin && "clone";
  const states = [ROLES[file?.role] ?? file?.role, SOURCES[file?.source_state] ?? file?.source_state].filter(Boolean);
  const label = el("span", "", name(file ? file.path : `@${snapshot.name}`), " ", note && el("small", "", note), states.flatMap((state) => [" ", pill("info", state)]), snapshot?.is_damaged && [" ", pill("bad", "damaged")]);
  const byHost = new Map(allUses.filter((use) => use.file === file?.file).map((use) => [use.host, use]));
  const row = el("tr", file ? "disk" : "snapshot",
    cell("", el("div", "branch", lines.map((line) => el("i", line)), label)),
    cell("number", file && bytes(file.size)),
    cell("number", bytes((file ?? snapshot).allocated)),
    cell("fit", [...byHost.values()].map(usePill)));
  const above = lines.map((line) => (line === "fork" ? "through" : line === "last" ? "" : line));
  const below = (child, index) => treeRows(child, [...above, index === node.children.length - 1 ? "last" : "fork"], allUses);
  return [row, ...node.children.flatMap(below)];
}

export function disks(model) {
  const { status, survey } = model;
  if (!survey) return [empty("Reading\u2026")];
  const allUses = uses(model);
  const rows = forest(survey.files).flatMap((node) => treeRows(node, [], allUses));
  const own = el("th", "number", "own data");
  own.title = "Written since the snapshot or clone before it";
  const head = el("tr", "", el("th", "", "name"), el("th", "number", "size"), own, el("th", "fit", "used on"));
  return [
    rows.length > 0 ? el("table", "", head, rows) : survey.hidden === 0 && empty("No disks: lunfs disk create makes one."),
    survey.hidden > 0 && empty(`${count(survey.hidden, "disk")} in directories that the user of lunfs ui cannot list.`),
    survey.is_truncated && empty("The volume has too many files to show all: see lunfs disk list."),
  ];
}

function jobProgress({ step, done, total }) {
  return [el("span", "dim", name(step), total > 0 && `: ${bytes(done)} of ${bytes(total)}`), el("div", "bar info", segment("", total ? done / total : 0))];
}

export function jobs({ status }) {
  const tones = { running: "info", cancelling: "info", done: "good", cancelled: "idle" };
  const hasFindings = status.scrub?.damaged_ranges > 0 || status.scrub?.metadata_errors > 0;
  const state = (job) => (job.kind === "scrub" && job.state === "done" && hasFindings ? ["bad", "found damage"] : [tones[job.state] ?? "bad", job.state]);
  return [el("table", "", (status.jobs ?? []).map((job) => el("tr", "job",
    cell("fit", pill(...state(job))),
    cell("fit dim", job.id),
    cell("", job.kind, " ", job.path && name(job.path)),
    cell("text", job.ended_ms ? [`${clock(job.ended_ms)} `, job.result && name(job.result)] : jobProgress(job)))))];
}

export function events({ status, events }) {
  if (events.length === 0) return [empty("None.")];
  return [el("table", "", events.toReversed().map(({ time_ms, level, event, message, fields }) => {
    const subject = fields.name ?? fields.device ?? fields.hook ?? fields.why ?? fields.error;
    const row = el("tr", "",
      cell("fit dim", clock(time_ms)),
      cell("fit", pill(level === "info" ? "idle" : level, event)),
      cell("text", name(message), subject && [message && ": ", name(String(subject))]));
    row.title = [date(time_ms), ...Object.entries(fields).map(([key, value]) => `${key}: ${value}`)].join("\n");
    return row;
  }))];
}
