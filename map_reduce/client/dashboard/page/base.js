// Helpers for all views: creating DOM elements, querying the server, and formatting numbers.
//
// User-supplied strings are inserted into the page only here, and only as text nodes.

const SVG = "http://www.w3.org/2000/svg";

function build(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name.startsWith("--")) element.style.setProperty(name, value);
    else element.setAttribute(name, value === true ? "" : value);
  }
  const given = children.flat(9).filter((child) => child !== null && child !== undefined && child !== false);
  element.append(...given.map((child) => (child instanceof Node ? child : String(child))));
  return element;
}

export const h = (tag, attributes, ...children) => build(document.createElement(tag), attributes, children);
export const s = (tag, attributes, ...children) => build(document.createElementNS(SVG, tag), attributes, children);

const COLOUR_CODES = /\x1b\[[0-9;?]*[A-Za-z]/g;

/** Render a user's string without terminal escape codes, isolating its text direction from its surroundings. */
export const user = (text) => h("bdi", {}, String(text).replace(COLOUR_CODES, ""));

/** Build a table whose rows become blocks on narrow screens. ``columns`` holds [heading, class] pairs, and ``rows`` lists of cells. */
export const table = (columns, rows) => h("div", { class: "scroll" }, h("table", { class: "stacks" },
  h("thead", {}, h("tr", {}, columns.map(([head, kind]) => h("th", { class: kind, scope: "col" }, head)))),
  h("tbody", {}, rows.map((cells) => h("tr", {}, cells.map((cell, at) => h("td", { class: columns[at][1], "data-head": columns[at][0] }, cell)))))));

/** Build a chart's legend from [CSS class, label] entries. Falsy entries are skipped. */
export const legend = (...entries) => h("div", { class: "legend" }, entries.filter(Boolean).map(([kind, text]) => h("span", {}, kind && h("i", { class: kind }), text)));

// The selector of a focused element that was removed. It can return later in another part, as a finished job's link does.
let lostFocus;
addEventListener("focusin", () => { lostFocus = undefined; });

/** Return a selector that finds a control or a link again after it is redrawn, or undefined. */
function focusSelector(element) {
  const name = ["data-key", "href"].find((one) => element.hasAttribute(one));
  return name && `[${name}="${CSS.escape(element.getAttribute(name))}"]`;
}

/** Build a search field. Its text is stored in the browser's history, so that Back restores it. */
export const searchField = (attributes, changed) => h("input", { ...attributes, type: "search", value: history.state?.search, oninput: ({ target }) => {
  changed();
  history.replaceState({ search: target.value }, "");
} });

/** Return an update function that redraws ``element`` only if its data has changed, and keeps the keyboard focus. */
export function part(element, draw) {
  let before;
  return (values) => {
    const now = JSON.stringify(values);
    if (now === before) return;
    before = now;
    if (element.contains(document.activeElement)) lostFocus = focusSelector(document.activeElement);
    const content = [draw(values)].flat(9).filter(Boolean);
    element.replaceChildren(...content);
    element.hidden = !content.length;
    if (lostFocus) element.querySelector(lostFocus)?.focus({ preventScroll: true });
  };
}

// ---------------------------------------------------------------- server requests

const KEPT_AS = `map-reduce ${location.pathname}`;
let session = null;
try { session = localStorage.getItem(KEPT_AS); } catch { /* Without storage, the session lasts until the page is closed. */ }

export class Closed extends Error {}

/** Exchange a link's one-time key for a session token. */
export async function enter(key) {
  const reply = await fetch("enter", { method: "POST", body: key });
  if (!reply.ok) return;
  session = await reply.json();
  try { localStorage.setItem(KEPT_AS, session); } catch { /* Without storage, the session lasts until the page is closed. */ }
}

async function ask(path, options = {}) {
  const headers = { "X-Map-Reduce-Session": session ?? "", ...options.headers };
  const reply = await fetch(path, { ...options, headers, cache: "no-store" });
  if (reply.status === 401) throw new Closed();
  if (!reply.ok && reply.status !== 304) throw new Error(await reply.text());
  return reply;
}

export const newKey = async () => (await ask("link", { method: "POST" })).json();

export const cancelJob = (id) => ask("cancel", { method: "POST", body: id });

const OLD_S = 15;
const SLOW = "The cluster is responding slowly.";
const NO_ANSWER = "Cannot reach the dashboard: its process exited, or the connection was lost.";

/**
 * Poll a query while the page is visible. Returns a function that stops the polling.
 * ``tell`` is called with each new response. Its ``asOf`` is the time, in ms, when the data was fetched.
 */
export function follow(question, seconds, tell) {
  let timer, tag, asOf, ended = false;
  const next = async () => {
    clearTimeout(timer);
    if (ended || document.hidden) return;
    let again = seconds;
    const report = (problem, closed) => {
      // Forget the ETag, so that the next response is delivered even if it is unchanged.
      tag = undefined;
      if (!ended) tell({ problem, closed, asOf });
    };
    const late = setTimeout(report, OLD_S * 1000, SLOW);
    try {
      const reply = await ask(`answers/${question}`, { headers: tag ? { "If-None-Match": tag } : {} });
      const age = Number(reply.headers.get("X-Map-Reduce-Age"));
      const answer = reply.status === 200 ? await reply.json() : null;
      tag = reply.headers.get("ETag");
      if (answer ? answer.values : asOf) asOf = Date.now() - age * 1000;
      if (answer && !ended) again = tell({ ...answer, asOf }) ?? seconds;
      if (age > OLD_S && !answer?.problem) report(SLOW);
      if (answer?.problem) tag = undefined;
    } catch (error) {
      report(error instanceof TypeError ? NO_ANSWER : error.message, error instanceof Closed);
    }
    clearTimeout(late);
    if (!ended && again) timer = setTimeout(next, again * 1000);
  };
  document.addEventListener("visibilitychange", next);
  next();
  return () => { ended = true; clearTimeout(timer); document.removeEventListener("visibilitychange", next); };
}

/** Return the addresses of the nodes that are affected by the cluster's problems. */
export const illNodes = (health) => [...new Set((health?.problems ?? []).flatMap((problem) => problem.nodes))];

/** Return the nodes that the ring has lost, without duplicates. */
export const missingNodes = (health) => [...new Map((health?.problems ?? []).flatMap((problem) => problem.missing).map((node) => [node.address, node])).values()];

// ---------------------------------------------------------------- formatting numbers

export const count = (number) => Math.round(number).toLocaleString("en-US");
export const many = (number, what) => `${count(number)} ${what}${number === 1 ? "" : "s"}`;

function digits(number) {
  return number >= 100 || number === Math.round(number) ? count(number) : String(Number(number.toPrecision(2)));
}

export function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  let at = 0;
  for (; bytes >= 999.5 && at < units.length - 1; at++) bytes /= 1000;
  return `${digits(bytes)}\u00a0${units[at]}`;
}

