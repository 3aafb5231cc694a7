// Shows one job's progress, errors and resource usage.

import { cancelJob, clock, count, follow, h, illNodes, left, legend, many, part, percent, sentence, short, size, table, time, user } from "./base.js";
import { bars, curve, flame, timeline } from "./charts.js";

export const ENDED = ["done", "failed", "cancelled"];
const STATES = { map: "mapping", reduce: "reducing" };
const IDLE = ["waiting", "skipped", "not run"];

// A shorter profile has only a few samples, mostly from worker startup.
const PROFILE_S_MIN = 0.3;
const SKIPPED_SHOWN_MAX = 5;

export const stateName = (name) => STATES[name] ?? name;
// Progress in bytes is an estimate, and a job is not finished just because it has read its input.
export const percentDone = (fraction) => percent(Math.min(fraction, 0.999));
export const state = (name) => h("span", { class: `state ${name}` }, stateName(name));

/** Show a job's page. ``scale`` is the shared length of the time axis when two jobs are compared. */
export function jobView(main, id, told, scale = null) {
  const sections = {};
  const expanded = new Set();
  const section = (name, draw, kind = "section", attributes = { class: "card" }) => {
    const element = h(kind, { ...attributes, hidden: true });
    sections[name] = part(element, draw);
    return element;
  };
  main.replaceChildren(...[
    section("title", drawTitle, "div", { class: "title" }),
    section("trouble", drawTrouble, "section", { class: "card trouble" }),
    section("balance", drawBalance, "section", { class: "card trouble balance" }),
    section("failure", drawFailure, "section", { class: "card failure" }),
    section("cancelled", (about) => about && h("p", {}, h("strong", {}, user(sentence(about.what))))),
    section("far", drawProgress),
    section("skipped", (about) => drawSkipped(about, expanded)),
    section("steps", drawSteps),
    section("stages", drawStages),
    section("timeline", drawTimeline),
    h("div", { class: "columns" }, section("pace", drawPace), section("partitions", drawPartitions)),
    section("slow", drawSlow),
    section("cost", drawCost),
    section("profile", drawProfile),
    section("counters", drawCounters),
    main.id === "main" && prints(id),
    section("runs", drawRuns),
  ].filter(Boolean));

  let job = null;
  const show = () => {
    if (!job) return;
    const style = getComputedStyle(main);
    const whole = main.clientWidth - parseFloat(style.paddingLeft) - parseFloat(style.paddingRight);
    // The horizontal padding and border of a card, in pixels.
    const frame = innerWidth <= 760 ? 30 : 42;
    const wide = Math.floor(whole - frame);
    // Skip drawing until the page has been laid out.
    if (wide < 100) return;
    const { progress, report, tasks, explanation, pipeline } = job;
    const over = ENDED.includes(job.state);
    const straggles = job.balance?.idle > 0;
    let end = (!over && tasks?.now_ms) || (job.masters > 1 && lastMoment(job.timeline)) || progress.elapsed_s * 1000;
    if (scale) {
      if (end > scale.most) {
        scale.most = end;
        for (const other of scale.views) if (other !== show) other();
      }
      end = scale.most;
    }
    const points = pace((job.timeline?.marks ?? []).slice(job.masters > 1 ? 2 : 0), end);
    const uneven = tasks?.partitions.length > 1 && tasks.partitions.some(Boolean);
    const half = whole >= 818 && points.length && uneven ? Math.floor((whole - 18) / 2 - frame) : wide;
    const values = {
      title: { id: job.id, name: job.title, state: job.state, master: job.master, masters: job.masters, ended: job.ended_at_s, owner: job.owner, cancels: job.can_cancel && !over },
      trouble: !over && trouble(job),
      balance: !over && job.balance,
      cancelled: job.state === "cancelled" && job.failure,
      failure: job.state !== "cancelled" && job.failure && { failure: job.failure, id: job.id },
      far: { state: job.state, progress, pipeline, left: job.left, straggles, tasks: tasks && { waiting: tasks.waiting, why: tasks.waits_for, reduced: tasks.reduced } },
      steps: job.steps && { ...job.steps, state: job.state, at: job.totals_at_s },
      stages: pipeline,
      timeline: job.timeline && { line: job.timeline, end, phase: job.state, wide, masters: job.masters, stages: pipeline?.names },
      pace: points.length && { points, busy: job.timeline.hidden > 0 && job.timeline.marks.map((mark) => [mark[0], mark[4]]), end, half },
      partitions: uneven && { sizes: tasks.partitions, per: tasks.per_bar, half, reduce: explanation.reduce_tasks, stage: pipeline?.current },
      slow: !over && tasks?.slow.length && { slow: tasks.slow, straggles },
      cost: { at: job.totals_at_s, report, explanation, progress, over, memory: Math.max(0, ...(job.timeline?.marks ?? []).map((mark) => mark[5])) },
      profile: job.stacks?.length > 0 && { stacks: job.stacks, wide },
      counters: job.counters.length && { counters: job.counters, state: job.state, at: job.totals_at_s },
      skipped: job.skipped.total && { ...job.skipped, state: job.state },
      runs: main.id === "main" && job.runs?.length > 0 && { id: job.id, runs: job.runs, time_s: progress.elapsed_s },
    };
    for (const [name, update] of Object.entries(sections)) update(values[name] || null);
    if (main.id === "main") document.title = `${over ? job.state : progress.is_open ? "open" : percentDone(progress.fraction)} · ${job.title} · map-reduce`;
  };
  scale?.views.push(show);
  const resize = new ResizeObserver(show);
  resize.observe(main);
  const end = follow(`job/${id}`, 1, (reply) => {
    told(reply);
    if (reply.values) { job = reply.values; show(); }
    if (reply.gone) return 0;
    return job && ENDED.includes(job.state) && !job.can_resume ? 15 : 1;
  });
  return () => { end(); resize.disconnect(); };
}

