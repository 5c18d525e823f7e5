/* The dashboard asks its server once a second while it is visible, and draws what it gets. The
 * server is gradfoldd, or `gradfoldctl dashboard` for several of them.
 *
 *   #       all jobs         from v1/jobs
 *   #NAME   one job, live    from v1/jobs, v1/jobs/NAME and v1/jobs/NAME/rounds
 *
 * All names and messages are set as text, never as markup. */
"use strict";

const POLL_MS = 1000;
const ANSWER_MS = 5000;  // a server that takes longer does not answer
const ROUNDS_MAX = 2000; // that the dashboard remembers; more are thinned
const ABSENT_MAX = 3;    // members that are shown although they are gone
const EVENTS_MAX = 50;   // on the dashboard
const SCALARS_MAX = 20;  // each has a chart
const WORKERS_MAX = 256; // each has a line in the charts
const WEIGHT = "weight"; // the scalar that tells a worker's weight in means
const LANE_ROUNDS = 120; // at most; on a phone, there are fewer
const LATE_SECONDS = 2;  // a worker that is later than this, and than usual, is an event
const PALETTE = ["#2f6fde", "#d98a14", "#2b9a66", "#b04fc4", "#1c9ab0"]; // of parameters

const theme = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

async function get(path) {
  // fetch() refuses a relative path if the page's address has a password.
  const url = new URL(path, location.origin + location.pathname).href;
  const response = await fetch(url, {cache: "no-store", signal: AbortSignal.timeout(ANSWER_MS)});
  if (response.status === 401)
    throw new Error("the token is refused. Load the page again to enter another one");
  const answer = await response.json();
  if (!response.ok)
    throw new Error(answer.error.message);
  return answer;
}

let problems = []; // of servers that do not answer, while others do
let members = [];  // the machines that run a server for the job

async function getJobs() {
  const answer = await get("v1/jobs");
  problems = answer.errors ?? [];
  members = answer.members ?? [];
  return answer;
}

/* A browser would remove "." and ".." from a path. */
const jobPath = (name) => `v1/jobs/${/^\.+$/.test(name) ? "~" : ""}${encodeURIComponent(name)}`;

/* -- Words -- */

function timeText(seconds) {
  if (seconds < 0.0995)
    return `${(seconds * 1000).toPrecision(2)} ms`;
  if (seconds < 99.5)
    return `${seconds.toPrecision(2)} s`;
  if (seconds < 100 * 60)
    return `${Math.round(seconds / 60)} min`;
  const hours = Math.round(seconds / 3600);
  return hours < 48 ? `${hours} h` : `${Math.round(hours / 24)} days`;
}

function whenText(date, options = {second: "2-digit"}) {
  const isToday = date.toDateString() === new Date().toDateString();
  const day = isToday ? {} : {day: "numeric", month: "short"};
  const time = {hour: "2-digit", minute: "2-digit", hourCycle: "h23", ...options};
  return date.toLocaleString([], {...day, ...time});
}

const endText = (job) => whenText(new Date(Date.now() + job.remaining_ms), {});

function bytesText(bytes) {
  const units = ["bytes", "KiB", "MiB", "GiB", "TiB"];
  let i = 0;
  for (; bytes >= 1000 && i < units.length - 1; i++)
    bytes /= 1024;
  return `${i === 0 ? bytes : bytes.toPrecision(3)} ${units[i]}`;
}

const numberText = (x) => x === null || x === undefined ? "–" : String(Number(x.toPrecision(4)));

/* The numbers beside a chart have little room. Each has the digits that tell it from the next. */
function axisText(y, granularity, options, graph) {
  const [low, high] = graph.yAxisRange();
  const needed = Math.ceil(Math.log10(Math.abs(y) / (high - low) * 10)) + 1;
  const digits = Math.min(Math.max(needed || 0, 3), 7);
  if (y !== 0 && (Math.abs(y) < 0.001 || Math.abs(y) >= 1e15))
    return Number(y.toPrecision(digits)).toExponential();
  return y.toLocaleString("en", {notation: "compact", maximumSignificantDigits: digits});
}

/* Python's client of 0.19 gave no names, and stored each other byte of a key as "_" and two digits.
 * Only whole characters beyond ASCII are decoded, because "layer_10" is a name as people write it. */
function nodeText(name) {
  const more = "_[89ab][0-9a-f]";
  const character = `_[cd][0-9a-f]${more}|_e[0-9a-f](${more}){2}|_f[0-4](${more}){3}`;
  return name.replace(new RegExp(character, "g"), (bytes) => {
    try {
      return decodeURIComponent(bytes.replaceAll("_", "%"));
    } catch {
      return bytes;
    }
  });
}

/* Returns a function that tells what the user calls a node, or the tensor of which it is a slice. */
function givenNames(spec) {
  let given = new Map();
  try {
    given = new Map(Object.entries(JSON.parse(spec.given_names ?? "{}")));
  } catch { // the server does not check what a program in C has given
  }
  return ({id, name}) => {
    const whole = name.replace(/\.\.slice-\d+$/, "");
    return String(given.get(whole) ?? (nodeText(whole) || `node ${id}`));
  };
}

const roundsText = (n) => `${n.toLocaleString("en")} ${n === 1 ? "round" : "rounds"}`;

const countText = (n) => n === undefined ? "–" : n.toLocaleString("en");

const progressText = (job) =>
  countText(job.step) + (job.planned_steps ? ` of ${countText(job.planned_steps)}` : "");

const lossOf = (job) => job.loss_is_non_finite ? NaN : job.loss;

function totalText(job) {
  if (job.elastic)
    return `step ${progressText(job)}` +
      (lossOf(job) === null ? "" : `, loss ${numberText(lossOf(job))}`);
  return job.version === undefined ? roundsText(job.open_round)
    : `version ${countText(job.version)}`;
}

