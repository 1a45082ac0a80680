// Elements, units and charts. Text only ever becomes a text node, never markup.

export function el(tag, classes, ...children) {
  const element = document.createElement(tag);
  if (classes) element.className = classes;
  element.append(...children.flat().filter((child) => child || child === 0));
  return element;
}

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

// A name that somebody else chose. It cannot change the direction of the text around it.
export const name = (text) => el("bdi", "", text);
export const pill = (tone, ...text) => el("span", `pill ${tone}`, ...text);
export const empty = (text) => el("p", "empty", text);
export const cell = (classes, ...children) => el("td", classes, ...children);
export const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;
export const round = (number) => Number(number.toFixed(number < 10 ? 1 : 0)).toLocaleString("en");

function timeFormat(options) {
  const { format } = new Intl.DateTimeFormat([], { hourCycle: "h23", ...options });
  // Times come from the clocks of other machines, and may be beyond the range of a date.
  return (ms) => (Math.abs(ms) < 8e15 ? format(ms) : "?");
}

export const clock = timeFormat({ timeStyle: "medium" });
export const date = timeFormat({ dateStyle: "medium", timeStyle: "short" });

export function bytes(number) {
  const power = Math.min(Math.floor(Math.log2(Math.max(number, 1)) / 10), 6);
  return `${round(number / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
}

// How long ago something was, with its date as a tooltip.
export function age(ms, now) {
  const minutes = Math.floor((now - ms) / 60_000);
  const length = minutes < 120 ? `${minutes} min` : minutes < 2880 ? `${Math.floor(minutes / 60)} h` : `${Math.floor(minutes / 1440)} days`;
  const element = el("span", "", minutes < -1 ? "in the future" : minutes < 1 ? "just now" : `${length} ago`);
  element.title = date(ms);
  return element;
}

export function micros(us) {
  return us < 1e3 ? `${round(us)} \u00b5s` : us < 1e6 ? `${round(us / 1e3)} ms` : `${round(us / 1e6)} s`;
}

const [WIDTH, HEIGHT, LEFT, TOP, BOTTOM] = [280, 104, 40, 5, 88];
// Samples that are further apart are not joined.
const GAP_MS = 15_000;

// The median and the 99th percentile on a logarithmic scale. `points` have time, p50_us and p99_us.
export function chart({ points, from, to, marks, pointed, onPoint }) {
  const low = Math.floor(Math.log10(Math.max(10, Math.min(1e3, ...points.map((it) => it.p50_us)))));
  const high = Math.max(low + 2, ...points.map((it) => Math.ceil(Math.log10(it.p99_us))));
  const x = (time) => LEFT + ((time - from) / (to - from)) * (WIDTH - LEFT);
  const y = (us) => BOTTOM - ((Math.log10(Math.max(us, 10)) - low) / (high - low)) * (BOTTOM - TOP);
  const upright = (kind, time) => svg("line", { class: kind, x1: x(time), x2: x(time), y1: TOP, y2: BOTTOM });
  const parts = [];
  for (let power = low; power <= high; power++) {
    const at = y(10 ** power);
    parts.push(svg("line", { class: "grid", x1: LEFT, x2: WIDTH, y1: at, y2: at }));
    parts.push(svg("text", { x: LEFT - 5, y: at + 3, "text-anchor": "end" }, micros(10 ** power)));
  }
  for (const run of runs(points)) {
    const line = (key) => run.map((it) => `${x(it.time).toFixed(1)},${y(it[key]).toFixed(1)}`);
    parts.push(svg("path", { class: "band", d: `M${[...line("p99_us"), ...line("p50_us").reverse()].join("L")}Z` }));
    for (const key of ["p99", "p50"]) parts.push(svg("path", { class: key, d: `M${line(`${key}_us`).join("L")}h0` }));
  }
  parts.push(...marks.filter((time) => time >= from).map((time) => upright("takeover", time)));
  if (pointed) parts.push(upright("pointer", pointed));
  parts.push(svg("text", { x: LEFT, y: HEIGHT - 2 }, `${Math.round((to - from) / 60_000)} min ago`));
  parts.push(svg("text", { x: WIDTH, y: HEIGHT - 2, "text-anchor": "end" }, "now"));
  const label = "Median and 99th percentile over time";
  const element = svg("svg", { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": label }, ...parts);
  element.onpointermove = (event) => {
    const box = element.getBoundingClientRect();
    const part = (((event.clientX - box.left) / box.width) * WIDTH - LEFT) / (WIDTH - LEFT);
    onPoint(from + part * (to - from));
  };
  return element;
}

function runs(points) {
  const all = [];
  points.forEach((point, index) => {
    if (index === 0 || point.time - points[index - 1].time > GAP_MS) all.push([]);
    all.at(-1).push(point);
  });
  return all;
}