// The timeline starts when the current master took over, whereas the job's elapsed time starts at submission.
const lastMoment = (line) => Math.max(0, ...(line?.spans ?? []).map((span) => span[2]), ...(line?.marks ?? []).map((mark) => mark[0]));

function drawTitle(job) {
  const facts = [
    job.owner && ["started by ", user(job.owner)],
    job.ended && `ended ${clock(job.ended, "medium")}`,
    job.master && !job.master.startsWith("embedded:") && ["managed by node ", user(job.master)],
    job.masters > 1 && `taken over ${job.masters === 2 ? "once" : `${job.masters - 1} times`}`,
  ];
  return [
    h("h1", {}, user(job.name)), state(job.state),
    job.cancels && h("button", { type: "button", class: "danger", "data-key": "cancel", onclick: () => confirmCancel(job) }, "Cancel job"),
    h("span", { class: "note" }, h("code", { title: job.id }, job.id.slice(0, 8)), facts.filter(Boolean).map((fact) => [" · ", fact])),
  ];
}

function confirmCancel(job) {
  const outcome = h("p", { class: "ill", role: "alert" });
  const keep = h("button", { type: "button", autofocus: true, onclick: () => dialog.close() }, "Keep it running");
  const cancel = async ({ target }) => {
    target.disabled = true;
    try {
      await cancelJob(job.id);
      dialog.close();
    } catch (error) {
      outcome.textContent = `The job was not cancelled. ${sentence(error.message || "open the page with a new link")}`;
      target.disabled = false;
      keep.textContent = "Close";
      keep.focus();
    }
  };
  const dialog = h("dialog", { class: "card", "aria-label": "Cancel this job?", onclose: () => dialog.remove() },
    h("h2", {}, "Cancel this job?"),
    h("p", {}, h("strong", {}, user(job.name)), job.owner && [", started by ", user(job.owner)]),
    h("p", {}, "Its tasks stop, and the program that waits for it gets an error. This cannot be undone."),
    outcome,
    h("div", { class: "buttons" },
      keep,
      h("button", { type: "button", class: "danger", onclick: cancel }, "Yes, cancel it")));
  document.body.append(dialog);
  dialog.showModal();
}

/** Return the job's unhealthy nodes and the nodes that it is waiting for, or null if there are none. */
function trouble(job) {
  const used = new Set([job.master, ...(job.timeline?.lanes ?? []).map(([node]) => node)]);
  const nodes = illNodes(job.health).filter((node) => used.has(node));
  return nodes.length || job.waiting_for.length ? { nodes, waits: job.waiting_for } : null;
}

function drawTrouble(about) {
  if (!about) return [];
  const { nodes, waits } = about;
  return [
    nodes.length > 0 && h("p", {}, h("strong", {}, `This job has used ${nodes.length > 1 ? "nodes that have" : "a node that has"} a problem: `), user(nodes.join(", ")), ". Work that is lost there runs again on other nodes."),
    waits.length > 0 && h("p", {}, h("strong", {}, "This job cannot continue until more of these nodes are reachable: "), user(waits.join(", ")), ". They store its state."),
  ];
}