/* The servers that a spread job lacks. Only gradfoldctl knows them, if it was given enough servers. */
function absentServers({spread}) {
  const absent = spread?.servers_without_share ?? [];
  return absent.length >= spread?.servers - spread?.shares.length ? absent : [];
}

/* A job that lacks a server waits, whatever its other servers say. */
const lacksServer = (job) => absentServers(job).length > 0 && job.state !== "finished";
const stateOf = (job) => lacksServer(job) ? "waiting" : job.state;

const absenceText = ({address, answers}) =>
  `${address} ${answers ? "has no share of the job" : "does not answer"}`;

const isRestored = (job) => job.restored_round !== undefined;

const stateClass = (state) => state.replaceAll(" ", "-");

function workersText(workers) {
  const shown = workers.slice(0, 5).join(", ") + (workers.length > 5 ? " …" : "");
  return `${workers.length === 1 ? "worker" : "workers"} ${shown}`;
}

/* What a job does, and since when. missing: the workers it waits for, if they are known. */
function sentence(job, missing) {
  const time = timeText(job.state_ms / 1000);
  if (lacksServer(job))
    return [`waits for a server: ${absentServers(job).map(absenceText).join(", ")}`, ""];
  if (job.internal && !job.elastic) // the workers have not found each other yet
    return ["waits for workers to join", ""];
  if (job.elastic && job.state === "waiting") // any worker may compute what is missing
    return ["no progress", `for ${time}`];
  const other = job.waiting_parts?.[0];
  if (other && ["idle", "no workers"].includes(job.state))
    return [`part ${other.part} waits for ${workersText(other.missing_workers)}`, ""];
  const isUnvisited = job.worker_counts && sum(Object.values(job.worker_counts)) === 0;
  if (job.state === "no workers" && isRestored(job) && isUnvisited)
    return ["no workers yet", `since the restart ${timeText(job.age_ms / 1000)} ago`];
  switch (job.state) {
  case "waiting": return [`waits for ${missing ? workersText(missing) : "workers"}`, `for ${time}`];
  case "no workers": return ["no workers", `for ${time}`];
  case "finished": return ["finished", `${time} ago`];
  case "shard": return [`the coordinator is ${job.coordinator ?? "a different server"}`, ""];
  case "running": return ["running", job.remaining_ms ? `until about ${endText(job)}` : ""];
  case "idle": return ["no push yet", ""];
  default: return [job.state, ""];
  }
}

/* Says how much of a spread job the page shows. Returns "" for any other job. */
function spreadText({spread}) {
  if (!spread)
    return "";
  const {shares, servers, slowest = {}} = spread;
  if (shares.length < servers)
    return `only ${shares.length === 1 ? "share" : "shares"} ${shares.join(", ")} of ${servers}`;
  const slow = !slowest.is_slow ? ""
    : `, the slowest is ${slowest.server}: workers wait ${timeText(slowest.wait_ms / 1000)} for it`;
  return `spread over ${servers} ${servers === 1 ? "server" : "servers"}${slow}`;
}

/* print_disk() of gradfoldctl has the same words. */
const diskText = ({server, used_bytes: used, size_bytes: size}) =>
  `the disk${server ? ` of ${server}` : ""} has ${bytesText(used)} of ${bytesText(size)} in use`;

/* Returns a sentence for each table and disk that is nearly full. */
const shortagesOf = ({full_tables: tables = [], disks = []}) =>
  [...tables, ...disks.filter((disk) => disk.is_nearly_full).map(diskText)];

function exportText(job) {
  if (job.export_age_ms !== undefined)
    return `the last export was ${timeText(job.export_age_ms / 1000)} ago`;
  return isRestored(job) ? "no export since the restart" : "no export yet";
}

const lrText = ({lr, lowest_lr: lowest}) =>
  lowest < lr ? `${numberText(lowest)} to ${numberText(lr)}` : numberText(lr);

/* What a worker of a plain job does. open: the job's open round */
function workerText({worker, state}, job, open) {
  const words = {active: "computes", idle: "idle", lost: "lost", left: "has left",
                 "not seen": isRestored(job) ? "not seen since the restart" : "not seen yet"};
  const isPresent = state === "active" || state === "idle";
  if (job.state === "waiting" && open.missing.has(worker))
    return isPresent ? "missing" : `missing, ${words[state]}`;
  return isPresent && open.final.has(worker) ? "has pushed" : words[state];
}

/* Returns a sentence for each problem of a job. */
function problemsOf(job) {
  const {reason, deaths, refusal, skipped_microbatches: skipped} = job;
  const sentences = [job.damage, reason, ...job.warnings ?? [], ...shortagesOf(job)]
    .filter(Boolean);
  if (job.overflowed_node !== undefined)
    sentences.push(`the weights of node ${job.overflowed_node} have overflowed`);
  for (const why of job.excluded_servers ?? [])
    sentences.push(`a server is excluded: ${why}`);
  if (deaths)
    sentences.push(`${deaths.workers} ${deaths.workers === 1 ? "worker was" : "workers were"} ` +
                   `lost in micro-batch ${deaths.microbatch} of step ${deaths.step}`);
  if (skipped > 0)
    sentences.push(`${countText(skipped)} ` +
      `${skipped === 1 ? "micro-batch was" : "micro-batches were"} skipped with the weight 0`);
  if (refusal)
    sentences.push(`last refusal, ${timeText(refusal.age_ms / 1000)} ago: ${refusal.message}`);
  return sentences;
}

