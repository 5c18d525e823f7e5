"""The trainings whose loss time_to_loss compares.

The language models read the source of Python's standard library, and the classifiers read WordNet.
No training uses a row twice. Local steps run in an ElasticLoop with a real server. One worker is
enough, because the result does not depend on the workers.
"""

import functools
import math
import sysconfig
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch.nn import functional

import gradfold
import gradfold.testing

ROW_TOKENS = 32

torch.set_num_threads(1)
torch.set_flush_denormal(True)


def without_repetitions(text):
    """Has each line only once, and no indentation."""
    return "\n".join(dict.fromkeys(" ".join(line.split()) for line in text.splitlines()))


def source_code():
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    return without_repetitions("".join(file.read_text("ascii", "ignore") for file in files))


def shuffled_rows(tokens):
    """A row has one token more than the model reads, which is the last label."""
    rows = torch.tensor(tokens).unfold(0, ROW_TOKENS + 1, ROW_TOKENS + 1)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def rows_of_characters(text):
    return shuffled_rows(list(text.encode("ascii", "ignore")))


def linear_decay(progress):
    return 1 - progress


def cosine_decay(progress):
    return (1 + math.cos(math.pi * progress)) / 2


class FromScratch:
    """A transformer with 33,792 parameters predicts characters."""

    batch_rows, test_rows, warm_up_share = 16, 1024, 0.1
    beta2, weight_decay = 0.99, 0
    decay = staticmethod(linear_decay)
    WIDTH, HEADS, LAYERS, CHARACTERS = 32, 2, 2, 128

    def __init__(self, folder):
        self.rows = rows_of_characters(source_code())

    def new_weights(self):
        width = self.WIDTH
        outer = [(self.CHARACTERS, width), (ROW_TOKENS, width), (width, self.CHARACTERS)]
        layer = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
        return [0.05 * torch.randn(shape) for shape in outer + self.LAYERS * layer]

    def loss_of(self, weights, numbers):
        rows = self.rows[numbers]
        characters, places, head, *inner = weights
        norm = functools.partial(functional.layer_norm, normalized_shape=[self.WIDTH])
        hidden = functional.embedding(rows[:, :-1], characters) + places
        for layer in range(self.LAYERS):
            qkv, out, up, down = inner[4 * layer : 4 * layer + 4]
            heads = (norm(hidden) @ qkv).unflatten(2, (3, self.HEADS, -1)).permute(2, 0, 3, 1, 4)
            mixed = functional.scaled_dot_product_attention(*heads, is_causal=True)
            hidden = hidden + mixed.transpose(1, 2).flatten(2) @ out
            hidden = hidden + (norm(hidden) @ up).relu() @ down
        return functional.cross_entropy((norm(hidden) @ head).flatten(0, 1), rows[:, 1:].flatten())


class FullFineTuning(FromScratch):
    """The same transformer has learned English from Python's built-in help."""

    beta2, weight_decay = 0.95, 0.1
    decay = staticmethod(cosine_decay)

    def __init__(self, folder):
        super().__init__(folder)
        self._file = folder / "pretrained.pt"
        if not self._file.exists():
            pretraining = FromScratch(folder)
            english = rows_of_characters(without_repetitions("\n".join(topics.values())))
            pretraining.rows = english.repeat(4, 1)
            training = Training(pretraining, steps=2048, rate=0.01, seed=0)
            training.run_plain()
            torch.save(training.weights, self._file)

    def new_weights(self):
        return torch.load(self._file)


class Bfloat16Weights(FullFineTuning):
    """The optimizer keeps the weights in bfloat16. Many CPUs compute faster in float32."""

    def new_weights(self):
        return [weight.detach().bfloat16() for weight in super().new_weights()]

    def loss_of(self, weights, numbers):
        return super().loss_of([weight.float() for weight in weights], numbers)


