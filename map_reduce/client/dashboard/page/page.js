// Entry point of the page: starts the session, and selects the view from the URL.

import { enter, h, moment, newKey, part, sentence, user } from "./base.js";
import { compareView, jobView } from "./job.js";
import { jobsView } from "./jobs.js";
import { ringView } from "./ring.js";

const main = document.getElementById("main");
const problem = document.getElementById("problem");
let close = () => {};

/** Describe a problem with times in the browser's time zone, which can differ from the server's. */
function describe({ description, text, missing }) {
  const times = missing.map((node) => node.since_s * 1000).sort((a, b) => a - b).map(moment);
  return times.length ? `${text} (${times[0] === times.at(-1) ? "" : "the first "}since ${times[0]})` : description;
}

const showHealth = part(document.getElementById("health"), (problems) => problems.map((one, at) => h("li", {},
  h("strong", {}, user(sentence(describe(one)))), one.advice && problems[at + 1]?.word !== one.word && [" ", sentence(one.advice)])));

/** Update the elements that all views share: the cluster's name, its problems, and the stale data warning. */
function told({ values, problem: text, closed, asOf }) {
  if (values) {
    document.getElementById("where").textContent = values.where;
    showHealth(values.health?.problems ?? []);
  }
  const isStale = Boolean(text && asOf && !closed);
  document.body.classList.toggle("stale", isStale);
  problem.hidden = !text || Boolean(closed);
  problem.replaceChildren(isStale ? h("strong", {}, `Not up to date: shown as of ${moment(asOf)}. `) : "", user(text ? text.split("\n").map(sentence).join("\n") : ""));
  if (closed) showDoor();
}

function showDoor() {
  close();
  close = () => {};
  showHealth([]);
  main.replaceChildren(h("section", { class: "card" },
    h("h1", {}, "Access link required"),
    h("p", {}, "A link works once, in one browser. To get another one:"),
    h("pre", {}, "map-reduce dashboard"),
    h("p", {}, "or server.dashboard() in Python, or the Link button above, in a browser where the page is open.")));
}

function show() {
  const [, view = "", about = "", other = ""] = location.hash.split("/");
  close();
  const ids = [about, other].filter((id) => /^[0-9a-f]{64}$/.test(id));
  close = view === "job" && ids.length ? jobView(main, about, told) : view === "compare" && ids.length === 2 ? compareView(main, about, other, told) : view === "ring" ? ringView(main, told) : jobsView(main, told);
  for (const link of document.querySelectorAll("nav a")) {
    const is = link.dataset.view === (view || "jobs");
    if (is) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
}

async function begin() {
  // The URL fragment of a link holds a key, optionally followed by the path of a view.
  const found = /^#([\w-]{40,})(\/.*)?$/.exec(location.hash);
  if (found) {
    // Errors are ignored here, because the view reports it if the server does not respond.
    await enter(found[1]).catch(() => {});
    history.replaceState(null, "", `#${found[2] ?? "/"}`);
  }
  show();
}

const themes = ["", "light", "dark"];
function setTheme(name) {
  document.documentElement.dataset.theme = name;
  document.getElementById("theme").textContent = { light: "Light", dark: "Dark" }[name] ?? "Theme";
}
let theme = "";
try { theme = localStorage.getItem("map-reduce theme") ?? ""; } catch { /* Without storage, use the system theme. */ }
setTheme(theme);
document.getElementById("theme").addEventListener("click", () => {
  theme = themes[(themes.indexOf(theme) + 1) % themes.length];
  setTheme(theme);
  try { localStorage.setItem("map-reduce theme", theme); } catch { /* Without storage, the theme lasts until the page is closed. */ }
});

document.getElementById("share").addEventListener("click", async () => {
  try {
    const link = `${location.origin}${location.pathname}#${await newKey()}${location.hash.slice(1)}`;
    const field = h("input", { readonly: true, value: link, "aria-label": "The link" });
    document.getElementById("link")?.remove();
    const box = h("section", { class: "card", id: "link" }, h("p", {}, "One-time link for another browser that can reach this address:"), field);
    main.prepend(box);
    field.select();
  } catch (error) {
    told({ problem: error.message || "Open the page with its link first." });
  }
});

document.querySelector(".skip").addEventListener("click", (event) => { event.preventDefault(); main.focus(); });
addEventListener("hashchange", begin);
begin();