/* Describes the weights, the servers, the checkpoints and the repeated work of a job. */
function factsOf(job) {
  const saved = (where, step, ms) => step !== undefined &&
    `${where}: step ${countText(step)}${ms === undefined ? "" : `, ${timeText(ms / 1000)} old`}`;
  const isPartial = job.spread?.shares.length < job.spread?.servers;
  const fill = (disk) => disk.used_bytes / disk.size_bytes;
  const fullest = job.disks?.toSorted((a, b) => fill(b) - fill(a))[0];
  return [
    job.version !== undefined &&
      `holds version ${countText(job.version)} of its weights, ${bytesText(job.weights_bytes)}`,
    job.version !== undefined && exportText(job),
    fullest && diskText(fullest),
    spreadText(job) + (isPartial ? `; the charts show share ${job.number}` : ""),
    isPartial && absentServers(job).length === 0 &&
      "`gradfoldctl dashboard` with all its servers shows the whole job",
    saved("checkpoint", job.checkpoint_step, job.checkpoint_age_ms),
    saved("checkpoint folder", job.folder_step, job.folder_age_ms),
    job.coordinator && `coordinator: ${job.coordinator}`,
    job.reassigned_microbatches &&
      `micro-batches assigned again: ${countText(job.reassigned_microbatches)}`,
  ].filter(Boolean).join(" · ");
}

/* Returns a stacked bar and its legend, for the step times of a job or a worker. */
function phaseElements({phase_us: phases = {}, step_us: total}) {
  const bar = element("div", {className: "bar", role: "img"});
  const legend = element("p", {className: "quiet keys"});
  for (const [name, us] of Object.entries(phases)) {
    const className = `phase-${name}`, percent = 100 * us / total;
    bar.appendChild(element("span", {className})).style.width = `${percent}%`;
    legend.append(element("span", {className}, `${name} ${Math.round(percent)}% `));
  }
  bar.title = bar.ariaLabel = legend.textContent || "not measured yet";
  return [bar, legend];
}

/* The cells of a live worker of an elastic job. */
function liveWorkerCells(worker) {
  const task = worker.microbatch === undefined ? "" : ` micro-batch ${worker.microbatch}`;
  const activity = worker.activity +
    (worker.unresponsive ? `, unresponsive for ${timeText(worker.silent_ms / 1000)}` : task);
  return [worker.name, countText(worker.step), countText(worker.microbatches),
          countText(worker.microbatches_before),
          (worker.microbatch_us > 0 ? timeText(worker.microbatch_us / 1e6) : "–") +
            (worker.slowdown ? `, ${worker.slowdown} times slower` : ""),
          phaseElements(worker)[0], activity];
}

/* -- Elements -- */

function element(tag, properties = {}, ...children) {
  const e = Object.assign(document.createElement(tag), properties);
  e.append(...children);
  return e;
}

const part = (view, name) => view.querySelector(`[data-is="${name}"]`);

function setText(e, text) {
  if (e.textContent !== text) // a screen reader would read it again
    e.textContent = text;
}

const tableRow = ([name, ...cells], className = "") =>
  element("tr", {className}, element("th", {scope: "row"}, name),
          ...cells.map((cell) => element("td", {}, cell)));

function show(template) {
  const view = document.getElementById("view");
  view.replaceChildren(document.getElementById(template).content.cloneNode(true));
  return view;
}

/* -- Charts -- */

/* The dashboard has its own legends. That of dygraphs needs styles that the Content-Security-Policy
 * forbids. */
Dygraph.PLUGINS = Dygraph.PLUGINS.filter((plugin) => plugin !== Dygraph.Plugins.Legend);

const AXES = {x: {drawGrid: false, pixelsPerLabel: 100},
              y: {axisLabelWidth: 58, axisLabelFormatter: axisText}};

/* A chart of lines over time or steps. Each line has a name, a colour and a width.
 * options: of dygraphs */
class Chart {
  constructor(parent, title, options) {
    this.plot = element("div", {className: "plot", ariaHidden: "true"});
    this.image = element("div", {role: "img"}, this.plot); // for screen readers
    this.title = title;
    this.legend = element("p");
    this.options = options;
    parent.append(element("section", {className: "chart"}, element("h2", {}, title), this.image,
                          this.legend));
    // dygraphs follows only the window's size, but a cell also shrinks when it gets a neighbour.
    new ResizeObserver(() => this.graph?.resize()).observe(this.plot);
  }

  /* rows: [Date or step, value of each line …]; at least one */
  update(lines, rows) {
    Object.assign(this, {lines, rows});
    const names = JSON.stringify(lines);
    const labels = ["", ...lines.map((line, i) => String(i))]; // names may repeat
    if (this.names !== names) {
      this.close();
      this.names = names;
      this.graph = new Dygraph(this.plot, rows, {
        labels,
        connectSeparatedPoints: true,
        gridLineColor: theme("--line"),
        axisLineColor: theme("--line"),
        highlightCircleSize: 3,
        axes: AXES,
        drawGapEdgePoints: true,
        highlightCallback: (event, x, points, i) => this.point(this.lines, this.rows[i]),
        unhighlightCallback: () => this.point(),
        series: Object.fromEntries(lines.map((line, i) =>
          [i, {color: line.color, strokeWidth: line.width}])),
        ...this.options,
      });
    } else {
      this.graph.updateOptions({file: rows});
    }
    this.describe();
    this.image.ariaLabel = `${this.title}, ${rows.length} rounds: ${this.legend.innerText}`;
  }

  /* The row under the pointer stays in the legend while new rows arrive. */
  point(lines, row) {
    this.pointed = row && {lines, row};
    this.describe();
  }

