// Shared by all views: creates elements, asks the server, and formats numbers.
//
// Texts from users and their data are added to the page only here, and only as text nodes.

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

/** A user's text. Its writing direction does not affect the text around it. */
export const user = (text) => h("bdi", {}, text);

/** Draw a part of the page again if its data has changed. */
export function part(element, draw) {
  let before;
  return (values) => {
    const now = JSON.stringify(values);
    if (now === before) return;
    before = now;
    const focused = element.contains(document.activeElement) ? document.activeElement.dataset.key : undefined;
    const content = [draw(values)].flat(9).filter(Boolean);
    element.replaceChildren(...content);
    element.hidden = !content.length;
    if (focused) element.querySelector(`[data-key="${CSS.escape(focused)}"]`)?.focus();
  };
}

// ---------------------------------------------------------------- the server

const KEPT_AS = `map-reduce ${location.pathname}`;
let session = null;
try { session = localStorage.getItem(KEPT_AS); } catch { /* without storage, it is kept until the page is closed */ }

export class Closed extends Error {}

/** Exchange the key of a link for a session. */
export async function enter(key) {
  const reply = await fetch("enter", { method: "POST", body: key });
  if (!reply.ok) return;
  session = await reply.json();
  try { localStorage.setItem(KEPT_AS, session); } catch { /* see above */ }
}

async function ask(path, options = {}) {
  const headers = { "X-Map-Reduce-Session": session ?? "", ...options.headers };
  const reply = await fetch(path, { ...options, headers, cache: "no-store" });
  if (reply.status === 401) throw new Closed();
  if (!reply.ok && reply.status !== 304) throw new Error(await reply.text());
  return reply;
}

export const newKey = async () => (await ask("link", { method: "POST" })).json();

/** Repeat a question while the page is visible. Returns a function that stops this. */
export function follow(question, seconds, tell) {
  let timer, tag, ended = false;
  const next = async () => {
    clearTimeout(timer);
    if (ended || document.hidden) return;
    let again = seconds;
    try {
      const reply = await ask(`answers/${question}`, { headers: tag ? { "If-None-Match": tag } : {} });
      tag = reply.headers.get("ETag");
      if (reply.status === 200 && !ended) again = tell(await reply.json()) ?? seconds;
    } catch (error) {
      if (error instanceof TypeError) tell({ problem: "The dashboard does not answer: it has ended, or the way to it is cut. What you see is the last that it told." });
      else if (!ended) tell({ problem: error.message, closed: error instanceof Closed });
      tag = undefined;
    }
    if (!ended && again) timer = setTimeout(next, again * 1000);
  };
  document.addEventListener("visibilitychange", next);
  next();
  return () => { ended = true; clearTimeout(timer); document.removeEventListener("visibilitychange", next); };
}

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
  return `${digits(bytes)} ${units[at]}`;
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

/** An estimated time, roughly rounded. */
function roughly(seconds) {
  const steps = [1, 2, 3, 5, 7, 10, 15, 20, 30, 45, 60];
  const unit = [[3600, "h"], [60, "min"], [1, "s"]].find(([length]) => seconds >= 1.5 * length) ?? [1, "s"];
  const value = seconds / unit[0];
  const near = value > 60 ? Math.round(value) : steps.reduce((a, b) => (Math.abs(b - value) < Math.abs(a - value) ? b : a));
  return [near, unit[1]];
}

export function left(span) {
  if (!span) return "too early to say how long it takes";
  const [low, high] = span.map(roughly);
  if (low.join() === high.join()) return `about ${low.join(" ")} left`;
  return `${low[1] === high[1] ? low[0] : low.join(" ")} to ${high.join(" ")} left`;
}

export const clock = (seconds, timeStyle = "short") => new Date(seconds * 1000).toLocaleString([], { dateStyle: "medium", timeStyle });

// ---------------------------------------------------------------- a label beside the pointer

const tip = document.getElementById("tip");

export function say(event, text) {
  tip.hidden = !text;
  if (!text) return;
  tip.textContent = text;
  const { offsetWidth: width, offsetHeight: height } = tip;
  tip.style.left = `${Math.max(4, Math.min(event.clientX + 12, innerWidth - width - 6))}px`;
  tip.style.top = `${event.clientY + height + 24 > innerHeight ? event.clientY - height - 10 : event.clientY + 16}px`;
}
