"""Draws a training as an SVG picture: lanes of machines, and the loss on the same time axis."""

import itertools
from dataclasses import dataclass
from statistics import mean

WIDTH, LEFT, RIGHT = 760, 132, 628  # the time axis is from LEFT to RIGHT
NAMES = RIGHT + 12
LANES, LANE = 104, 30  # top and distance of the lanes
TOP, BOTTOM = 268, 434  # of the loss
HEIGHT = BOTTOM + 104
SMOOTHING = 4  # a point of the loss is the mean over so many steps on each side

LIGHT = {
    "paper": "#ffffff",
    "ink": "#1f2328",
    "soft": "#59636e",
    "idle": "#e4e8ec",
    "blue": "#0969da",
    "grey": "#818b98",
    "red": "#cf222e",
    "green": "#1a7f37",
}
DARK = {
    "paper": "#0d1117",
    "ink": "#f0f6fc",
    "soft": "#9198a1",
    "idle": "#262c36",
    "blue": "#4493f8",
    "grey": "#818b98",
    "red": "#f85149",
    "green": "#3fb950",
}
FONTS = """text { font: 15px system-ui, "Segoe UI", Helvetica, Arial, sans-serif }
.title { font-size: 24px; font-weight: 600 } .bold { font-weight: 600 }
.code { font: 600 15px ui-monospace, Menlo, Consolas, monospace }
.end { text-anchor: end } .middle { text-anchor: middle }
polyline { fill: none; stroke-width: 3; stroke-linejoin: round; stroke-linecap: round }
"""


@dataclass(frozen=True)
class Step:
    """A finished training step of one process. The time is in seconds."""

    rank: int
    pid: int
    number: int
    time: float
    loss: float


@dataclass(frozen=True)
class Lane:
    """The steps of a machine, and the hash of its final weights."""

    steps: list[Step]
    weights: str


def attempts(steps: list[Step]) -> list[list[Step]]:
    """Splits the steps of a machine at each restart."""
    return [list(group) for _, group in itertools.groupby(steps, lambda step: step.pid)]


def _colours(palette: dict[str, str]) -> str:
    return "".join(
        f".{name} {{ fill: {colour} }} .{name}-line {{ stroke: {colour} }}\n"
        for name, colour in palette.items()
    )


class _Canvas:
    def __init__(self, seconds: float, max_loss: float) -> None:
        self.seconds = seconds
        self.max_loss = max_loss
        self.elements: list[str] = []

    def x(self, seconds: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * seconds / self.seconds, 1)

    def y(self, loss: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * loss / self.max_loss, 1)

    def text(self, left: float, top: float, content: str, style: str = "ink") -> None:
        self.elements.append(f'<text x="{left:g}" y="{top:g}" class="{style}">{content}</text>')

    def box(self, left: float, right: float, top: float, height: float, colour: str) -> None:
        self.elements.append(
            f'<rect x="{left}" y="{top}" width="{right - left:.1f}" height="{height}" rx="4" '
            f'class="{colour}"/>'
        )

    def axes(self) -> None:
        self.text(24, TOP + 14, "loss")
        for loss in range(int(self.max_loss) + 1):
            self.elements.append(f'<path d="M{LEFT} {self.y(loss)}H{RIGHT}" class="idle-line"/>')
            self.text(LEFT - 10, self.y(loss) + 5, str(loss), "soft end")
        interval = 5 * (1 + int(self.seconds / 40))
        for seconds in range(0, int(self.seconds) + 1, interval):
            self.text(self.x(seconds), BOTTOM + 22, f"{seconds} s", "soft middle")

    def lane(self, row: int, name: str, lane: Lane, colour: str) -> None:
        top = LANES + row * LANE
        start = lane.steps[0].time
        self.text(24, top + 15, name)
        self.box(LEFT, RIGHT, top, 20, "idle")
        for steps in attempts(lane.steps):
            self.box(self.x(steps[0].time - start), self.x(steps[-1].time - start), top, 20, colour)
        self.text(NAMES, top + 15, lane.weights[:8], "code green")

    def loss(self, lanes: list[Lane], colour: str) -> None:
        """Draws the mean loss of all machines, with a gap at each restart."""
        all_steps = [step for lane in lanes for step in lane.steps]
        start = lanes[0].steps[0].time
        for steps in attempts(lanes[0].steps):
            points = []
            for step in steps[::2]:
                loss = mean(
                    other.loss
                    for other in all_steps
                    if abs(other.number - step.number) <= SMOOTHING
                )
                points.append(f"{self.x(step.time - start)},{self.y(loss)}")
            self.elements.append(f'<polyline points="{" ".join(points)}" class="{colour}-line"/>')

    def event(self, seconds: float, top: float, label: str, colour: str) -> None:
        self.elements.append(
            f'<path d="M{self.x(seconds)} {LANES + LANE - 4}V{BOTTOM}" class="{colour}-line" '
            'stroke-width="1.5" stroke-dasharray="4 4"/>'
        )
        self.text(self.x(seconds) + 6, top, label, f"bold {colour}")

    def svg(self) -> str:
        elements = "\n".join(self.elements)
        return (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}">\n'
            f"<style>\n{FONTS}{_colours(LIGHT)}"
            f"@media (prefers-color-scheme: dark) {{\n{_colours(DARK)}}}\n</style>\n"
            f"{elements}\n</svg>\n"
        )


def picture(undisturbed: list[Lane], disturbed: list[Lane], killed: Step, resumed: Step) -> str:
    """Draws two training runs, each from its first step.

    Args:
        undisturbed: The machines of the run without a failure.
        disturbed: The machines of the run with a failure.
        killed: The last step of the killed machine before the failure.
        resumed: The first step of that machine after the failure.
    """
    lanes = undisturbed + disturbed
    canvas = _Canvas(
        seconds=max(lane.steps[-1].time - lane.steps[0].time for lane in lanes),
        max_loss=max(step.loss for lane in lanes for step in lane.steps),
    )
    canvas.box(0, WIDTH, 0, HEIGHT, "paper")
    canvas.text(24, 42, "A machine is killed. The weights are the same.", "title ink")
    canvas.text(24, 68, "A DDP script learns digits. The machines are local processes.", "soft")
    canvas.text(NAMES, LANES - 10, "final weights", "soft")
    canvas.lane(0, "undisturbed", undisturbed[0], "grey")
    for rank, lane in enumerate(disturbed):
        canvas.lane(rank + 1, f"machine {rank}", lane, "blue")

    canvas.axes()
    canvas.loss(undisturbed, "grey")
    canvas.loss(disturbed, "blue")
    start = disturbed[killed.rank].steps[0].time
    canvas.event(killed.time - start, TOP - 24, f"machine {killed.rank} is killed", "red")
    canvas.event(resumed.time - start, TOP, f"resume: step {resumed.number}", "green")

    command = f"gradfold run --nnodes {len(disturbed)} train.py"
    canvas.box(24, WIDTH - 24, BOTTOM + 44, 36, "idle")
    canvas.text(38, BOTTOM + 67, command, "code ink")
    return canvas.svg()
