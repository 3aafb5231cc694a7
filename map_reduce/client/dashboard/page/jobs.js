// Shows the list of jobs.

import { clock, count, follow, h, many, part, time, user } from "./base.js";
import { ENDED, state } from "./job.js";

export function jobsView(main, told) {
  const running = h("section", { class: "card flush", hidden: true });
  const over = h("section", { class: "card flush", hidden: true });
  const empty = h("section", { class: "card", hidden: true });
  const now = h("span", { class: "note" });
  main.replaceChildren(h("div", { class: "title" }, h("h1", {}, "Jobs"), now), running, over, empty);
  const parts = [part(running, list("Running")), part(over, list("Ended")), part(empty, drawEmpty)];
  document.title = "Jobs · map-reduce";
  return follow("jobs", 2, (reply) => {
    told(reply);
    if (!reply.values) return;
    const { jobs, nodes, slots, busy, silent, scripts, more } = reply.values;
    now.textContent = [nodes > 0 && many(nodes, "node"), silent > 0 && `${count(silent)} of them silent`, nodes > 0 && `${count(busy)} of ${many(slots, "slot")} busy`, scripts > 0 && `${many(scripts, "script")} with jobs inside`].filter(Boolean).join(", ");
    const at = (ended) => jobs.filter((job) => ENDED.includes(job.state) === ended);
    parts[0]({ jobs: at(false), more: 0 });
    parts[1]({ jobs: at(true), more });
    parts[2]({ is: !jobs.length });
  });
}

const list = (title) => ({ jobs, more }) => jobs.length > 0 && [
  h("h2", {}, title),
  h("ul", { class: "jobs" }, jobs.map((job) => h("li", {}, h("a", { href: `#/job/${job.id}`, "data-key": job.id },
    h("b", {}, user(job.name), h("code", {}, job.id.slice(0, 8)), (job.position || job.program) && h("small", {}, job.position, job.program && [job.position ? ", in " : "in ", user(job.program)])),
    state(job.state),
    ENDED.includes(job.state)
      ? h("span", { class: "n" }, job.ended_at_s ? clock(job.ended_at_s) : many(job.tasks, "task"))
      : h("span", { class: "bar", title: `${Math.floor(job.fraction * 100)} %` }, h("i", { "--part": job.fraction })),
    h("span", { class: "n" }, time(job.time_s)))))),
  more > 0 && h("p", { class: "note" }, `and ${count(more)} more`),
];

const drawEmpty = ({ is }) => is && [
  h("p", {}, "No job yet. This one counts words:"),
  h("pre", {}, "map-reduce run README.md --map words --reduce sum --top 10"),
];
