// Shows a table of the nodes' load, and a diagram of the arcs that each node owns or replicates.
//
// The outer ring shows each node's own arc, coloured by its position. Each inner ring in the same sector
// shows an arc that the node replicates, which belongs to one of its predecessors.

import { count, follow, h, illNodes, legend, many, missingNodes, moment, part, percent, s, say, searchField, sentence, short, size, table, user } from "./base.js";
import { ENDED, state } from "./job.js";

const R = 190;
const COPIES_DRAWN_MAX = 64;
const HUES = 72;
const ROWS_MAX = 100;
const NUMBERED_MAX = 24;
const SEARCH_MIN = 12;
const FULL = 0.9;
const STATES = { member: "up", silent: "unreachable", suspected: "slow to respond", outside: "joining", left: "leaving" };

const point = (at, radius) => [Math.sin(at * 2 * Math.PI) * radius, -Math.cos(at * 2 * Math.PI) * radius].map((one) => one.toFixed(2)).join(" ");

/** Return the SVG path of a ring sector, running clockwise between two positions. */
function sector(from, upto, inner, outer) {
  const long = (((upto - from) % 1) + 1) % 1 || 1;
  if (long > 0.9999) return `${sector(0, 0.5, inner, outer)}${sector(0.5, 1, inner, outer)}`;
  const far = long > 0.5 ? 1 : 0;
  return `M${point(from, outer)}A${outer} ${outer} 0 ${far} 1 ${point(from + long, outer)}L${point(from + long, inner)}A${inner} ${inner} 0 ${far} 0 ${point(from, inner)}z`;
}

export function ringView(main, told) {
  const picture = h("section", { class: "card", hidden: true });
  const about = h("section", { class: "card", hidden: true });
  const now = h("span", { class: "note" });
  const sought = searchField({ hidden: true, placeholder: "Find a node", "aria-label": "Find a node by its address" }, () => show());
  const rows = h("section", { class: "card", hidden: true });
  main.replaceChildren(h("div", { class: "title" }, h("h1", {}, "Nodes"), sought, now), rows, h("div", { class: "ring" }, picture, about));
  document.title = "Nodes · map-reduce";
  let ring = null;
  let chosen = null;
  const choose = (address) => {
    chosen = chosen === address ? null : address;
    show();
    if (chosen) about.scrollIntoView({ block: "nearest" });
  };
  const parts = [part(picture, (values) => members(values.ring).length > 0 && [drawRing(values, choose), drawLegend(values.ring)]), part(about, drawAbout), part(rows, (values) => drawTable(values, choose))];
  const show = () => {
    if (!ring) return;
    const verdict = !ring.health ? "" : ring.health.healthy ? " The cluster is healthy." : ` The cluster has ${many(ring.health.problems.length, "problem")}: see above.`;
    now.textContent = `${many(members(ring).length, "node")} up.${verdict}`;
    sought.hidden = ring.nodes.length < SEARCH_MIN;
    parts[0]({ ring, chosen });
    parts[1]({ ring, chosen });
    parts[2]({ ring, chosen, sought: sought.hidden ? "" : sought.value.trim() });
  };
  return follow("ring", 2, (reply) => {
    told(reply);
    if (reply.values) { ring = reply.values; show(); }
  });
}

const members = (ring) => ring.nodes.filter((node) => node.state !== "silent" && node.share);

function drawRing({ ring, chosen }, choose) {
  const owners = members(ring);
  const few = ring.nodes.length <= NUMBERED_MAX;
  const drawsAll = ring.nodes.length <= COPIES_DRAWN_MAX;
  const thick = 15;
  const copies = drawsAll ? Math.min(ring.replicas, owners.length) : 1;
  const gapOf = (node) => (owners.length > 1 ? Math.min(0.002, 0.1 / owners.length, node.share / 5) : 0);
  const arcs = !drawsAll ? [] : owners.flatMap((node, n) => Array.from({ length: copies }, (_, copy) => {
    const owner = owners[(n - copy + owners.length) % owners.length];
    const outer = R - 16 - copy * (thick + 2);
    return s("path", {
      class: `arc${copy ? " copy" : ""}${chosen === owner.address ? " own" : ""}`, "--at": owner.at, "--fade": 0.75 - 0.13 * copy,
      d: sector(node.at - node.share + gapOf(node), node.at - gapOf(node), outer - thick, outer),
    }, s("title", {}, copy ? `${node.address} stores replicas for ${owner.address}` : `${node.address} is responsible for ${(100 * node.share).toFixed(1)} % of the data`));
  }));
  return s("svg", { viewBox: "-232 -232 464 464", width: 380, role: "group", "aria-label": `A ring of ${many(owners.length, "node")}`, class: chosen ? "chosen" : "" },
    arcs,
    s("text", { class: "middle large", y: 2 }, count(owners.length)),
    s("text", { class: "middle", y: 26 }, owners.length === 1 ? "node up" : "nodes up"),
    drawsAll ? ring.nodes.map((node, at) => drawNode(node, few && at + 1, chosen, choose)) : drawMany(ring, owners, chosen, choose));
}