function drawBalance(about) {
  if (!about) return [];
  const { slots, idle, why, slow_nodes: nodes } = about;
  const [subject, where] = nodes.length > 1 ? ["These nodes are", "those machines"] : ["This node is", "that machine"];
  return [
    idle > 0 && h("p", {}, h("strong", {}, `This job leaves ${count(idle)} of ${many(slots, "slot")} idle. `), user(sentence(why))),
    nodes.length > 0 && h("p", {}, h("strong", {}, `${subject} slow: `), user(nodes.join(", ")), `. Most tasks there take over twice as long as usual. Check the load of ${where}.`),
  ];
}

const commandLine = (text) => h("div", { class: "command" }, h("code", {}, user(text)), copyButton(text));

function copyButton(text) {
  const button = h("button", { type: "button", onclick: async () => {
    try {
      await navigator.clipboard.writeText(text);
    } catch {
      // The clipboard API is unavailable on remote pages that are served without HTTPS.
      getSelection().selectAllChildren(button.previousElementSibling);
      document.execCommand("copy");
    }
    button.textContent = "Copied";
  } }, "Copy");
  return button;
}

function drawFailure(about) {
  if (!about) return [];
  const { failure, id } = about;
  return [
    h("p", { class: "what" }, user(failure.what)),
    (failure.on || failure.tries) && h("p", { class: "note" }, user([failure.on.replace(/^on node/, "On node"), failure.tries].filter(Boolean).join(". "))),
    failure.where && [h("h3", {}, "Failed record"), h("pre", { class: "record" }, user(failure.where))],
    failure.frames.length > 0 && [
      h("h3", {}, "Your code"),
      failure.frames.map((frame) => h("pre", { class: "frame" }, user(`${frame.file}:${frame.line}, in ${frame.function}`), frame.source && h("b", {}, user(frame.source)))),
    ],
    failure.causes && [h("h3", {}, "Related errors"), h("pre", { class: "record" }, user(failure.causes))],
    (failure.notes.length > 0 || failure.advice) && [
      h("h3", {}, "What to do next"),
      failure.notes.map((note) => h("p", {}, user(note))), failure.advice && h("p", {}, failure.advice),
    ],
    failure.output && [h("h3", {}, "Last task output"), h("pre", { class: "record" }, user(failure.output))],
    failure.replays && [h("h3", {}, "Debug this record"), commandLine(`map-reduce replay ${id.slice(0, 8)} --pdb`)],
    h("details", {}, h("summary", {}, "Full error message"), h("pre", {}, user(failure.text))),
  ];
}

function drawProgress({ state: phase, progress, pipeline, left: span, straggles, tasks }) {
  const share = ([done, total]) => (phase === "done" ? 1 : total ? done / total : 0);
  const mapped = progress.bytes_total && share(progress.maps) < 1 ? progress.bytes_done / progress.bytes_total : share(progress.maps);
  const over = ENDED.includes(phase);
  const what = over ? `${phase} after ${time(progress.elapsed_s)}` : phase === "waiting" ? "waiting for a node to start it" : progress.is_open ? "accepting more items" : straggles && !span ? "the remaining time depends on the slowest task" : left(span);
  const { calls, items } = progress;
  const hasLaterStages = pipeline && pipeline.current < pipeline.count;
  const parts = pipeline ? [progress.fraction] : [Math.min(1, mapped), phase === "done" ? 1 : Math.max(share(progress.reduces), tasks?.reduced ?? 0)];
  // The number of map tasks grows as large tasks are divided, so no total is shown.
  const position = pipeline ? h("span", {}, pipeline.position) : legend(
    ["map", `map: ${percent(parts[0])} of the input, ${many(progress.maps[0], "task")} done`],
    ["reduce", progress.reduces[1] > 0 ? `reduce: ${count(progress.reduces[0])} of ${many(progress.reduces[1], "task")} done` : `reduce: ${phase === "done" ? "done" : "not started"}`]);
  return [
    items && h("h2", {}, items.counts, pipeline && h("small", {}, user(pipeline.names[pipeline.current] ?? ""))),
    h("div", { class: `far ${phase}${pipeline ? " whole" : ""}`, role: "progressbar", "aria-label": "Progress", "aria-valuenow": Math.floor(progress.fraction * 100) },
      parts.map((done) => h("span", {}, h("i", { "--part": done })))),
    h("div", { class: "under" },
      position,
      h("strong", {}, what, span && hasLaterStages && " in this stage")),
    [["First failure: ", items?.first], ["First retry: ", items?.first_retried]].map(([kind, error]) => error && h("p", { class: "calls" }, h("strong", { class: "ill" }, kind), user(error))),
    calls && !over && h("p", { class: "calls" }, h("strong", {}, `${calls.per_s < 100 ? calls.per_s.toFixed(1) : count(calls.per_s)} calls per second`),
      ` · ${count(calls.started)} so far, ${count(calls.in_flight)} in flight`, calls.waiting > 0 && `, ${count(calls.waiting)} held back by the rate limit`),
    tasks?.waiting > 0 && h("p", { class: "note" }, `${many(tasks.waiting, "task")} ${tasks.waiting === 1 ? "is waiting" : "are waiting"}: `, user(tasks.why)),
  ];
}