  /* Names the lines with their values. Thin lines have one name together. */
  describe() {
    const {lines, row} = this.pointed ?? {lines: this.lines, row: this.rows.at(-1)};
    const words = lines.flatMap((line, i) => {
      const name = element("b", {}, line.name);
      name.style.setProperty("--line-color", line.color);
      const value = (this.pointed ? row : this.rows.findLast((r) => r[i + 1] !== null))?.[i + 1];
      return line.width > 1 ? element("span", {}, name, ` ${numberText(value)}`) : [];
    });
    if (words.length < lines.length)
      words.push(element("span", {}, "grey: each worker"));
    if (this.pointed)
      words.unshift(element("span", {}, row.where ?? `step ${countText(row[0])}`));
    this.legend.replaceChildren(...words);
  }

  close() {
    if (this.graph)
      this.graph.destroy();
    this.graph = null;
  }
}

const LOGARITHMIC = {logscale: true, drawGrid: false};

const stepLabel = (x) => Number.isInteger(x) ? countText(x) : "";
const OVER_STEPS = {
  axes: {...AXES, x: {...AXES.x, pixelsPerLabel: 70, axisLabelFormatter: stepLabel}}};

/* Returns a row for a chart over time. */
function timeRow(round, values) {
  const date = new Date(round.time * 1000);
  const unit = "loss" in round ? "step" : "round";
  const where = `${unit} ${countText(round.round)}, ${whenText(date)}`;
  return Object.assign([date, ...values], {where});
}

/* Returns the rows [step, value] that have a value. A job that resumes from a checkpoint repeats
 * steps. They replace the lost ones, because the line would otherwise run backwards. */
function stepRows(all) {
  const rows = [];
  for (const [step, value] of all) {
    while (rows.length > 0 && rows.at(-1)[0] >= step)
      rows.pop();
    if (value !== null)
      rows.push([step, value]);
  }
  return rows;
}

/* JSON has null for NaN and infinity. Charts draw NaN as a gap, and bridge null. */
const scalarIn = (scalars, name) => Object.hasOwn(scalars, name) ? scalars[name] ?? NaN : null;

/* Keeps the rounds of the lanes, and at most half of the others, evenly spaced. */
function thin(rounds) {
  const distances = rounds.map((round, i) => Math.max(round.round - rounds[i - 1]?.round || 1, 1));
  const spacing = 2 * sum(distances) / rounds.length;
  let sinceKept = spacing;
  return rounds.filter((round, i) => {
    sinceKept += distances[i];
    const isKept = sinceKept >= spacing || i >= rounds.length - LANE_ROUNDS;
    sinceKept = isKept ? 0 : sinceKept;
    return isKept;
  });
}

/* The lower of two, because trouble makes a worker later and its gradients larger. */
function median(values) {
  const sorted = values.filter((x) => x !== null).sort((a, b) => a - b);
  return sorted.length > 0 ? sorted[Math.floor((sorted.length - 1) / 2)] : 0;
}

const ascending = (numbers) => [...new Set(numbers)].sort((a, b) => a - b);

const sum = (values) => values.reduce((a, b) => a + b, 0);

/* weights: the weight of each value; null: the usual weight */
function mean(values, weights = []) {
  const usual = sum(weights) / weights.filter((x) => x !== null).length || 1;
  const known = values.map((value, i) => ({value, weight: weights[i] ?? usual}))
    .filter(({value}) => value !== null);
  const total = sum(known.map(({weight}) => weight));
  return total > 0 ? sum(known.map(({value, weight}) => value * weight)) / total : null;
}

/* -- One job -- */

class JobView {
  constructor(name) {
    this.name = name;
    this.last = 1; // the id of the newest entry. With 0, a job without entries is an error
    this.rounds = [];
    this.workers = [];
    this.number = Infinity; // of the main part: no part on any server has a lower number
    this.charts = new Map();
    this.scalars = new Set();
    this.eventKeys = new Set(); // of the events that the status of an elastic job has listed
    this.part = null; // whose nodes are known
    this.names = []; // of the nodes
    this.shareNorms = new Map(); // of a spread job: for each worker, its last norm on each share
    this.view = show("job");
    this.view.querySelector("h1").textContent = name;
    document.title = `${name} – gradfold`;
  }

  async update(job, {only}) {
    const before = this.drawn;
    let news;
    const {name} = this;
    if (only && !(only.endsWith("*") ? name.startsWith(only.slice(0, -1)) : name === only))
      return this.drawState("", onlyText(only));
    if (!/^[\w.-]{1,255}$/.test(name))
      return this.drawState("", "no job can have this name");
    this.job = job ?? this.job; // a deleted job keeps its charts
    do {
      news = await get(`${jobPath(this.name)}/rounds?after=${this.last}`);
      this.drawEvents(this.take(news));
    } while (news.more);
    setText(part(this.view, "notice"), job?.notice ?? "");
    setText(part(this.view, "problems"), job ? problemsOf(job).join("\n") : "");
    setText(part(this.view, "facts"), job ? factsOf(job) : "");
    part(this.view, "rest").hidden = job?.state === "shard" ||
      ((!job || (job.internal && !job.elastic)) && this.rounds.length === 0);
    if (job)
      await this.drawJob();
    else
      this.drawAbsence();
    this.metrics = job?.metrics;
    this.drawn = `${this.rounds.at(-1)?.id} ${this.metrics?.step}`;
    if (this.drawn !== before && this.rounds.length > 0)
      this.drawCharts();
    const seconds = roundSeconds(this.rounds.slice(-20));
    const isRunning = job && stateOf(job) === "running" && seconds > 0;
    setText(part(this.view, "seconds"), seconds >= 0 ? timeText(seconds) : "–");
    setText(part(this.view, "rate"), isRunning ? countText(+(60 / seconds).toPrecision(2)) : "–");
  }

