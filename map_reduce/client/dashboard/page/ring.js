// Draws the ring: the nodes at their places, the arcs that they own, and their copies.
//
// The outer ring has the arc that each node owns, in the colour of its place. Further inside, in the
// same sector, are the arcs that it keeps copies of: those of the nodes before it, one ring each.

import { count, follow, h, many, part, s, say, size, user } from "./base.js";

const R = 190;
const ENDED = ["done", "failed", "cancelled"];
const COPIES_DRAWN_MAX = 64;
const HUES = 72;
const ROWS_MAX = 100;

const point = (at, radius) => [Math.sin(at * 2 * Math.PI) * radius, -Math.cos(at * 2 * Math.PI) * radius].map((one) => one.toFixed(2)).join(" ");

/** The part of a ring from one place to another, clockwise. */
function sector(from, upto, inner, outer) {
  const long = (((upto - from) % 1) + 1) % 1 || 1;
  if (long > 0.9999) return `${sector(0, 0.5, inner, outer)}${sector(0.5, 1, inner, outer)}`;
  const far = long > 0.5 ? 1 : 0;
  return `M${point(from, outer)}A${outer} ${outer} 0 ${far} 1 ${point(from + long, outer)}L${point(from + long, inner)}A${inner} ${inner} 0 ${far} 0 ${point(from, inner)}z`;
}

export function ringView(main, told) {
  const picture = h("section", { class: "card", hidden: true });
  const about = h("section", { class: "card", hidden: true });
  const summary = h("summary");
  const sought = h("input", { type: "search", placeholder: "Find a node", "aria-label": "Find a node by its address", oninput: () => show() });
  const rows = h("div");
  const details = h("details", { ontoggle: () => show() }, summary, sought, rows);
  const table = h("section", { class: "card", hidden: true }, details);
  main.replaceChildren(h("h1", {}, "Ring"), h("div", { class: "ring" }, picture, about), table);
  document.title = "Ring · map-reduce";
  let ring = null;
  let chosen = null;
  const choose = (address) => { chosen = chosen === address ? null : address; show(); };
  const parts = [part(picture, (values) => drawRing(values, choose)), part(about, drawAbout), part(rows, (values) => drawTable(values, choose))];
  const show = () => {
    if (!ring) return;
    const all = ring.nodes.length;
    if (table.hidden) details.open = all <= 12;
    table.hidden = false;
    sought.hidden = all <= ROWS_MAX;
    summary.textContent = `The ${many(all, "node")} as a table`;
    parts[0]({ ring, chosen });
    parts[1]({ ring, chosen });
    parts[2]({ ring, chosen, open: details.open, sought: sought.value.trim() });
  };
  return follow("ring", 2, (reply) => {
    told(reply);
    if (reply.values) { ring = reply.values; show(); }
  });
}

const members = (ring) => ring.nodes.filter((node) => node.state !== "silent" && node.share);

function drawRing({ ring, chosen }, choose) {
  const owners = members(ring);
  const few = ring.nodes.length <= 24;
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
    }, s("title", {}, copy ? `${node.address} keeps copies of what ${owner.address} owns` : `${node.address} owns ${(100 * node.share).toFixed(1)} % of the circle`));
  }));
  const from = ring.nodes.find((node) => node.address === chosen);
  const fingers = from ? [...new Set(Array.from({ length: 20 }, (_, n) => {
    const target = (from.at + 2 ** -(n + 1)) % 1;
    return owners.find((node) => node.at >= target) ?? owners[0];
  }))].filter((node) => node && node !== from) : [];
  const inner = R - 16 - copies * (thick + 2);
  return s("svg", { viewBox: "-285 -236 570 472", width: 680, role: "group", "aria-label": `A ring of ${many(owners.length, "node")}`, class: chosen ? "chosen" : "" },
    arcs,
    fingers.map((node) => s("path", { class: "finger", d: `M${point(from.at, inner - 2)}Q0 0 ${point(node.at, inner - 2)}` })),
    s("text", { class: "middle large", y: 2 }, count(owners.length)),
    s("text", { class: "middle", y: 22 }, owners.length === 1 ? "node" : "nodes"),
    s("text", { class: `middle ${ring.whole ? "fine" : "ill"}`, y: 40 }, ring.whole ? "whole" : "not whole"),
    drawsAll ? ring.nodes.map((node) => drawNode(node, few, chosen, choose)) : drawMany(ring, owners, chosen, choose));
}