function drawSteps(about) {
  if (!about) return [];
  const { rows, gaps } = about;
  const columns = [["step", "wide text"], ["items in", "n"], ["items out", "n"], ["time", "n"], ["% of time", "n"]].slice(0, rows[0][0] === null ? 3 : 5);
  const cells = ([share, [number, taken, given, took, shareText, name]]) => [
    user(number ? `${number}. ${name}` : name), taken || null, given || null, took || null,
    h("div", { class: "share" }, h("div", { class: "took" }, h("i", { "--part": share })), h("span", {}, shareText)),
  ].slice(0, columns.length);
  return [
    h("h2", {}, "Steps", about.state !== "done" && h("small", {}, "in finished tasks", asOf(about.at))),
    h("div", { class: "steps" }, table(columns, rows.map(cells))),
    gaps.map((gap) => h("p", { class: "note next" }, sentence(gap))),
  ];
}

function drawStages(pipeline) {
  if (!pipeline) return [];
  const { columns, rows } = pipeline;
  const cell = (name, text, at) => {
    if (columns[at][0] === "state") return h("span", { class: `state ${name}` }, stateName(text));
    return text ? h("span", { class: IDLE.includes(name) && "idle" }, user(text)) : null;
  };
  const kinds = columns.map(([column, isNumber]) => [column, isNumber ? "n" : column === "state" ? "one" : "wide text"]);
  return [h("h2", {}, "Stages"), h("div", { class: "stages" }, table(kinds, rows.map(([name, cells]) => cells.map((text, at) => cell(name, text, at)))))];
}

function drawTimeline(about) {
  if (!about) return [];
  const { line, end, phase, wide, masters, stages } = about;
  const kinds = new Set(line.spans.map((span) => span[5]));
  const chart = timeline(line, end, phase, wide, stages);
  return chart && [
    h("h2", {}, "Timeline", h("small", {}, "each bar is a task, and each row a slot that runs one task at a time", masters > 1 && "; since another node took the job over")),
    h("div", {}, chart),
    legend(
      ...[["map", "finished map task"], ["reduce", "finished reduce task"], ["failed", "failed or lost"], ["stopped", "stopped or moved"]].filter(([kind]) => kinds.has(kind)),
      kinds.has("running") && [`${phase === "reduce" ? phase : "map"} pale`, "still running"],
      line.hidden > 0 && ["", `${many(line.hidden, "task")} ran in slots that are not shown`]),
  ];
}

/** Compute records per second from the job's progress samples. A new master's first samples are ignored, because it is still restoring the job's state. */
function pace(marks, end) {
  const least = Math.max(300, end / 40);
  const points = [];
  let last = marks[0];
  for (const mark of marks.slice(1)) {
    if (mark[0] - last[0] < least) continue;
    points.push([(mark[0] + last[0]) / 2, Math.max(0, ((mark[1] - last[1]) * 1000) / (mark[0] - last[0]))]);
    last = mark;
  }
  return points.length > 2 && points.some(([, rate]) => rate > 0) ? points : [];
}

function drawPace(about) {
  return about && [
    h("h2", {}, "Throughput", h("small", {}, "records per second")), curve(about.points, about.end, about.half, "records per second"),
    about.busy && [h("h2", { class: "next" }, "Busy slots"), curve(about.busy, about.end, about.half, "busy slots")],
  ];
}

