// Shows the list of jobs.

import { count, follow, h, many, moment, part, searchField, time, user } from "./base.js";
import { ENDED, percentDone, state, stateName } from "./job.js";

export function jobsView(main, told) {
  const running = h("section", { class: "card flush", hidden: true });
  const over = h("section", { class: "card flush", hidden: true });
  const empty = h("section", { class: "card", hidden: true });
  const now = h("span", { class: "note" });
  const sought = searchField({ placeholder: "Name, owner, state or id", "aria-label": "Find a job" }, () => show());
  main.replaceChildren(h("div", { class: "title" }, h("h1", {}, "Jobs"), sought, now), running, over, empty);
  const parts = [part(running, list("Running", "progress")), part(over, list("Finished", "finished")), part(empty, drawEmpty)];
  document.title = "Jobs · map-reduce";
  let values = null;
  const show = () => {
    if (!values) return;
    const { jobs, nodes, slots, busy, silent, scripts, more } = values;
    now.textContent = [nodes > 0 && many(nodes, "node"), silent > 0 && `${count(silent)} unreachable`, nodes > 0 && `${count(busy)} of ${many(slots, "task slot")} busy`, scripts > 0 && `${many(scripts, "script")} with local jobs`].filter(Boolean).join(", ");
    const words = sought.value.toLowerCase().split(/\s+/);
    const found = jobs.filter((job) => words.every((word) => matches(job, word)));
    const at = (ended) => found.filter((job) => ENDED.includes(job.state) === ended);
    parts[0]({ jobs: at(false), more: 0 });
    parts[1]({ jobs: at(true), more });
    parts[2]({ is: !found.length, searched: jobs.length });
  };
  return follow("jobs", 2, (reply) => {
    told(reply);
    if (reply.values) { values = reply.values; show(); }
  });
}

const matches = (job, word) => job.id.startsWith(word) || [job.title, job.name, job.owner, stateName(job.state), job.program].some((text) => text?.toLowerCase().includes(word));

const list = (title, when) => ({ jobs, more }) => jobs.length > 0 && [
  h("h2", {}, title),
  h("div", { class: "heads" }, ["job", "owner", "state"].map((head) => h("span", {}, head)), [when, "duration"].map((head) => h("span", { class: "n" }, head))),
  h("ul", { class: "jobs" }, jobs.map(drawJob)),
  more > 0 && h("p", { class: "note" }, `${many(more, "older job")} not shown`),
];

function drawJob(job) {
  const place = job.program ? `in the script ${job.program}` : job.is_local && "in a script on this machine";
  return h("li", {}, h("a", { href: `#/job/${job.id}` },
    h("b", { title: job.title }, user(job.title), h("small", {}, h("code", {}, job.id.slice(0, 8)), [job.position, place].filter(Boolean).map((text) => [" · ", user(text)]))),
    h("span", { class: "owner", title: job.owner }, user(job.owner ?? "")),
    state(job.state),
    ENDED.includes(job.state)
      ? h("span", { class: "n" }, job.ended_at_s && moment(job.ended_at_s * 1000))
      : job.is_open ? h("span", { class: "n" }, job.items && `${job.items.counts}, `, "accepting more items")
      : h("span", { class: "n done-so-far" }, h("span", { class: "bar" }, h("i", { "--part": job.fraction })), percentDone(job.fraction),
        job.items && h("small", { class: job.items.count > 0 && "ill" }, job.items.counts)),
    h("span", { class: "n" }, time(job.time_s))));
}

const drawEmpty = ({ is, searched }) => is && (searched ? h("p", {}, `None of the latest ${many(searched, "job")} matches.`) : [
  h("p", {}, "No jobs yet. Try a word count:"),
  h("pre", {}, "map-reduce run '*.txt' --map words --reduce sum --top 10"),
]);
