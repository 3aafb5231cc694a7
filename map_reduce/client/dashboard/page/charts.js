// Draws SVG charts that fill the available width.

import { count, many, s, say, short, time } from "./base.js";


function secondsSteps(most, about) {
  const units = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 21600, 86400];
  const step = units.find((unit) => most / unit <= about) ?? 86400 * Math.ceil(most / 86400 / about);
  return Array.from({ length: Math.floor(most / step + 1e-9) + 1 }, (_, n) => n * step);
}

const KINDS = {
  map: "map", reduce: "reduce", failed: "failed or lost", stopped: "stopped or moved", running: "still running",
};

const STAGE_HEIGHT = 20;

/** Draw a stage's band above the timeline, with its name truncated to fit and a line at its start. */
function stageBand(number, name, left, right, height) {
  const letters = Math.floor((right - left - 8) / 6.8);
  const whole = `${number}: ${name}`;
  const text = whole.length <= letters ? whole : letters > 8 ? `${whole.slice(0, letters - 1)}…` : `${number}`;
  return s("g", { class: "stage" },
    s("rect", { x: left, y: 0, width: Math.max(0.5, right - left - 2), height: STAGE_HEIGHT, rx: 3 }),
    s("line", { x1: left, x2: left, y1: STAGE_HEIGHT, y2: height }),
    text.length <= letters && s("text", { x: left + 5, y: 14 }, text));
}

/** Draw the timeline of attempts, with one row per slot, grouped by node. ``stageNames`` maps the numbers of stages with tasks to their names. */
export function timeline(line, now, phase, width, stageNames = {}) {
  const rows = line.lanes.length;
  if (!rows) return null;
  const names = new Map();
  line.lanes.forEach(([node], row) => names.set(node, [...(names.get(node) ?? []), row]));
  const high = Math.max(1, Math.min(18, Math.floor(420 / rows)));
  const gap = high > 4 ? 2 : 0;
  const apart = high > 4 ? 7 : high > 2 ? 2 : 0;
  const named = names.size > 1 && high * (rows / names.size) + apart >= 13;
  // On narrow screens, node names go above their rows instead of beside them.
  const above = named && width <= 560;
  const letters = Math.min(above ? 40 : 30, Math.max(...[...names.keys()].map((node) => node.length)));
  const from = named && !above ? Math.ceil(letters * 7.4) + 12 : 0;
  const top = [];
  const begins = (line.stages ?? []).filter(([number]) => number in stageNames);
  let y = begins.length ? STAGE_HEIGHT + 6 : 0;
  for (const lanes of names.values()) {
    if (above) y += 16;
    for (const row of lanes) { top[row] = y; y += high; }
    y += apart;
  }
  const height = y - apart;
  const end = Math.max(now, ...line.spans.map((span) => span[2]), 1);
  const x = (ms) => from + ((width - from - 1) * ms) / end;
  const stages = begins.map(([number, begun], at) => ({ number, begun, ended: begins[at + 1]?.[1] ?? end }));
  const paths = {};
  for (const [lane, begun, ended, busy, attempts, kind] of line.spans) {
    const long = Math.max(0.7, x(ended) - x(begun) - (x(ended) - x(begun) > 3 ? 1 : 0));
    const share = attempts > 1 ? Math.min(1, Math.max(0.25, busy / Math.max(1, ended - begun))) : 1;
    const tall = (high - gap) * share;
    const at = top[lane] + (high - gap) - tall;
    (paths[kind] ??= []).push(`M${x(begun).toFixed(1)} ${at.toFixed(1)}h${long.toFixed(1)}v${tall.toFixed(1)}h${(-long).toFixed(1)}z`);
  }
  const ground = line.lanes.map((_, row) => `M${from} ${top[row]}h${width - from}v${high - gap}h${from - width}z`).join("");
  const pick = (event) => {
    const box = event.currentTarget.getBoundingClientRect();
    const [px, py] = [event.clientX - box.left, event.clientY - box.top];
    const row = top.findIndex((at) => py >= at && py < at + high);
    const stage = stages.find(({ begun, ended }) => px >= x(begun) && px < x(ended));
    if (stage && py < STAGE_HEIGHT) return say(event, `stage ${stage.number}, ${time((stage.ended - stage.begun) / 1000)}: ${stageNames[stage.number]}`);
    if (row < 0 || px < from) return say(event, "");
    const near = line.spans.filter((span) => span[0] === row && px >= x(span[1]) - 2 && px <= x(span[2]) + 2);
    const [node, slot] = line.lanes[row];
    const place = `${node}, slot ${slot + 1}`;
    if (!near.length) return say(event, `${place}: nothing`);
    const [, begun, ended, busy, attempts, kind] = near.at(-1);
    const took = attempts > 1 ? `${many(attempts, "attempt")} of about ${time(busy / attempts / 1000)}` : time((ended - begun) / 1000);
    return say(event, `${KINDS[kind]}, ${took}, from ${time(begun / 1000)} on · ${place}`);
  };
  const ticks = secondsSteps(end / 1000, width / 90);
  return s("svg", {
    width, height: height + 22, role: "img", "aria-label": `Timeline of ${many(rows, "slot")} over ${time(end / 1000)}`,
    onpointermove: pick, onpointerdown: pick, onpointerleave: (event) => say(event, ""),
  },
  s("path", { class: "lane", d: ground }),
  ticks.map((tick) => s("line", { class: "axis", x1: x(tick * 1000), x2: x(tick * 1000), y1: stages.length ? STAGE_HEIGHT + 4 : 0, y2: height + 4 })),
  stages.map(({ number, begun, ended }) => stageBand(number, stageNames[number], x(begun), x(ended), height)),
  Object.entries(paths).map(([kind, parts]) => s("path", { class: kind !== "running" ? `of-${kind}` : `of-${phase === "reduce" ? phase : "map"} of-running`, d: parts.join("") })),
  named && [...names].map(([node, lanes]) => s("text", { x: 0, y: top[lanes[0]] + (above ? -4 : (high * lanes.length) / 2 + 3) }, node.length > letters ? `${node.slice(0, letters - 7)}…${node.slice(-6)}` : node)),
  ticks.map((tick) => {
    const at = x(tick * 1000);
    return at < width - 24 && s("text", { x: at, y: height + 18, "text-anchor": tick ? "middle" : "start" }, tick ? time(tick) : "0");
  }));
}