/**
 * Draw a large ring with few shapes: an arc and a ray for each node. The ray is longer if more slots are
 * busy. One circle takes all clicks. The table is for keyboards.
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
    say(event, `${node.address}: ${node.known ? `${node.busy} of ${many(node.slots, "slot")} busy` : node.why || "not asked yet"}`);
  };
  return [
    [...arcs.values()].map(([, at, ways]) => s("path", { class: "arc", "--at": at, d: ways.join("") })),
    [...rays.values()].map(([kind, at, ways]) => s("path", { class: `rays ${kind}`, "--at": at, d: ways.join("") })),
    Object.entries(dots).map(([kind, d]) => d && s("path", { class: `job ${kind}`, d })),
    on && s("path", { class: "rays on", "--at": on.at, d: `M${point(on.at, R - 34)}L${point(on.at, R + 18)}` }),
    s("circle", { class: "over-all", r: R, onclick: (event) => choose(under(event).address), onpointermove: tell, onpointerleave: (event) => say(event, "") }),
  ];
}

function drawNode(node, few, chosen, choose) {
  const radius = few ? 9 : 5;
  const [x, y] = point(node.at, R).split(" ").map(Number);
  const jobs = node.jobs.slice(-6);
  const work = node.slots ? node.busy / node.slots : 0;
  const round = 2 * Math.PI * (radius + 5);
  const [host, port] = [node.address.slice(0, node.address.lastIndexOf(":")), node.address.slice(node.address.lastIndexOf(":"))];
  const name = host === "127.0.0.1" || host.length > 15 ? port : node.address;
  const beside = Math.abs(x) > 60;
  const [lx, ly] = point(node.at, R + (jobs.length ? 38 : 20)).split(" ").map(Number);
  return s("g", {
    class: `node ${node.state.replace(" ", "-")}${chosen === node.address ? " on" : ""}`, "--at": node.at, tabindex: 0, role: "button", "data-key": node.address,
    "aria-label": `${node.address}, ${node.state}`, "aria-pressed": chosen === node.address ? "true" : "false",
    onclick: () => choose(node.address), onkeydown: (event) => { if (event.key === "Enter" || event.key === " ") { event.preventDefault(); choose(node.address); } },
  },
  s("title", {}, `${node.address}: ${node.state}${node.why ? `, ${node.why}` : ""}`),
  jobs.map(([, , phase], n) => {
    const at = node.at + (n - (jobs.length - 1) / 2) * 0.014;
    const [jx, jy] = point(at, R + 24).split(" ");
    const over = ENDED.includes(phase);
    return [s("line", { class: "tie", x1: x, y1: y, x2: jx, y2: jy }), s("circle", { class: `job ${over ? "over" : "runs"}`, cx: jx, cy: jy, r: 4.5 })];
  }),
  s("circle", { class: "place", cx: x, cy: y, r: radius }),
  work > 0 && s("path", { class: "work", d: `M${x} ${y - radius - 5}a${radius + 5} ${radius + 5} 0 1 1 -.01 0`, "stroke-dasharray": `${(round * work).toFixed(1)} ${round.toFixed(1)}` }),
  few && s("text", { x: lx, y: ly + 4 + (beside ? 0 : 5 * Math.sign(ly)), "text-anchor": beside ? (x > 0 ? "start" : "end") : "middle" }, name));
}

/** List the flaws. A silent node causes flaws at its neighbours, so it stands alone. */
function drawFlaws(ring) {
  const silent = ring.nodes.filter((node) => node.state === "silent");
  const causes = ring.flaws.filter((flaw) => silent.some((node) => flaw.startsWith(`${node.address} `)));
  const flaws = causes.length ? causes : ring.flaws;
  return [
    flaws.map((flaw) => h("p", {}, user(flaw))),
    flaws.length < ring.flaws.length && h("p", {}, "The other nodes close the gap by themselves. ", h("code", {}, "map-reduce ring"), " tells how far they are."),
  ];
}