function drawPartitions(about) {
  if (!about) return [];
  const { sizes, per, half, reduce, stage } = about;
  const mean = sizes.reduce((sum, one) => sum + one, 0) / sizes.length;
  const skew = Math.max(...sizes) / mean;
  const name = (at) => (per > 1 ? `partitions ${at * per} to ${at * per + per - 1}` : `partition ${at}`);
  return [
    h("h2", {}, stage ? `Partitions of stage ${stage}` : "Partitions", h("small", {}, `the largest is ${skew.toFixed(1)} times the mean`)),
    bars(sizes, half, size, name),
    legend(["map", "partition size"], ["dashed", "mean"]),
    !stage && reduce.count > 0 && h("p", { class: "note" }, `The partitions are read by ${many(reduce.count, "reduce task")}, ${reduce.count > 1 ? `with a median input of ${size(reduce.median)} and a maximum of ${size(reduce.largest)}` : `with an input of ${size(reduce.largest)}`}.`),
  ];
}

function drawSlow(about) {
  if (!about) return [];
  const shown = about.slow.filter((task, at) => at < 3 || task.why !== "runs").slice(0, 6);
  return [
    h("h2", {}, "Slowest tasks"),
    table([["task", "one"], ["elapsed", "n"], ["typical duration", "n"], ["input read", "n"], ["status", "text"], ["node", "address"]],
      shown.map((task) => [
        [task.name, task.first > 0 && h("small", {}, `from record ${count(task.first)}`)], time(task.for_s), task.expected_s === null ? null : time(task.expected_s),
        task.done === null ? null : percent(task.done), user(task.why !== "runs" ? task.why : about.straggles ? "running while other slots are idle" : "running normally"), user(task.node)])),
  ];
}

const asOf = (seconds) => seconds && `; as of ${new Date(seconds * 1000).toLocaleTimeString()}`;

function drawCost({ at, report, explanation, progress, memory, over }) {
  const figure = (name, value, note) => h("div", {}, h("dt", {}, name), h("dd", {}, value, note && h("small", {}, note)));
  const shares = [[report.reading_share, "reading"], [report.user_code_share, "in your functions"], [report.grouping_share, "grouping"]]
    .filter(([share]) => share >= 0.005).map(([share, name]) => `${Math.round(share * 100)}\u00a0% ${name}`).join(", ");
  const { calls } = progress;
  // The master only computes the totals periodically, so a running job might have none yet.
  const told = over || report.attempts > 0;
  const busy = over && report.busy_workers >= 0.05 && `${report.busy_workers.toFixed(1)} of ${many(report.workers, "worker")} busy on average`;
  return [
    h("h2", {}, "Resource usage", !over && told && h("small", {}, "shuffle, disk and CPU time cover finished tasks only", asOf(at))),
    h("dl", { class: "figures" },
      figure("time", time(progress.elapsed_s), busy),
      figure("records read", short(progress.records)),
      !calls && report.calls > 0 && figure("calls", count(report.calls), `${count(report.calls_retried)} retried`),
      figure("input read", size(report.read_bytes || progress.bytes_done)),
      told && figure("shuffled", size(report.shuffled_bytes), "from map to reduce"),
      memory > 0 && figure("memory", size(memory), "peak, across all workers"),
      told && figure("spilled to disk", size(report.spilled_bytes), report.spilled_bytes ? "data that did not fit in memory" : "everything fit in memory"),
      told && figure("CPU time", time(report.cpu_s), shares !== "" && shares),
      told && figure("tasks restarted", count(report.repeated), `of ${many(report.attempts, "attempt")}`)),
    report.cache && h("p", { class: "next" }, h("strong", {}, "Cache: "), user(report.cache)),
    explanation.advice.length > 0 && h("ul", { class: "advice" }, explanation.advice.map((line) => h("li", {}, line))),
  ];
}