  /* Returns the events: what the server has noted, and what the rounds show. */
  take(news) {
    this.last = news.last;
    this.number = Math.min(this.number, ...news.rounds.map((round) => round.number));
    const isMain = (entry) => entry.number <= this.number;
    this.rounds = this.rounds.filter(isMain);
    if (this.job?.spread)
      this.joinNorms(news.rounds, this.job.spread.shares.length);
    const events = news.events
      .filter((event) => event.event !== "workers missing" || isMain(event))
      .map((event) => ({time: event.time, text: `${event.event}: ${event.detail}`}));
    const byId = (a, b) => a.id - b.id; // after a failover, several servers have rounds
    for (const round of news.rounds.filter(isMain).sort(byId)) {
      round.of = new Map(round.workers.map((worker) => [worker.worker, worker]));
      if (this.rounds.length > 0)
        events.push(...changes(this.rounds.at(-1), round));
      this.rounds.push(round);
    }
    this.rounds.sort(byId);
    while (this.rounds.length > ROUNDS_MAX)
      this.rounds = thin(this.rounds);
    const all = [...this.workers, ...news.rounds.flatMap((round) => [...round.of?.keys() ?? []])];
    this.workers = ascending(all).slice(0, WORKERS_MAX);
    return events.sort((a, b) => a.time - b.time);
  }

  /* Gives each worker the norm of its whole gradient. The shares keep different rounds, so the last
   * norm of a share stands for one that it has not kept. An unknown norm is undefined, because
   * null means NaN. */
  joinNorms(rounds, nShares) {
    for (const round of rounds.toSorted((a, b) => a.round - b.round || b.number - a.number))
      for (const entry of round.workers.filter(({norm}) => norm !== null)) {
        const norms = this.shareNorms.get(entry.worker) ?? new Map();
        this.shareNorms.set(entry.worker, norms.set(round.number, entry.norm));
        entry.norm = norms.size >= nShares ? Math.hypot(...norms.values()) : undefined;
      }
  }

  /* What `choose` returns for each worker of the round, or null. */
  ofWorkers(round, choose) {
    return this.workers.map((worker) => {
      const value = round.of.has(worker) ? choose(round.of.get(worker)) : null;
      return value === undefined ? null : value;
    });
  }

  drawState(state, what, since = "") {
    this.view.querySelector(".state").className = `state ${stateClass(state)}`;
    setText(part(this.view, "state"), what);
    setText(part(this.view, "since"), since);
  }

  drawAbsence() {
    this.drawState("", problems.length > 0 ? "its server may be one that does not answer"
      : "there is no such job on the server");
    for (const name of ["workers", "tables", "machines", "outlook"])
      part(this.view, name).hidden = true;
    setText(part(this.view, "live-count"), "–");
  }

  async drawJob() {
    const path = jobPath(this.name);
    const job = await get(`${path}?nodes=0`);
    if (job.state === "deleted")
      return this.drawAbsence();
    if (this.part !== job.part) {
      const {spec} = await get(`${path}?nodes=512`);
      this.givenName = givenNames(spec);
      this.names = spec.nodes.map((node) => this.givenName(node));
    }
    this.part = job.part;
    const open = job.rounds.at(-1);
    this.drawState(stateOf(job), ...sentence(job, open.missing_workers));
    const [title, figure] = job.elastic ? ["step", progressText(job)]
      : job.weights_bytes !== undefined ? ["version", countText(job.version)]
      : ["rounds since the start", countText(open.round)];
    setText(part(this.view, "rounds-name"), title);
    setText(part(this.view, "rounds"), figure);
    const bytes = job.pushed_bytes ?? (job.spread ? undefined : this.rounds.at(-1)?.bytes);
    setText(part(this.view, "bytes"), bytes === undefined ? "–" : bytesText(bytes));
    setText(part(this.view, "lr"), lrText(job));
    part(this.view, "lr").parentNode.hidden = job.lr === undefined;
    part(this.view, "outlook").hidden = !job.advice;
    for (const e of this.view.querySelectorAll("[data-plain]"))
      e.hidden = Boolean(job.elastic);
    for (const e of this.view.querySelectorAll("[data-elastic]"))
      e.hidden = !job.elastic;
    if (job.elastic)
      this.drawTraining(job);
    this.drawWorkers(job, job.worker_states ?? [], open);
    this.drawTables(job.tables ?? []);
  }

  drawTables(tables) {
    const section = part(this.view, "tables");
    section.hidden = tables.length === 0;
    section.querySelector("tbody").replaceChildren(...tables.map((table) => tableRow(
      [this.givenName(table), countText(table.rows), countText(table.capacity),
       table.capacity ? `${Math.floor(100 * table.rows / table.capacity)}%` : "–"])));
  }

  drawTraining(job) {
    const open = job.open_microbatches.length;
    setText(part(this.view, "loss"), numberText(lossOf(job)));
    setText(part(this.view, "step-time"), job.step_us ? timeText(job.step_us / 1e6) : "–");
    setText(part(this.view, "remaining"),
            job.remaining_ms ? timeText(job.remaining_ms / 1000) : "–");
    setText(part(this.view, "advice"), job.advice ?? "");
    part(this.view, "phases").replaceChildren(...phaseElements(job));
    for (const {id, event, detail, age_ms: age} of job.events) {
      const text = `${event}: ${detail}`;
      if (!this.eventKeys.has(id + text))
        this.drawEvents([{time: (Date.now() - age) / 1000, text}]);
      this.eventKeys.add(id + text);
    }
    setText(part(this.view, "live-count"), countText(job.live_workers));
    setText(part(this.view, "open"), open === 0 ? ""
      : `Step ${countText(job.step)} lacks ${open} of ${job.microbatches} micro-batches.`);
    part(this.view, "live").parentNode.hidden = job.workers.length === 0;
    part(this.view, "no-live").hidden = job.workers.length > 0;
    part(this.view, "live").replaceChildren(...job.workers.map((worker) => tableRow(
      liveWorkerCells(worker), worker.unresponsive ? "alarm" : worker.slowdown ? "slow" : "")));
  }