function drawAbout({ ring, chosen }) {
  const node = ring.nodes.find((one) => one.address === chosen);
  if (!node) {
    return [
      h("h2", {}, ring.whole ? "All is well" : "Not whole"),
      drawFlaws(ring),
      h("p", {}, "Each node owns the arc that ends at it.", ring.nodes.length <= COPIES_DRAWN_MAX && ring.replicas > 1 && " The rings inside are copies: a node keeps those of the nodes before it."),
      ring.copies_known
        ? h("p", {}, ring.short ? `${count(ring.short)} of ${many(ring.blocks, "block")} have fewer than ${ring.replicas} copies; the nodes are making them.` : `${ring.blocks === 1 ? "The one block has" : `All ${count(ring.blocks)} blocks have`} ${ring.replicas === 1 ? "one copy" : `${ring.replicas} copies`}.`)
        : h("p", {}, "In a ring of this size copies are not counted here: map-reduce ring does."),
      h("p", { class: "note" }, ring.nodes.length > COPIES_DRAWN_MAX && "The longer a ray, the more of the node's slots are busy. ", "Dots outside are jobs, at the node that is their master. Choose a node to see more."),
    ];
  }
  const row = (name, ...value) => h("tr", {}, h("th", {}, name), h("td", {}, value));
  return [
    h("h2", {}, user(node.address)),
    node.why && h("p", {}, user(node.why)),
    h("table", {},
      row("state", node.state), row("owns", `${(100 * node.share).toFixed(1)} % of the circle`, ring.copies_known && `, ${many(node.owned, "block")}`),
      row("holds", node.known ? `${many(node.blocks, "block")}, ${size(node.bytes)}` : "not known yet"),
      row("works", `${node.busy} of ${many(node.slots, "slot")}`), row("id", h("code", {}, node.id)), node.version && row("runs", node.version),
      node.jobs.length > 0 && row("master of", node.jobs.map(([id, name, phase]) => h("div", {}, h("a", { href: `#/job/${id}` }, user(name)), ` ${phase}`)))),
    h("p", { class: "note" }, "Its arc and the copies of it stand out. Dotted lines are its fingers: by these a lookup halves the way."),
  ];
}

function drawTable({ ring, chosen, open, sought }, choose) {
  if (!open) return [];
  const nodes = ring.nodes.filter((node) => node.address.includes(sought));
  const listed = nodes.slice(0, ROWS_MAX);
  return [
    h("div", { class: "scroll" }, h("table", {},
      h("thead", {}, h("tr", {}, ["node", "state"].map((name) => h("th", {}, name)), ["arc", "busy", "blocks", "data"].map((name) => h("th", { class: "n" }, name)))),
      h("tbody", {}, listed.map((node) => h("tr", {},
        h("td", { class: "wide one" }, h("a", { href: "#/ring", "data-key": `row ${node.address}`, "aria-current": node.address === chosen && "true", onclick: (event) => { event.preventDefault(); choose(node.address); } }, user(node.address))), h("td", {}, node.state),
        h("td", { class: "n" }, `${(100 * node.share).toFixed(1)} %`), h("td", { class: "n" }, `${node.busy}/${node.slots}`), h("td", { class: "n" }, count(node.blocks)), h("td", { class: "n" }, size(node.bytes))))))),
    nodes.length > listed.length && h("p", { class: "note" }, `and ${count(nodes.length - listed.length)} more: type a part of an address to find one`),
    !nodes.length && h("p", { class: "note" }, "No node has an address like that."),
  ];
}