class Lora:
    """A LoRA of rank 8 on the last MLP of distilgpt2.

    To save CPU time, all earlier layers run only once, and only the 1,024 most frequent tokens are
    predicted.
    """

    batch_rows, test_rows, warm_up_share = 4, 256, 0.1
    beta2, weight_decay = 0.999, 0
    decay = staticmethod(linear_decay)
    RANK, TOKENS, TRAINING_ROWS = 8, 1024, 4096

    def __init__(self, folder):
        file = folder / "last_mlp.pt"
        if not file.exists():
            torch.save(self._run_frozen_layers(), file)
        self.rows, self._labels, self._head, self._frozen = torch.load(file, mmap=True)

    @torch.no_grad()
    def _run_frozen_layers(self):
        import transformers

        name = "distilbert/distilgpt2"
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        rows = shuffled_rows(tokenizer(source_code(), verbose=False).input_ids)
        rows = rows[: self.test_rows + self.TRAINING_ROWS]
        model = transformers.AutoModel.from_pretrained(
            name, activation_function="gelu_pytorch_tanh"
        )
        block, last_norm, model.ln_f = model.h[-1], model.ln_f, torch.nn.Identity()
        layers = block.ln_2, block.mlp.c_fc, block.mlp.c_proj, last_norm
        frozen = [(layer.weight.detach(), layer.bias.detach()) for layer in layers]
        block.mlp.forward = torch.zeros_like  # so the model ends before that MLP
        inputs = torch.cat([model(part[:, :-1], use_cache=False)[0] for part in rows.split(32)])

        frequent = rows.flatten().bincount().topk(self.TOKENS).indices
        label_of_token = torch.full([len(model.wte.weight)], -100)  # these are not predicted
        label_of_token[frequent] = torch.arange(self.TOKENS)
        return inputs, label_of_token[rows[:, 1:]], model.wte.weight[frequent], frozen

    def new_weights(self):
        weights = []
        for matrix, _ in self._frozen[1:3]:
            inputs, outputs = matrix.shape
            weights.append(torch.empty(inputs, self.RANK).uniform_(-1, 1) / math.sqrt(inputs))
            weights.append(torch.zeros(self.RANK, outputs))
        return weights

    def loss_of(self, weights, numbers):
        def adapted(inputs, frozen, down, up):
            matrix, bias = frozen
            outputs = torch.addmm(bias, inputs, matrix)
            return torch.addmm(outputs, inputs @ down, up, alpha=2)

        first_norm, wide, narrow, last_norm = self._frozen
        labels = self._labels[numbers]
        hidden, labels = self.rows[numbers][labels >= 0], labels[labels >= 0]
        width = hidden.shape[1:]
        inner = adapted(functional.layer_norm(hidden, width, *first_norm), wide, *weights[:2])
        hidden = hidden + adapted(functional.gelu(inner, approximate="tanh"), narrow, *weights[2:])
        logits = functional.linear(functional.layer_norm(hidden, width, *last_norm), self._head)
        return functional.cross_entropy(logits, labels, reduction="sum") / max(len(labels), 1)


ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
TOPICS, DEFINITION_TOKENS, DEFINITIONS = 45, 8, 3072 + 24576


def definitions():
    """Returns the first tokens of definitions from Debian's wordnet-base, and their topics."""
    import transformers

    files = [Path(f"/usr/share/wordnet/data.{kind}") for kind in ("noun", "verb", "adj", "adv")]
    lines = [line for file in files for line in file.read_text().splitlines() if " | " in line]
    order = torch.randperm(len(lines), generator=torch.Generator().manual_seed(0))
    lines = [lines[number] for number in order[: 2 * DEFINITIONS]]
    texts = [line.split(" | ")[1].split(";")[0] for line in lines]
    tokenizer = transformers.AutoTokenizer.from_pretrained(ENCODER)
    rows = tokenizer(texts, truncation=True, max_length=DEFINITION_TOKENS).input_ids
    full = [number for number, row in enumerate(rows) if len(row) == DEFINITION_TOKENS]
    tokens = torch.tensor([rows[number] for number in full[:DEFINITIONS]])
    topics = torch.tensor([int(lines[number].split()[1]) for number in full[:DEFINITIONS]])
    return tokens, topics