  drawCharts() {
    this.drawMetrics();
    this.drawScalars();
    this.drawHealth();
  }

  chart(where, title, options = {}) {
    const key = `${where} ${options === OVER_STEPS} ${title}`;
    if (!this.charts.has(key))
      this.charts.set(key, new Chart(part(this.view, where), title, options));
    return this.charts.get(key);
  }

  /* Grey lines for all workers but those that stand out. */
  workerLines(isOdd = () => false) {
    const usual = {color: theme("--grey"), width: 1}, odd = {color: theme("--bad"), width: 2};
    return this.workers.map((worker) => (
      {name: `worker ${worker}`, ...(isOdd(worker) ? odd : usual)}));
  }

  scalarOf(round, name) {
    return this.ofWorkers(round, (worker) => scalarIn(worker.scalars, name));
  }

  /* Of an elastic job. The metrics of a step arrive later than its loss. */
  drawMetrics() {
    const draw = (title, rows) => rows.length > 0 && this.chart("scalars", title, OVER_STEPS)
      .update([{name: "mean", color: theme("--accent"), width: 2}], rows);
    draw("Loss at each step", stepRows(this.rounds.map((round) =>
      [round.round, round.non_finite ? NaN : round.loss ?? null])));
    const reports = [...this.rounds.map((round) => round.metrics), this.metrics].filter(Boolean);
    const names = new Set(reports.flatMap((report) => Object.keys(report.scalars)));
    for (const name of [...names].slice(0, SCALARS_MAX))
      draw(name, stepRows(reports.map(({step, scalars}) => [step, scalarIn(scalars, name)])));
  }

  /* Of a plain job. They are drawn over time, because each part counts its rounds from 0. */
  drawScalars() {
    for (const worker of this.rounds.flatMap((round) => round.workers))
      for (const name of Object.keys(worker.scalars))
        if (this.scalars.size < SCALARS_MAX)
          this.scalars.add(name);
    for (const name of this.scalars) {
      const rows = this.rounds.map((round) => {
        const values = this.scalarOf(round, name);
        const weights = name === WEIGHT ? [] : this.scalarOf(round, WEIGHT);
        return timeRow(round, [...values, mean(values, weights)]);
      });
      this.chart("scalars", name).update(
        [...this.workerLines(), {name: "mean", color: theme("--accent"), width: 2}], rows);
    }
  }

  drawHealth() {
    // The nodes of an elastic job are slices, of which a server has only some: no norms are shown.
    const isElastic = "loss" in this.rounds.at(-1);
    const [where, title] = isElastic ? ["scalars", "Time a step"] : ["health", "Time a round"];
    this.chart(where, title, {stepPlot: true}).update(
      [{name: "seconds", color: theme("--accent"), width: 2}],
      this.rounds.map((round) => timeRow(round, [round.seconds])));
    const measured = this.rounds.filter((round) => round.norms.length > 0);
    if (measured.length > 0 && !isElastic) {
      this.drawWorkerNorms(measured);
      this.drawNodes(measured);
    }
  }

  /* Of fast rounds, only some have norms. */
  drawWorkerNorms(rounds) {
    const recent = rounds.slice(-LANE_ROUNDS).flatMap((round) => round.workers)
      .filter(({norm}) => norm !== undefined);
    const norms = new Map(recent.map(({worker, norm}) => [worker, norm])); // the last of each
    const usual = median([...norms.values()]);
    const isOdd = (worker) => norms.get(worker) > 3 * usual || norms.get(worker) < usual / 3;
    if (recent.some((worker) => worker.norm > 0))
      this.chart("health", "Gradient norm of each worker", LOGARITHMIC).update(
        this.workerLines(isOdd),
        rounds.map((round) => timeRow(round, this.ofWorkers(round, ({norm}) => norm || null))));
  }

  /* The tensors with the largest sums. A share can have several slices of one. */
  drawNodes(rounds) {
    const normOf = (round, ids) => Math.hypot(...ids.map((id) => round.norms[id]));
    const last = rounds.at(-1);
    if (!this.largest?.length) { // all may have been 0 so far
      const tensors = Map.groupBy(last.norms.keys(), (id) => this.names[id] ?? `node ${id}`);
      this.largest = [...tensors].map(([name, ids]) => ({name, ids, norm: normOf(last, ids)}))
        .filter(({norm}) => norm > 0).sort((a, b) => b.norm - a.norm).slice(0, PALETTE.length);
    }
    if (this.largest.length === 0)
      return;
    const where = this.job?.spread?.servers > 1 ? ` in share ${last.number}` : "";
    this.chart("health", `Norm of the summed gradient${where}`, LOGARITHMIC).update(
      this.largest.map(({name}, i) => ({name, color: PALETTE[i], width: 1.5})),
      rounds.map((round) => timeRow(round, this.largest.map(({ids}) => normOf(round, ids) || null))));
  }

  /* Only the lanes come from the history. With a quorum of 1, a round has one worker, and no lane. */
  drawWorkers(job, workers, round) {
    const section = part(this.view, "workers"), body = section.querySelector("tbody");
    const hasLanes = job.spec.quorum > 1 || job.spec.world_size === 1;
    section.hidden = workers.length === 0;
    section.classList.toggle("without-lanes", !hasLanes);
    section.classList.toggle("without-ages", job.weights_bytes === undefined);
    while (body.rows.length > workers.length)
      body.lastChild.remove();
    while (body.rows.length < workers.length)
      body.append(element("tr", {}, element("th", {scope: "row"}),
                          element("td", {className: "lane"}, element("canvas", {role: "img"})),
                          element("td", {className: "number"}),
                          element("td", {className: "number age"}), element("td")));
    const rounds = this.rounds.slice(-LANE_ROUNDS), typical = rounds.map(usualArrival);
    const open = {missing: new Set(round.missing_workers), final: new Set(round.final_workers)};
    workers.forEach((worker, i) => {
      const [name, lane, rate, age, state] = body.rows[i].cells;
      const isAwaited = job.state === "waiting" && open.missing.has(worker.worker);
      setText(name, String(worker.worker));
      name.title = worker.host ?? "";
      if (hasLanes)
        drawLane(lane.firstChild, rounds, typical, worker.worker);
      setText(rate, numberText(worker.pushes_per_s && +worker.pushes_per_s.toPrecision(2)));
      setText(age, countText(worker.versions_behind));
      setText(state, workerText(worker, job, open));
      state.className = isAwaited || worker.state === "lost" ? "alarm" : "quiet";
    });
  }