function drawLegend(ring) {
  const isLarge = ring.nodes.length > COPIES_DRAWN_MAX;
  return legend(
    ["spectrum", "a node's share of the data"],
    !isLarge && ring.replicas > 1 && ["spectrum pale", "replicas (inner arcs)"],
    isLarge ? ["", "longer rays are busier nodes"] : ["hoop", "busy slots"],
    ["map dot", "a running job, at the node that manages it"], ["stopped dot", "a finished job"]);
}

/**
 * Draw a large ring with few shapes: one arc and one ray per node. The ray's length shows how many slots
 * are busy. A single circle handles all clicks, and keyboard users can use the table instead.
 */
function drawMany(ring, owners, chosen, choose) {
  const arcs = new Map();
  const rays = new Map();
  const add = (shapes, kind, at, way) => {
    const hue = Math.floor(at * HUES) / HUES;
    const [, , ways] = shapes.get(`${kind} ${hue}`) ?? shapes.set(`${kind} ${hue}`, [kind, hue, []]).get(`${kind} ${hue}`);
    ways.push(way);
  };
  for (const node of owners) add(arcs, "arc", node.at, sector(node.at - node.share * 0.9, node.at, R - 31, R - 16));
  const dots = { runs: "", over: "" };
  for (const node of ring.nodes) {
    const kind = node.state === "silent" ? "silent" : node.known ? "known" : "unknown";
    const long = { silent: 30, unknown: 3 }[kind] ?? 3 + (node.slots ? (17 * node.busy) / node.slots : 0);
    add(rays, kind, kind === "known" ? node.at : 0, `M${point(node.at, R - 12)}L${point(node.at, R - 12 + long)}`);
    for (const [, , phase] of node.jobs.slice(-1)) {
      const [x, y] = point(node.at, R + 32).split(" ");
      dots[ENDED.includes(phase) ? "over" : "runs"] += `M${x - 4.5} ${y}a4.5 4.5 0 1 0 9 0a4.5 4.5 0 1 0 -9 0z`;
    }
  }
  const on = ring.nodes.find((node) => node.address === chosen);
  const under = (event) => {
    const svg = event.currentTarget.ownerSVGElement;
    const { x, y } = new DOMPoint(event.clientX, event.clientY).matrixTransform(svg.getScreenCTM().inverse());
    const at = (Math.atan2(x, -y) / (2 * Math.PI) + 1) % 1;
    return ring.nodes.find((node) => node.at >= at) ?? ring.nodes[0];
  };
  const tell = (event) => {
    const node = under(event);
    say(event, `${node.address}: ${node.known ? `${node.busy} of ${many(node.slots, "slot")} busy` : node.why || "not queried yet"}`);
  };
  return [
    [...arcs.values()].map(([, at, ways]) => s("path", { class: "arc", "--at": at, d: ways.join("") })),
    [...rays.values()].map(([kind, at, ways]) => s("path", { class: `rays ${kind}`, "--at": at, d: ways.join("") })),
    Object.entries(dots).map(([kind, d]) => d && s("path", { class: `job ${kind}`, d })),
    on && s("path", { class: "rays on", "--at": on.at, d: `M${point(on.at, R - 34)}L${point(on.at, R + 18)}` }),
    s("circle", { class: "over-all", r: R, onclick: (event) => choose(under(event).address), onpointermove: tell, onpointerleave: (event) => say(event, "") }),
  ];
}

/** Draw one node. ``number`` is its row number in the table, or false if there are too many nodes to label. */
function drawNode(node, number, chosen, choose) {
  const radius = number ? 13 : 5;
  const [x, y] = point(node.at, R).split(" ").map(Number);
  const jobs = node.jobs.slice(-6);
  const work = node.slots ? node.busy / node.slots : 0;
  const round = 2 * Math.PI * (radius + 5);
  return s("g", {
    class: `node ${node.state.replace(" ", "-")}${chosen === node.address ? " on" : ""}`, "--at": node.at, tabindex: 0, role: "button", "data-key": node.address,
    "aria-label": `${node.address}, ${stateName(node)}`, "aria-pressed": chosen === node.address ? "true" : "false",
    onclick: () => choose(node.address), onkeydown: (event) => { if (event.key === "Enter" || event.key === " ") { event.preventDefault(); choose(node.address); } },
  },
  s("title", {}, `${node.address}: ${stateName(node)}${node.why ? `, ${node.why}` : ""}`),
  jobs.map(([, , phase], n) => {
    const at = node.at + (n - (jobs.length - 1) / 2) * 0.014;
    const [jx, jy] = point(at, R + 30).split(" ");
    const over = ENDED.includes(phase);
    return [s("line", { class: "tie", x1: x, y1: y, x2: jx, y2: jy }), s("circle", { class: `job ${over ? "over" : "runs"}`, cx: jx, cy: jy, r: 4.5 })];
  }),
  s("circle", { class: "place", cx: x, cy: y, r: radius }),
  work > 0 && s("path", { class: "work", d: `M${x} ${y - radius - 5}a${radius + 5} ${radius + 5} 0 1 1 -.01 0`, "stroke-dasharray": `${(round * work).toFixed(1)} ${round.toFixed(1)}` }),
  number && s("text", { class: "middle", x, y: y + 5 }, number));
}