/** Draw a line chart over time, from [ms, value] points. */
export function curve(points, end, width, label) {
  const height = 120;
  const most = Math.max(...points.map((point) => point[1])) || 1;
  const x = (ms) => ((width - 1) * ms) / Math.max(end, 1);
  const y = (value) => height - ((height - 16) * value) / most;
  const way = points.map(([ms, value], n) => `${n ? "L" : "M"}${x(ms).toFixed(1)} ${y(value).toFixed(1)}`).join("");
  const first = x(points[0][0]).toFixed(1);
  const last = x(points.at(-1)[0]).toFixed(1);
  const pick = (event) => {
    const ms = ((event.clientX - event.currentTarget.getBoundingClientRect().left) / width) * end;
    const near = points.reduce((a, b) => (Math.abs(b[0] - ms) < Math.abs(a[0] - ms) ? b : a));
    say(event, `${short(near[1])} ${label}, ${time(near[0] / 1000)} after the start`);
  };
  return s("svg", {
    width, height: height + 20, role: "img", "aria-label": `At most ${short(most)} ${label}`,
    onpointermove: pick, onpointerdown: pick, onpointerleave: (event) => say(event, ""),
  },
  s("line", { class: "axis", x1: 0, x2: width, y1: height, y2: height }),
  s("line", { class: "axis", x1: 0, x2: width, y1: y(most), y2: y(most) }),
  s("path", { class: "area", d: `${way}L${last} ${height}L${first} ${height}z` }),
  s("path", { class: "curve", d: way }),
  s("text", { x: 0, y: 11 }, short(most)),
  secondsSteps(end / 1000, width / 90).slice(1).map((tick) => x(tick * 1000) < width - 14 && s("text", { x: x(tick * 1000), y: height + 16, "text-anchor": "middle" }, time(tick))));
}

/** Draw a bar chart of sizes, with a line at their mean. */
export function bars(sizes, width, text, name) {
  const height = 120;
  const most = Math.max(...sizes, 1);
  const mean = sizes.reduce((sum, one) => sum + one, 0) / sizes.length;
  const step = width / sizes.length;
  const y = (value) => height - ((height - 16) * value) / most;
  const way = sizes.map((one, n) => `M${(n * step).toFixed(1)} ${height}V${Math.min(height - (one ? 1 : 0), y(one)).toFixed(1)}h${(step > 3 ? Math.min(step - 1, 40) : step).toFixed(1)}V${height}z`).join("");
  const pick = (event) => {
    const at = Math.floor((event.clientX - event.currentTarget.getBoundingClientRect().left) / step);
    if (at in sizes) say(event, `${name(at)}: ${text(sizes[at])}`);
  };
  return s("svg", {
    width, height: height + 4, role: "img",
    "aria-label": `${count(sizes.length)} sizes, the largest ${text(most)}, ${text(mean)} on average`,
    onpointermove: pick, onpointerdown: pick, onpointerleave: (event) => say(event, ""),
  },
  s("path", { class: "of-map", d: way }),
  s("line", { class: "mean", x1: 0, x2: width, y1: y(mean), y2: y(mean) }),
  s("text", { x: width, y: 11, "text-anchor": "end" }, `largest ${text(most)}`));
}

/** Draw a flame graph. Each function's width is proportional to its time, and its callees are below it. */
export function flame(stacks, width) {
  const root = { name: "", seconds: 0, calls: new Map() };
  let deepest = 0;
  for (const [stack, seconds] of stacks) {
    const names = stack.split(";");
    deepest = Math.max(deepest, names.length);
    let at = root;
    at.seconds += seconds;
    for (const name of names) {
      if (!at.calls.has(name)) at.calls.set(name, { name, seconds: 0, calls: new Map() });
      at = at.calls.get(name);
      at.seconds += seconds;
    }
  }
  const high = 22;
  const boxes = [];
  const draw = (node, x, depth) => {
    for (const call of [...node.calls.values()].sort((a, b) => b.seconds - a.seconds)) {
      const long = (width * call.seconds) / root.seconds;
      if (long >= 1) {
        const told = `${call.name}: ${time(call.seconds)}, ${Math.round((100 * call.seconds) / root.seconds)} % of the time`;
        const letters = Math.floor((long - 10) / 6.6);
        const short = call.name.replace(/ \(.*/, "");
        boxes.push(s("g", { onpointermove: (event) => say(event, told), onpointerleave: (event) => say(event, "") },
          s("rect", { class: `call tint${[...call.name].reduce((sum, letter) => (sum * 31 + letter.codePointAt(0)) % 997, 7) % 4}`, x, y: depth * high, width: Math.max(0.5, long - 1), height: high - 1, rx: 3 }),
          letters > 2 && s("text", { x: x + 6, y: depth * high + 15 }, short.length > letters ? `${short.slice(0, letters - 1)}…` : short)));
        draw(call, x, depth + 1);
      }
      x += long;
    }
  };
  draw(root, 0, 0);
  return s("svg", { width, height: deepest * high, role: "img", "aria-label": "Time spent in each function" }, boxes);
}
