"""Draws a training as an SVG picture: lanes of machines, and the loss on the same time axis."""

WIDTH, LEFT, RIGHT = 760, 112, 628  # the time axis is from LEFT to RIGHT
NAMES = RIGHT + 12
LANES, LANE = 104, 30  # top and distance of the lanes
TOP, BOTTOM = 288, 474  # of the loss

LIGHT = {"paper": "#ffffff", "ink": "#1f2328", "soft": "#59636e", "idle": "#e4e8ec",
         "blue": "#0969da", "grey": "#818b98", "red": "#cf222e", "green": "#1a7f37"}
DARK = {"paper": "#0d1117", "ink": "#f0f6fc", "soft": "#9198a1", "idle": "#262c36",
        "blue": "#4493f8", "grey": "#818b98", "red": "#f85149", "green": "#3fb950"}
FONTS = """text { font: 15px system-ui, "Segoe UI", Helvetica, Arial, sans-serif }
.title { font-size: 24px; font-weight: 600 } .bold { font-weight: 600 }
.code { font: 600 15px ui-monospace, Menlo, Consolas, monospace }
.end { text-anchor: end } .middle { text-anchor: middle }
polyline { fill: none; stroke-width: 3; stroke-linejoin: round; stroke-linecap: round }
"""


def _colours(palette):
    return "".join(f".{name} {{ fill: {colour} }} .{name}-line {{ stroke: {colour} }}\n"
                   for name, colour in palette.items())


def _spans(steps, gap=0.15):
    """Joins steps that follow each other. Returns [begin, end] of each time of computing."""
    spans = []
    for begin, end, _ in steps:
        if spans and begin - spans[-1][1] < gap:
            spans[-1][1] = end
        else:
            spans.append([begin, end])
    return spans


def _curve(lanes, end):
    """Returns points (time, mean loss of all machines)."""
    steps = [(when, loss) for steps in lanes for _, when, loss in steps]
    points, width = [], end / 14
    for i in range(53):  # the windows overlap
        begin = i * width / 4
        chosen = [step for step in steps if begin <= step[0] < begin + width]
        if chosen:
            points.append([sum(values) / len(chosen) for values in zip(*chosen)])
    return points


def picture(lanes, every_step, inner):
    """lanes: for each machine its steps (begin, end, loss), and the hash of its weights. The hash
    is None if the machine was killed.
    every_step: the steps of the machines that exchange gradients in every step
    inner: the name of the optimizer"""
    end = max(steps[-1][1] for steps, _ in lanes)
    curves = [_curve(every_step, end), _curve([steps for steps, _ in lanes], end)]
    losses = [loss for curve in curves for _, loss in curve]
    low, high = min(losses), max(losses)
    out = []

    def x(seconds):
        return round(LEFT + (RIGHT - LEFT) * seconds / end, 1)

    def y(loss):
        return round(BOTTOM - 8 - (BOTTOM - TOP - 16) * (loss - low) / (high - low), 1)

    def text(left, top, what, kind="ink"):
        out.append(f'<text x="{left}" y="{top}" class="{kind}">{what}</text>')

    def bar(begin, stop, top, colour):
        out.append(f'<rect x="{x(begin)}" y="{top}" width="{x(stop) - x(begin):.1f}" height="20" '
                   f'rx="3" class="{colour}"/>')

    def event(when, what, colour):
        out.append(f'<path d="M{x(when)} {LANES - 6}V{BOTTOM}" class="{colour}-line" '
                   'stroke-width="1.5" stroke-dasharray="4 4"/>')
        text(x(when) + 6, TOP - 14, what, f"bold {colour}")

    text(24, 42, "One machine is killed. One joins. Training goes on.", "title ink")
    text(24, 68, f"Processes behind emulated links of 5 Mbit/s. Blue: steps of {inner}.", "soft")
    text(NAMES, LANES - 10, "weights", "soft")
    for number, (steps, found) in enumerate(lanes):
        top = LANES + number * LANE
        text(24, top + 15, f"machine {number + 1}")
        bar(0, end, top, "idle")
        for begin, stop in _spans(steps):
            bar(begin, stop, top, "blue")
        text(NAMES, top + 15, found[:8] if found else "killed",
             "code green" if found else "bold red")
    for steps, found in lanes:
        if found is None:
            event(steps[-1][1], "killed", "red")
        elif steps[0][0] > end / 5:
            event(steps[0][0], "joins", "green")

    text(24, TOP + 14, "loss")
    for loss in range(int(low) + 1, int(high) + 1):
        out.append(f'<path d="M{LEFT} {y(loss)}H{RIGHT}" class="idle-line"/>')
        text(LEFT - 10, y(loss) + 5, loss, "soft end")
    for curve, colour, names in zip(curves, ("grey", "blue"), (
            ("exchange in", "every step"), ("DiLoCo with", "4 bits"))):
        points = " ".join(f"{x(when)},{y(loss)}" for when, loss in curve)
        out.append(f'<polyline points="{points}" class="{colour}-line"/>')
        for line, name in enumerate(names):
            text(NAMES, y(curve[-1][1]) - 4 + 18 * line, name, f"bold {colour}")
    for seconds in range(0, int(end) + 1, 5 if end < 35 else 10):
        text(x(seconds), BOTTOM + 22, f"{seconds} s", "soft middle")

    out.append(f'<rect x="24" y="{BOTTOM + 44}" width="{WIDTH - 48}" height="36" rx="6" '
               'class="idle"/>')
    text(38, BOTTOM + 67, "client/examples/text_worker.py --server HOST:7433", "code ink")
    text(24, BOTTOM + 110, "Start this command on one more machine.", "title ink")
    height = BOTTOM + 132
    return (f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}">\n'
            f"<style>\n{FONTS}{_colours(LIGHT)}"
            f"@media (prefers-color-scheme: dark) {{\n{_colours(DARK)}}}\n</style>\n"
            f'<rect width="{WIDTH}" height="{height}" rx="10" class="paper"/>\n'
            + "\n".join(out) + "\n</svg>\n")