const stateName = (node) => STATES[node.state] ?? node.state;

function drawAbout({ ring, chosen }) {
  const node = ring.nodes.find((one) => one.address === chosen);
  if (!node) {
    if (!members(ring).length) return [];
    const copies = ring.replicas === 1 ? "on one node only" : `on ${ring.replicas} nodes`;
    return [
      h("h2", {}, "Data placement"),
      h("p", {}, "The nodes form a ring, and each is responsible for the arc that ends at it. Inputs and results are stored ", copies, ring.replicas > 2 ? ", so they survive if one fails." : ". If a node fails, jobs can be lost."),
      ring.short > 0 && h("p", {}, `${count(ring.short)} of ${many(ring.blocks, "block")} are under-replicated. The nodes are restoring the replicas.`),
      !ring.copies_known && h("p", {}, "To check replication in a cluster of this size, run ", h("code", {}, "map-reduce ring"), "."),
      h("p", { class: "note" }, "Choose a node to see its jobs, its recent warnings, and which nodes store its replicas."),
    ];
  }
  const row = (name, ...value) => h("tr", {}, h("th", {}, name), h("td", {}, value));
  return [
    h("h2", {}, user(node.address)),
    node.why && h("p", {}, user(sentence(node.why))),
    h("table", {},
      row("state", stateName(node)), row("responsible for", `${(100 * node.share).toFixed(1)} % of the data`),
      row("stores", node.known ? `${size(node.bytes)}, including replicas and temporary data` : "unknown"),
      node.version && row("version", node.version),
      node.jobs.length > 0 && row("manages", node.jobs.map(([id, name, phase]) => h("div", {}, h("a", { href: `#/job/${id}` }, user(name)), " ", state(phase))))),
    node.log && h("h2", {}, "Recent warnings"),
    node.log?.length === 0 && h("p", { class: "note" }, "No warnings."),
    node.log?.map(([at, text]) => h("p", {}, h("span", { class: "note" }, `${new Date(at * 1000).toLocaleString()} `), user(text))),
  ];
}

/** Show a resource's usage as text and as a bar. If ``warns`` is true, a nearly full bar is highlighted. */
function meter(usage, text, warns = false) {
  if (!usage?.total) return null;
  const share = Math.min(1, usage.used / usage.total);
  return [text(usage, share), h("span", { class: `bar${warns && share >= FULL ? " full" : ""}` }, h("i", { "--part": share }))];
}

const COLUMNS = [["node", "address"], ["state", "one"], ["task slots", "meter"], ["CPU", "meter"], ["memory", "meter"], ["disk", "meter"], ["stored", "n"]];

function drawTable({ ring, chosen, sought }, choose) {
  const ill = illNodes(ring.health);
  const missing = missingNodes(ring.health).filter(({ address }) => address.includes(sought) && !ring.nodes.some((node) => node.address === address));
  const isIll = (node) => node.state !== "member" || ill.includes(node.address);
  const nodes = ring.nodes.filter((node) => node.address.includes(sought)).sort((a, b) => isIll(b) - isIll(a));
  const listed = nodes.slice(0, ROWS_MAX);
  const numbered = (number, name) => (ring.nodes.length > NUMBERED_MAX ? name : h("div", { class: "numbered" }, h("span", {}, number), name));
  const cells = (node) => [
    numbered(ring.nodes.indexOf(node) + 1,
      h("a", { href: "#/ring", "data-key": `row ${node.address}`, "aria-current": node.address === chosen && "true", onclick: (event) => { event.preventDefault(); choose(node.address); } }, user(node.address))),
    h("span", { class: `state ${isIll(node) ? "failed" : "done"}` }, isIll(node) && node.state === "member" ? "has a problem" : stateName(node)),
    meter({ used: node.busy, total: node.slots }, ({ used, total }) => `${used} of ${total} busy`),
    meter(node.cpu, ({ total }, share) => `${percent(share)} of ${short(total)}`),
    meter(node.memory, ({ used, total }) => `${size(used)} of ${size(total)}`, true),
    meter(node.disk, ({ used, total }) => `${size(total - used)} free`, true),
    node.known && size(node.bytes),
  ];
  const missingCells = (node) => [numbered("", user(node.address)), [h("span", { class: "state failed" }, node.is_frozen ? "frozen" : node.distrust ? "not trusted" : "missing"), h("small", {}, `since ${moment(node.since_s * 1000)}`)], ...COLUMNS.slice(2).map(() => null)];
  if (!nodes.length && !missing.length) return h("p", { class: "note" }, "No node has a matching address.");
  return [
    table(COLUMNS, [...missing.map(missingCells), ...listed.map(cells)]),
    nodes.length > listed.length && h("p", { class: "note next" }, `${count(nodes.length - listed.length)} more are not shown. Type part of an address to find one.`),
  ];
}