  drawEvents(events) {
    const list = this.view.querySelector(".events");
    for (const {time, text} of events.slice(-EVENTS_MAX))
      list.insertBefore(
        element("li", {time}, element("time", {}, whenText(new Date(time * 1000))),
                element("span", {}, text)),
        [...list.children].find((item) => item.time <= time) ?? null);
    while (list.children.length > EVENTS_MAX)
      list.lastChild.remove();
    part(this.view, "no-events").hidden = list.children.length > 0;
    list.ariaLive = "polite"; // a screen reader reads only later events at once
  }

  close() {
    for (const chart of this.charts.values())
      chart.close();
  }
}

/* The mean time from one round to the next, also across rounds that the history has left out. */
function roundSeconds(rounds) {
  const last = rounds.at(-1);
  const first = rounds.find((round) => round.part === last.part && round.round < last.round);
  return first ? (last.time - first.time) / (last.round - first.round) : last?.seconds;
}

const finalWorkers = (round) =>
  round.workers.filter((worker) => worker.arrival !== null).map((worker) => worker.worker);

const usualArrival = (round) => median(round.workers.map((worker) => worker.arrival));

function lateWorkers(round) {
  const limit = Math.max(LATE_SECONDS, 5 * usualArrival(round));
  return round.workers.filter((worker) => worker.arrival > limit);
}

/* Returns the events between two rounds. */
function changes(before, now) {
  const event = (text) => ({time: now.time, text});
  if (before.part !== now.part)
    return [event(`resumed ${timeText(now.time - before.time)} after an interruption`)];
  const usual = usualArrival(now), lateBefore = lateWorkers(before).map(({worker}) => worker);
  const late = lateWorkers(now).filter(({worker}) => !lateBefore.includes(worker));
  // With a quorum, each round may have other workers.
  const [then, here] = now.quorum ? [[], []] : [finalWorkers(before), finalWorkers(now)];
  const gone = then.filter((worker) => !here.includes(worker));
  const back = here.filter((worker) => !then.includes(worker));
  const repeated = now.workers.filter((worker) => worker.repeats > 0)
    .map((worker) => worker.worker);
  return [
    ...late.map((worker) =>
      event(`waited ${timeText(worker.arrival - usual)} for worker ${worker.worker}`)),
    ...(gone.length > 0 ? [event(`closed a round without ${workersText(gone)}`)] : []),
    ...(back.length > 0 ? [event(`${workersText(back)} joined`)] : []),
    ...(repeated.length > 0
      ? [event(`${workersText(repeated)} repeated a push, which counts once`)] : []),
  ];
}

/* A worker is late if it comes much later than half of the others. Before its first round, a worker
 * is not missing, nor in a round that a quorum has closed. */
function drawLane(canvas, all, typicals, worker) {
  const scale = window.devicePixelRatio || 1;
  const width = Math.round(canvas.clientWidth * scale);
  const height = Math.round(canvas.clientHeight * scale);
  if (canvas.width !== width || canvas.height !== height)
    Object.assign(canvas, {width, height});
  const pen = canvas.getContext("2d");
  const step = Math.max(width / LANE_ROUNDS, 6 * scale);
  const rounds = all.slice(-Math.floor(width / step)), typical = typicals.slice(-rounds.length);
  const colors = {late: theme("--late"), missing: theme("--bad"), "on time": theme("--good")};
  const count = {late: 0, missing: 0, "on time": 0};
  pen.clearRect(0, 0, width, height);
  rounds.forEach((round, i) => {
    const found = round.of.get(worker);
    const isAbsent = !found || found.arrival === null;
    if (round.quorum ? isAbsent : !found && count.late + count["on time"] === 0)
      return;
    const isLate = found && found.arrival - typical[i] > Math.max(0.25 * round.seconds, 0.02);
    const mark = isAbsent ? "missing" : isLate ? "late" : "on time";
    count[mark]++;
    pen.fillStyle = colors[mark];
    pen.globalAlpha = mark === "on time" ? 0.55 : 1;
    pen.fillRect(i * step, 0, step - scale, height);
  });
  canvas.ariaLabel = `of ${rounds.length} rounds, ${count.late} late and ${count.missing} missing`;
}

/* -- All jobs -- */

const GROUPS = [
  ["Need attention", (job) => shortagesOf(job).length > 0 ||
    !["running", "idle", "finished", "shard"].includes(stateOf(job))],
  ["Running", (job) => job.state === "running"],
  ["Not begun", (job) => job.state === "idle"],
  ["Coordinated by another server", (job) => job.state === "shard"],
  ["Finished", () => true],
];

const onlyText = (only) => "This token shows only " +
  (only.endsWith("*") ? `jobs whose names begin with ${only.slice(0, -1)}` : `the job ${only}`);

/* The list is made once, so that it keeps its filter and its place while a job is shown. */
class JobsView {
  constructor() {
    this.view = document.getElementById("jobs").content.firstElementChild.cloneNode(true);
    this.filter = part(this.view, "filter");
    this.filter.addEventListener("input", () => this.draw());
    this.headings = GROUPS.map(([title]) => element("h2", {}, title));
    this.links = new Map(); // by the name of the job
  }

