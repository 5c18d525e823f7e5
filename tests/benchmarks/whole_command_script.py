"""The Trainer script of whole_command. Runs it in a fork for each connection to a Unix socket."""

import dataclasses
import json
import os
import random
import signal
import socket
import struct
import sys
import threading
import time
import traceback
import zlib

import torch
import transformers
import transformers.trainer

import gradfold._trainer  # noqa: F401
from _gradfold_startup import worker_command

ACCUMULATION, BATCH_ROWS = 16, 2
PREPARE_SECONDS, SAVE_SECONDS, EXIT_SECONDS = 1.5, 0.5, 0.3
JITTER = random.SystemRandom()


@dataclasses.dataclass
class Recipe:
    """The proportions follow public runs. Times are those of one batch."""

    steps: int
    train_seconds: float
    evaluation_batches: int
    evaluation_seconds: float
    evaluations: int  # within train()
    final_evaluations: int
    load_seconds: float = 0.0  # above 0, the inputs are images, and the model is a classifier


RECIPES = {
    "chat": Recipe(20, 0.28, 36, 0.09, evaluations=4, final_evaluations=0),
    "speech": Recipe(20, 0.15, 40, 0.3, evaluations=2, final_evaluations=1),
    "images": Recipe(20, 0.13, 24, 0.04, evaluations=4, final_evaluations=1, load_seconds=0.13),
    "summary": Recipe(16, 0.28, 40, 0.35, evaluations=0, final_evaluations=2),
}


def work(seconds):
    time.sleep(seconds * JITTER.uniform(0.7, 1.3))


def note(kind, value=None):
    with open("events", "a", encoding="utf-8") as events:
        print(json.dumps([kind, time.time(), value]), file=events)


class Model(torch.nn.Module):
    """A language model divides its loss by the step's labels, and a classifier ignores them."""

    def __init__(self, recipe, slowness):
        super().__init__()
        self.table, self._recipe, self._slowness = torch.nn.Embedding(32, 32), recipe, slowness

    def forward(self, input_ids, labels, pixel_values=None, num_items_in_batch=None, **_):
        recipe = self._recipe
        work(
            self._slowness * (recipe.train_seconds if self.training else recipe.evaluation_seconds)
        )
        logits = self.table(input_ids)
        if pixel_values is not None:
            loss = torch.nn.functional.cross_entropy(logits[:, 0], labels)
        else:
            loss = torch.nn.functional.cross_entropy(logits.mT, labels, reduction="sum")
            loss = loss / num_items_in_batch
        return {"loss": loss, "logits": logits}


class Trainer(transformers.Trainer):
    def _save(self, output_dir=None, **_):
        os.makedirs(output_dir or "out", exist_ok=True)
        work(SAVE_SECONDS)


def rows_of(recipe, count, seed):
    tokens = torch.randint(1, 32, (count, 8), generator=torch.Generator().manual_seed(seed))
    if recipe.load_seconds:
        return [{"input_ids": x, "pixel_values": x / 32, "labels": x[0] % 2} for x in tokens]
    is_prompt = (tokens < 9) & (torch.arange(8) < 7)
    return [
        {"input_ids": x, "labels": x.masked_fill(own, -100)} for x, own in zip(tokens, is_prompt)
    ]


def compute_metrics(result):
    checksum = zlib.crc32(result.predictions.tobytes() + result.label_ids.tobytes())
    note("metrics", [len(result.predictions), checksum])
    return {}


def script(name, slowness, slow_gpu):
    """It knows nothing of gradfold."""
    note("begin")
    work(PREPARE_SECONDS)
    recipe = RECIPES[name]
    gpu = int(os.environ.get("RANK") or os.environ["CUDA_VISIBLE_DEVICES"] or 0)

    def collate(rows):
        work(recipe.load_seconds)
        return transformers.default_data_collator(rows)

    transformers.set_seed(0)
    interval = recipe.steps // max(recipe.evaluations, 1)
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=recipe.steps,
        learning_rate=1e-2,
        per_device_train_batch_size=BATCH_ROWS,
        per_device_eval_batch_size=BATCH_ROWS,
        gradient_accumulation_steps=ACCUMULATION // int(os.environ.get("WORLD_SIZE", 1)),
        eval_strategy="steps" if recipe.evaluations else "no",
        eval_steps=interval,
        save_steps=interval,
        ddp_backend="gloo" if "RANK" in os.environ else None,
        ddp_find_unused_parameters=False,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(
        Model(recipe, slowness if gpu == slow_gpu else 1),
        arguments,
        collate,
        rows_of(recipe, recipe.steps * ACCUMULATION * BATCH_ROWS // 2, seed=0),  # two epochs
        rows_of(recipe, recipe.evaluation_batches * BATCH_ROWS - 1, seed=1),
        compute_metrics=compute_metrics,
        preprocess_logits_for_metrics=lambda logits, _: logits.argmax(-1),
    )
    trainer.train()
    note("trained")
    trainer.save_model()
    for _ in range(recipe.final_evaluations):
        trainer.evaluate()
    work(EXIT_SECONDS)


def run_for(link):
    """Takes the place of the stand-in at the other end, and ends with it."""
    variables = json.loads(link.makefile().readline())
    os.environ.clear()
    os.environ.update(variables)
    stand_in, _, _ = struct.unpack("3i", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    os.chdir(f"/proc/{stand_in}/cwd")
    log = os.open("log", os.O_WRONLY | os.O_APPEND)
    os.dup2(log, sys.stdout.fileno())
    os.dup2(log, sys.stderr.fileno())

    def end_with_stand_in():
        link.recv(1)
        os._exit(1)

    threading.Thread(target=end_with_stand_in, daemon=True).start()
    if "GRADFOLD_WORKER_REPORTS" in variables:
        worker_command.install()  # as the command's sitecustomize does
    script(*json.loads(variables["RUN"]))


def main():
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = socket.create_server(sys.argv[1], family=socket.AF_UNIX)
    print("ready", flush=True)
    while True:
        link, _ = listener.accept()
        if os.fork() == 0:
            status = 1
            try:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                run_for(link)
                status = 0
            except Exception:
                traceback.print_exc()
            finally:
                link.send(bytes([status]))
                os._exit(status)
        link.close()


if __name__ == "__main__":
    main()