function drawProfile(about) {
  if (!about) return [];
  const stacks = about.stacks.map(([stack, seconds]) => [stack.replace(/[^;]*\(<frozen importlib.*/, "importing modules"), seconds]);
  const own = new Map();
  let all = 0;
  for (const [stack, seconds] of stacks) {
    const last = stack.split(";").at(-1);
    own.set(last, (own.get(last) ?? 0) + seconds);
    all += seconds;
  }
  if (all < PROFILE_S_MIN) return [h("h2", {}, "Profile"), h("p", { class: "note" }, `Your functions have run for less than ${time(PROFILE_S_MIN)}, which is too short for a profile.`)];
  const most = [...own].filter(([, seconds]) => seconds > all / 200).sort((a, b) => b[1] - a[1]).slice(0, 5);
  return [
    h("h2", {}, "Profile", h("small", {}, "each box is a function, with its callees below it; the width shows the time spent")), flame(stacks, about.wide),
    h("table", { class: "next" }, most.map(([name, seconds]) => h("tr", {}, h("td", { class: "n" }, `${Math.round((100 * seconds) / all)} %`), h("td", { class: "wide" }, user(name))))),
  ];
}

function drawCounters(about) {
  return about && [
    h("h2", {}, "Counters", about.state !== "done" && h("small", {}, "from finished tasks only, so they lag behind the records read", asOf(about.at))),
    h("table", {}, about.counters.map(([name, value]) => h("tr", {}, h("td", { class: "wide" }, user(name)), h("td", { class: "n" }, count(value))))),
  ];
}

function drawRuns(about) {
  if (!about) return [];
  const most = Math.max(about.time_s, ...about.runs.map((run) => run.time_s));
  return [
    h("h2", {}, "Other runs with the same name"),
    h("div", { class: "scroll" }, h("table", {}, about.runs.map((run) => h("tr", {},
      h("td", { class: "one" }, h("a", { href: `#/job/${run.id}` }, clock(run.ended_at_s))), h("td", {}, state(run.state)),
      h("td", { class: "n" }, time(run.time_s)), h("td", { class: "wide" }, h("div", { class: "took" }, h("i", { "--part": run.time_s / most }))),
      h("td", { class: "one" }, h("a", { href: `#/compare/${about.id}/${run.id}` }, "compare")))))),
  ];
}

/** Build the section for the tasks' printed lines, which are fetched when the user expands it. */
function prints(id) {
  const lines = h("pre", { class: "prints" });
  const note = h("p", { class: "note" });
  const show = part(lines, (told) => told.lines.map(([task, node, text]) => h("span", { title: node }, h("i", {}, task), user(text), "\n")));
  let end = () => {};
  return h("section", { class: "card" }, h("details", { ontoggle: (event) => {
    end();
    if (!event.target.open) return;
    end = follow(`prints/${id}`, 2, ({ values, problem }) => {
      if (!event.target.isConnected) return end();
      if (values) {
        const atEnd = lines.scrollTop + lines.clientHeight > lines.scrollHeight - 30;
        show({ lines: values.lines });
        if (atEnd) lines.scrollTop = lines.scrollHeight;
      }
      note.textContent = problem || [!values.lines.length && "No output yet, or it is no longer stored.", values.before > 0 && `${many(values.before, "earlier line")} not shown. To see all output: ${values.rest}`, values.silent?.length > 0 && `No response from ${values.silent.join(", ")}`].filter(Boolean).join(" ");
    });
  } }, h("summary", {}, "Task output"), note, lines));
}

/** Show two jobs side by side. */
export function compareView(main, one, other, told) {
  const sides = [h("div", { class: "stack" }), h("div", { class: "stack" })];
  main.replaceChildren(h("div", { class: "columns" }, sides));
  document.title = "Compare runs · map-reduce";
  const scale = { most: 0, views: [] };
  const ends = [jobView(sides[0], one, told, scale), jobView(sides[1], other, told, scale)];
  return () => ends.forEach((end) => end());
}

/** Render a user's string, truncated to two lines until it is activated. ``expanded`` keeps the keys of such strings across redraws. */
function clipped(text, key, expanded) {
  const expand = () => {
    expanded.add(key);
    element.classList.remove("clipped");
    element.setAttribute("aria-expanded", "true");
  };
  const element = h("span", { class: "clipped", role: "button", tabindex: 0, "aria-expanded": "false", "data-key": key, onclick: expand, onkeydown: (event) => {
    if (event.key !== "Enter" && event.key !== " ") return;
    event.preventDefault();
    expand();
  } }, user(text));
  if (expanded.has(key)) expand();
  return element;
}

function drawSkipped(about, expanded) {
  if (!about) return [];
  const shown = about.first.slice(0, SKIPPED_SHOWN_MAX);
  return [
    h("h2", {}, "Skipped", h("small", {}, about.total === 1 ? "1 bad record or key" : `${count(about.total)} bad records or keys`, about.state !== "done" && ", in finished tasks")),
    shown.length > 0 && table([["record", "text half"], ["error", "text half"]], shown.map(([where, record, error]) => {
      const cell = (name, text) => clipped(text, `${name} ${where}`, expanded);
      return [[cell("where", where), record && h("small", {}, h("code", {}, cell("record", record)))], cell("error", error)];
    })),
    about.total > shown.length && h("p", { class: "note next" }, `${count(about.total - shown.length)} more are not shown. `, h("code", {}, "job.bad_records()"), " returns all of them."),
  ];
}