  open() {
    document.getElementById("view").replaceChildren(this.view);
    document.title = "gradfold";
    this.focused?.focus({preventScroll: true});
    scrollTo(0, this.scrollY ?? 0);
    return this;
  }

  async update(_, answer) {
    this.answer = answer;
    this.draw();
  }

  link(job) {
    if (!this.links.has(job.name))
      this.links.set(job.name, element(
        "a", {href: `#${job.name}`}, element("i", {className: "dot"}),
        element("strong", {}, job.name), element("span", {className: "sentence"}),
        element("span", {className: "total"}), element("span", {className: "alarm"})));
    const link = this.links.get(job.name), [, , state, total, warning] = link.children;
    const doing = sentence(job, job.missing_workers).join(" ");
    link.className = stateClass(stateOf(job));
    setText(state, job.spread ? `${doing} · ${spreadText(job)}` : doing);
    setText(total, totalText(job));
    setText(warning, problemsOf(job).join("; "));
    return link;
  }

  draw() {
    const {jobs, address, only} = this.answer, word = this.filter.value.trim().toLowerCase();
    const groups = GROUPS.map(() => []), names = new Set(jobs.map((job) => job.name));
    for (const job of jobs.sort((a, b) => a.name.localeCompare(b.name, "en", {numeric: true}))) {
      const link = this.link(job), group = GROUPS.findIndex(([, has]) => has(job));
      const shown = [this.headings[group], ...link.children].map((e) => e.textContent);
      if ([...shown, stateOf(job)].join(" ").toLowerCase().includes(word))
        groups[group].push(link);
    }
    for (const name of this.links.keys())
      if (!names.has(name))
        this.links.delete(name);
    const rows = groups.flatMap((links, i) => links.length > 0 ? [this.headings[i], ...links] : []);
    const list = this.view.querySelector(".jobs"), focused = document.activeElement;
    if (rows.length !== list.children.length || rows.some((row, i) => row !== list.children[i])) {
      list.replaceChildren(...rows);
      focused.focus({preventScroll: true});
    }
    this.filter.parentNode.hidden = jobs.length === 0;
    part(this.view, "empty").hidden = jobs.length + problems.length > 0 || Boolean(only);
    setText(part(this.view, "note"), jobs.length > 0 && rows.length === 0
      ? "No job matches." : only ? `${onlyText(only)}.` : "");
    for (const e of this.view.querySelectorAll("[data-is=address]"))
      setText(e, address ?? location.host);
  }

  close() {
    Object.assign(this, {focused: document.activeElement, scrollY});
  }
}

/* -- Members -- */

/* print_member() of gradfoldctl has the same words. */
function memberText(member) {
  if (!member.present)
    return `left or lost ${timeText(member.silent_ms / 1000)} ago`;
  const stage = member.stage === "waiting" ? "waiting for members" : member.stage;
  if (member.this_machine)
    return `${stage} (this machine)`;
  if (!member.reached)
    return `${stage}, only as a worker: its server cannot be reached from here`;
  return member.error ? `${stage}, but its server has not answered` : stage;
}

function drawMembers() {
  const section = document.getElementById("members");
  const body = section.querySelector("tbody");
  const absent = members.filter((member) => !member.present)
    .sort((a, b) => a.silent_ms - b.silent_ms);
  const rows = [...members.filter((member) => member.present), ...absent.slice(0, ABSENT_MAX)];
  section.hidden = rows.length === 0;
  while (body.rows.length > rows.length)
    body.lastChild.remove();
  while (body.rows.length < rows.length)
    body.append(element("tr", {}, element("th", {scope: "row"}), element("td")));
  rows.forEach((member, i) => {
    body.rows[i].className = member.present ? "" : "quiet";
    setText(body.rows[i].cells[0], member.address);
    setText(body.rows[i].cells[1], memberText(member));
  });
}

/* -- The dashboard -- */

const jobsView = new JobsView();
let view = null;
let shown = null;
let identity; // of the shown job. A new job with its name gets a new view

function openView(name, job) {
  if (name === shown && (!job || (job.run ?? job.created) === identity))
    return;
  view?.close();
  view = name === "" ? jobsView.open() : new JobView(name);
  if (name !== "" && name !== shown)
    scrollTo(0, 0);
  shown = name;
  identity = job?.run ?? job?.created;
}

function errorText(error) {
  if (error.name === "TimeoutError" || error.name === "AbortError")
    return `no answer within ${timeText(ANSWER_MS / 1000)}`;
  return `no answer: ${error.message}`;
}

function nameInAddress() {
  try {
    return decodeURIComponent(location.hash.slice(1));
  } catch {
    return location.hash.slice(1);
  }
}

async function update() {
  const server = document.getElementById("server");
  try {
    const name = nameInAddress();
    const answer = await getJobs();
    const job = answer.jobs.find((found) => found.name === name);
    drawMembers();
    openView(name, job);
    await view.update(job, answer);
    setText(server, problems.join("; ") || "live");
    server.className = problems.length > 0 ? "alarm" : "";
    document.body.className = "";
  } catch (error) {
    setText(server, errorText(error));
    server.className = "alarm";
    document.body.className = view ? "stale" : "";
  }
}

let turn = Promise.resolve();

function poll() {
  if (!document.hidden)
    turn = turn.then(update);
  turn.then(() => setTimeout(poll, POLL_MS));
}

history.scrollRestoration = "manual";
window.addEventListener("hashchange", () => { turn = turn.then(update); });
document.addEventListener("visibilitychange", () => { turn = turn.then(update); });
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => { shown = null; });
poll();
