"""Sound trainings on a GPU are not refused, and continue after both of their workers were killed.

A real GPU's ordinary kernels do not repeat their bits, which the checks must tolerate. With its
deterministic kernels, the kills change no bit. The stand-in gets much smaller models.
"""

import concurrent.futures
import os
import signal
import tempfile
from pathlib import Path

import gpus
import pytest
from gpus import DEVICE, torch
from server import SCALE, wait_until
from tensors import sha_of

STEPS, BATCHES = 12, 4
FATAL_STEPS = 5, 8  # of the two workers. The periodic checks and the background push have begun
WIDTH, LAYERS, TOKENS, WORDS, SIDE = (256, 4, 512, 8000, 64) if gpus.IS_REAL else (16, 1, 8, 50, 8)


def with_trainer(recipe, job, after_step):
    import transformers

    from gradfold.transformers import make_elastic

    class AfterStep(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state.global_step)

    sizes = {
        "vocab_size": WORDS,
        "hidden_size": WIDTH,
        "intermediate_size": 3 * WIDTH,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "use_cache": False,
    }
    if recipe == "experts":
        # The stand-in lacks the kernel for grouped matrices.
        kernels = {} if gpus.IS_REAL else {"experts_implementation": "eager"}
        model = transformers.MixtralForCausalLM(transformers.MixtralConfig(**sizes, **kernels))
    else:
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
    if recipe == "bfloat16":
        model.to(torch.bfloat16)
    # Frequent words collide in the embedding's gradient, as those of a text do.
    ids = torch.multinomial(1 / torch.arange(1, WORDS + 1.0), 64 * TOKENS, replacement=True)
    rows = [{"input_ids": row, "labels": row} for row in ids.view(-1, TOKENS)]
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            max_steps=STEPS,
            per_device_train_batch_size=2,
            gradient_accumulation_steps=BATCHES,
            learning_rate=3e-4,
            fp16=recipe == "float16",
            bf16=recipe != "float16",
            save_strategy="no",
            disable_tqdm=True,
        )
        trainer = transformers.Trainer(
            model, arguments, train_dataset=rows, callbacks=[AfterStep()]
        )
        make_elastic(trainer, job=job)
        trainer.train()
    return model


def with_steps(job, after_step):
    from timm.models.resnet import BasicBlock, ResNet

    from gradfold.torch import Steps

    channels = [WIDTH // 4, WIDTH // 2, WIDTH, 2 * WIDTH]
    model = ResNet(BasicBlock, [2 if gpus.IS_REAL else 1] * 4, num_classes=10, channels=channels)
    model.to(DEVICE, memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    data = torch.utils.data.TensorDataset(torch.randn(256, 3, SIDE, SIDE), torch.arange(256) % 10)
    loader = torch.utils.data.DataLoader(data, 16, shuffle=True)
    steps = Steps(model, loader, BATCHES, {"optimizer": optimizer}, job=job)
    for step in steps.until(STEPS):
        for images, labels in steps.batches():
            with torch.autocast(DEVICE, torch.bfloat16):
                logits = model(images.to(DEVICE, memory_format=torch.channels_last))
                loss = torch.nn.functional.cross_entropy(logits, labels.to(DEVICE))
            steps.backward(loss)
        optimizer.step()
        after_step(step + 1)
    return model


def train(recipe, is_deterministic, job, fatal_step=None, meeting=None):
    """Returns the model's hash. Two workers with one `meeting` wait there for each other."""
    torch.zeros(1, device=DEVICE)  # the stand-in checks the rank of each new context
    del os.environ["LOCAL_RANK"]  # a Trainer would take it for torchrun
    torch.use_deterministic_algorithms(is_deterministic)
    torch.backends.cudnn.benchmark = not is_deterministic
    torch.manual_seed(0)

    def after_step(count):
        if meeting:
            Path(meeting, str(fatal_step)).touch()
            wait_until(lambda: len(os.listdir(meeting)) >= 2, "the other worker", 60 * SCALE)
        if fatal_step and count >= fatal_step:
            os.kill(os.getpid(), signal.SIGKILL)

    if recipe == "resnet":
        model = with_steps(job, after_step)
    else:
        model = with_trainer(recipe, job, after_step)
    assert all(weight.isfinite().all() for weight in model.parameters())
    return sha_of(model.state_dict().values())


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize("kernels", ["ordinary", "deterministic"])
@pytest.mark.parametrize("recipe", ["autocast", "float16", "bfloat16", "experts", "resnet"])
def test_a_sound_training_continues_after_kills(recipe, kernels, address, name, tmp_path):
    pytest.importorskip("timm" if recipe == "resnet" else "transformers")
    is_deterministic = kernels == "deterministic"
    gpus.require()

    def start(*arguments):
        variables = {
            "GRADFOLD_SERVER": address,
            "GRADFOLD_CHECKPOINT_EVERY": "3",
            "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
        }
        return threads.submit(gpus.call, train, recipe, is_deterministic, *arguments, **variables)

    with concurrent.futures.ThreadPoolExecutor(2) as threads:
        workers = [start(name, step, tmp_path) for step in FATAL_STEPS]
        for worker in concurrent.futures.as_completed(workers):
            (tmp_path / "ended").touch()  # nobody waits for a worker that has failed early
            if not str(worker.exception()).startswith("the exit status is -9"):
                pytest.fail(f"the worker was not killed, and has returned {worker.result()}")
        continued = start(name)
        if is_deterministic:
            assert continued.result() == start(f"{name}-undisturbed").result()
        continued.result()
