/* The view of a job of `gradfold run`, from v1/jobs/NAME/run. Its launcher has written all texts.
 * dashboard.js has the helpers. */
"use strict";

const PARTS_OF_STEP = ["compute", "network", "straggler"];

class RunView {
  constructor(name) {
    this.name = name;
    this.charts = new Map();
    this.drawn = new Map(); // the JSON that each list shows
    this.view = show("run");
  }

  async update(job) {
    if (!job) {
      this.drawState("unknown", "(the server has no such job any more)");
      return;
    }
    const run = await get(`v1/jobs/${encodeURIComponent(this.name)}/run`);
    setText(this.view.querySelector("h1"), run.name);
    document.title = `${job.state}: ${run.name} – gradfold`;
    this.drawState(job.state, job.detail);
    const bar = this.view.querySelector("progress");
    Object.assign(bar, {hidden: !run.total_steps, max: run.total_steps || 1, value: run.step});
    const advice = run.advice ? `T${run.advice.slice(1)}.`.split(/(--[\w-]+ \w+)/) : [];
    this.drawList("advice", advice, (text, i) => i % 2 ? element("code", {}, text) : text);
    this.drawList("facts", run.facts, ([name, text]) => {
      const [figure, ...rest] = text.split(/(?=, | of | a step)/);
      return element("div", {}, element("dt", {}, name),
                     element("dd", {}, figure, element("small", {}, rest.join(""))));
    });
    this.drawList("checkpoint", run.checkpoint, ([name, text]) =>
      element("li", {}, element("span", {className: "quiet"}, name), element("span", {}, text)));
    this.drawList("interruptions", run.interruptions, ({time, text}) => element("li", {},
      element("time", {}, whenText(new Date(time * 1000))), element("span", {}, text)));
    part(this.view, "no-interruptions").hidden = run.interruptions.length > 0;
    this.drawList("ranks", run.ranks ?? [], ({lines: [headline, ...stacks]}) =>
      element("li", {}, element("b", {}, headline), element("pre", {}, stacks.join("\n"))));
    part(this.view, "ranks-section").hidden = !run.ranks?.length;
    this.drawMachines(run);
    for (const [name, points] of Object.entries(run.curves).slice(0, SCALARS_MAX))
      this.drawCurve(name, points, run.interruptions);
  }

  /* The last report stays, but a state that can change is no longer known. */
  showSilence() {
    if (!["finished", "failed", "stopped"].includes(this.state))
      this.drawState("unknown", "(this address does not answer: try that of another machine)");
  }

  drawState(state, detail) {
    this.state = state;
    this.view.querySelector(".state").className = `state ${state}`;
    setText(part(this.view, "state"), state);
    setText(part(this.view, "detail"), detail);
  }

  /* An unchanged list stays, so that the user can select its text. */
  drawList(name, entries, draw) {
    if (this.drawn.get(name) !== JSON.stringify(entries))
      part(this.view, name).replaceChildren(...entries.map(draw));
    this.drawn.set(name, JSON.stringify(entries));
  }

  drawMachines({columns, machines}) {
    const seconds = (machine) => PARTS_OF_STEP.map((name) => machine[`${name}_seconds`] ?? 0);
    const longest = Math.max(...machines.map((machine) => sum(seconds(machine))));
    part(this.view, "machines-section").hidden = machines.length === 0;
    this.drawList("columns", columns, (name) => element("th", {scope: "col"}, name));
    this.drawList("machines", machines, (machine) => {
      const [name, ...cells] = machine.cells;
      const bars = seconds(machine).map((value, i) => {
        const bar = element("i", {className: PARTS_OF_STEP[i]});
        bar.style.width = `${100 * value / (longest || 1)}%`;
        return bar;
      });
      return element(
        "tr", {},
        element("th", {scope: "row"}, name, element("b", {className: "alarm"}, ` ${cells.pop()}`)),
        ...cells.map((text) => element("td", {}, text)),
        element("td", {className: "bars", ariaHidden: "true"}, ...bars));
    });
  }

  /* A curve is drawn over steps, with a dashed line at the last step before each interruption. */
  drawCurve(name, points, interruptions) {
    this.interruptedSteps = interruptions.map(({step}) => step);
    if (!this.charts.has(name)) {
      const options = {
        connectSeparatedPoints: false,
        includeZero: name.includes(" "),
        xlabel: "step",
        underlayCallback: (context, area, graph) => this.markInterruptions(context, area, graph),
      };
      this.charts.set(name, new Chart(part(this.view, "curves"), name, options));
      this.charts.forEach((chart) => chart.graph?.resize());
    }
    this.charts.get(name).update([{name, color: theme("--accent"), width: 2}],
                                 points.map(([step, value]) => [step, value]));
  }

  markInterruptions(context, area, graph) {
    context.save();
    context.strokeStyle = theme("--bad");
    context.setLineDash([4, 4]);
    context.beginPath();
    for (const x of this.interruptedSteps.map((step) => graph.toDomXCoord(step))) {
      if (x >= area.x && x <= area.x + area.w) {
        context.moveTo(x, area.y);
        context.lineTo(x, area.y + area.h);
      }
    }
    context.stroke();
    context.restore();
  }

  close() {
    this.charts.forEach((chart) => chart.close());
  }
}