class Classifier:
    """A LoRA of rank 8 on the last layer and the pooler of MiniLM, with a new head.

    It tells from the beginning of a definition which of WordNet's 45 topics it belongs to. To save
    CPU time, all earlier layers run only once.
    """

    batch_rows, test_rows, warm_up_share = 16, 3072, 0.05
    beta2, weight_decay = 0.999, 0
    decay = staticmethod(linear_decay)
    RANK, HEADS, WIDTH = 8, 12, 384

    def __init__(self, folder):
        file = folder / "last_layer.pt"
        if not file.exists():
            torch.save(self._run_frozen_layers(), file)
        self.rows, self._labels, self._linears, self._norms = torch.load(file, mmap=True)

    @torch.no_grad()
    def _run_frozen_layers(self):
        import transformers

        tokens, labels = definitions()
        model = transformers.AutoModel.from_pretrained(ENCODER)
        last = model.encoder.layer.pop(-1)
        inputs = torch.cat([model(part).last_hidden_state for part in tokens.split(64)])
        heads, mixed = last.attention.self, last.attention.output
        linears = [heads.query, heads.key, heads.value, mixed.dense, last.intermediate.dense]
        linears += [last.output.dense, model.pooler.dense]
        norms = mixed.LayerNorm, last.output.LayerNorm
        frozen_linears = [(layer.weight.T.contiguous(), layer.bias.detach()) for layer in linears]
        frozen_norms = [(norm.weight.detach(), norm.bias.detach(), norm.eps) for norm in norms]
        return inputs, labels, frozen_linears, frozen_norms

    def new_weights(self):
        """Initializes the adapters as PEFT does, and the head as transformers does."""
        weights = []
        for matrix, _ in self._linears:
            inputs, outputs = matrix.shape
            weights.append(torch.empty(inputs, self.RANK).uniform_(-1, 1) / math.sqrt(inputs))
            weights.append(torch.zeros(self.RANK, outputs))
        return [*weights, 0.02 * torch.randn(self.WIDTH, TOPICS), torch.zeros(TOPICS)]

    def loss_of(self, weights, numbers):
        def linear(number, inputs):
            (matrix, bias), (down, up) = self._linears[number], weights[2 * number : 2 * number + 2]
            return torch.addmm(torch.addmm(bias, inputs, matrix), inputs @ down, up, alpha=2)

        def norm(number, inputs):
            return functional.layer_norm(inputs, [self.WIDTH], *self._norms[number])

        def split_heads(vectors):
            return vectors.view(len(rows), -1, self.HEADS, self.WIDTH // self.HEADS).transpose(1, 2)

        rows = self.rows[numbers]
        tokens, first = rows.flatten(0, 1), rows[:, 0]  # the head reads only the first token
        heads = map(split_heads, [linear(0, first), linear(1, tokens), linear(2, tokens)])
        mixed = functional.scaled_dot_product_attention(*heads).flatten(1)
        hidden = norm(0, first + linear(3, mixed))
        hidden = norm(1, hidden + linear(5, functional.gelu(linear(4, hidden))))
        logits = torch.addmm(weights[-1], linear(6, hidden).tanh(), weights[-2])
        return functional.cross_entropy(logits, self._labels[numbers])


class RareRows:
    """The same topics from a sum of new embeddings. A step reads under 1 % of their rows."""

    batch_rows, test_rows, warm_up_share = 16, 3072, 0.05
    beta2, weight_decay = 0.999, 0.1
    decay = staticmethod(linear_decay)
    WIDTH = 16

    def __init__(self, folder):
        tokens, self._labels = definitions()
        self._vocabulary, self.rows = tokens.unique(return_inverse=True)

    def new_weights(self):
        shapes = (len(self._vocabulary), self.WIDTH), (self.WIDTH, TOPICS)
        return [0.02 * torch.randn(shape) for shape in shapes]

    def loss_of(self, weights, numbers):
        embeddings, head = weights
        logits = functional.embedding(self.rows[numbers], embeddings).sum(1) @ head
        return functional.cross_entropy(logits, self._labels[numbers])


TASKS = {
    "lora": Lora,
    "classifier": Classifier,
    "scratch": FromScratch,
    "finetune": FullFineTuning,
    "bfloat16": Bfloat16Weights,
    "embedding": RareRows,
}


class Training:
    """AdamW with clipping. The learning rate rises during a warm-up, and then decays.

    Attributes:
        curve: `tests` pairs of a step and its test loss. The last is that of the end.
    """

    def __init__(self, task, steps, rate, seed, tests=1):
        torch.manual_seed(seed)
        self._task, self._steps, self._tests = task, steps, tests
        self.weights = [weight.requires_grad_() for weight in task.new_weights()]
        order = task.test_rows + torch.randperm(len(task.rows) - task.test_rows)
        self._batches = order[: steps * task.batch_rows].view(steps, task.batch_rows)
        self._optimizer = torch.optim.AdamW(
            self.weights, rate, (0.9, task.beta2), weight_decay=task.weight_decay
        )
        self._scheduler = torch.optim.lr_scheduler.LambdaLR(self._optimizer, self._rate_share)
        self.curve = []

    def _rate_share(self, step):
        warm_up = self._steps * self._task.warm_up_share
        if step + 1 < warm_up:
            return (step + 1) / warm_up
        return self._task.decay(max(0, step - warm_up) / (self._steps - warm_up))

    def _compute_gradients(self, numbers):
        self._task.loss_of(self.weights, numbers).backward()
        torch.nn.utils.clip_grad_norm_(self.weights, 1, foreach=True)

    @torch.no_grad()
    def test_loss(self):
        return self._task.loss_of(self.weights, torch.arange(self._task.test_rows)).item()

    def _note_loss(self, step):
        if step * self._tests >= (len(self.curve) + 1) * self._steps:
            self.curve.append((step, self.test_loss()))

    def run_plain(self):
        for step, batch in enumerate(self._batches, 1):
            self._compute_gradients(batch)
            self._optimizer.step()
            self._optimizer.zero_grad()
            self._scheduler.step()
            self._note_loss(step)

    def run_local(self, local_steps, replicas, rounding, make_local):
        """`make_local` is the class LocalSteps of the version that is measured."""
        local = make_local(self._optimizer, self._scheduler, rounding=rounding)
        outer_steps = self._batches.split(local_steps)
        state = {"weights": self.weights, "local": local}
        state |= {"optimizer": self._optimizer, "scheduler": self._scheduler}
        with gradfold.testing.server() as server, gradfold.connect(server.address) as client:
            loop = gradfold.ElasticLoop(
                client, "job", state, local.like, replicas, rounding=rounding
            )
            for number in loop.steps(len(outer_steps)):
                for index in loop.microbatches():
                    with local.replica(index) as replica:
                        for batch in outer_steps[number]:
                            self._compute_gradients(batch.chunk(replicas)[index])
                            replica.step()
                    loop.push(index, replica.result)
                local.update(loop.mean(), len(outer_steps[number]))
                self._note_loss(number * local_steps + len(outer_steps[number]))
            loop.close()