export function short(number) {
  const units = ["", "k", "M", "G"];
  let at = 0;
  for (; number >= 999.5 && at < units.length - 1; at++) number /= 1000;
  return `${digits(number)}${units[at]}`;
}

export function time(seconds) {
  if (seconds < 0.9995) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 99.5) return `${digits(seconds)} s`;
  if (seconds < 5940) return `${Math.floor(seconds / 60)} min ${Math.round(seconds % 60)} s`.replace(/ 0 s$/, "").replace(" 60 s", " 59 s");
  if (seconds < 172800) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${digits(seconds / 86400)} days`;
}

/** Round an estimated duration, and return [number, unit]. ``round`` is Math.floor or Math.ceil. */
function roughly(seconds, round) {
  const [length, unit] = [[3600, "h"], [60, "min"]].find(([one]) => seconds >= 2 * one) ?? [1, "s"];
  const value = seconds / length;
  const step = value < 10 ? 1 : value < 60 ? 5 : 10;
  return [round(value / step) * step, unit];
}

export function left(span) {
  if (!span) return "estimating the remaining time";
  // Round outwards, so that the displayed range contains the estimated one.
  const [low, high] = [roughly(span[0], Math.floor), roughly(span[1], Math.ceil)];
  if (low.join() === high.join()) return `about ${low.join(" ")} left`;
  return `${low[1] === high[1] ? low[0] : low.join(" ")} to ${high.join(" ")} left`;
}

export const clock = (seconds, timeStyle = "short") => new Date(seconds * 1000).toLocaleString([], { dateStyle: "medium", timeStyle });

/** Format a timestamp as a time of day, adding the date unless it is today. */
export function moment(ms) {
  const date = new Date(ms);
  return date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString([], { timeStyle: "short" }) : clock(ms / 1000);
}

export const percent = (share) => `${Math.floor(share * 100)} %`;
export const sentence = (text) => `${/^[a-z]+ /.test(text) ? text[0].toUpperCase() + text.slice(1) : text}${/[.!?]$/.test(text) ? "" : "."}`;

// ---------------------------------------------------------------- tooltip

const tip = document.getElementById("tip");

export function say(event, text) {
  tip.hidden = !text;
  if (!text) return;
  tip.textContent = text;
  const { offsetWidth: width, offsetHeight: height } = tip;
  tip.style.left = `${Math.max(4, Math.min(event.clientX + 12, innerWidth - width - 6))}px`;
  tip.style.top = `${event.clientY + height + 24 > innerHeight ? event.clientY - height - 10 : event.clientY + 16}px`;
}
