"""Scripts that evaluate, for test_shared_evaluation.py. Each takes a team.Me.

If `is_staggered`, worker 0 makes each evaluation at once, and the others begin theirs only when it
has ended. Their batches are slow, so they compute one only if its result is not on the server.
"""

import os
import signal
import time
import zlib
from pathlib import Path

import datasets
import elastic_trainings
import torch
import transformers
import trl
from torch.utils.data import DataLoader

from gradfold.torch import Steps

BATCHES, EVALUATIONS = 20, 2
_SLOW_BATCH_SECONDS = 0.3


def _rows(count, seed):
    tokens = torch.randint(3, 64, (count, 8), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": row, "labels": row.masked_fill(row < 20, -100)} for row in tokens]


def _arguments(kind=transformers.TrainingArguments, **changes):
    usual = {"max_steps": 2 * EVALUATIONS, "eval_strategy": "steps", "eval_steps": 2}
    usual |= {"per_device_train_batch_size": 2, "per_device_eval_batch_size": 2}
    usual |= {"gradient_accumulation_steps": 3, "learning_rate": 0.01, "save_strategy": "no"}
    usual |= {"report_to": [], "disable_tqdm": True, "use_cpu": True, "bf16": False}
    return kind("out", **usual | changes)


def _order_of_rows(prediction):
    content = prediction.predictions.tobytes() + prediction.label_ids.tobytes()
    return {"rows": len(prediction.predictions), "order": zlib.crc32(content)}


def _llama_trainer(kind=transformers.Trainer, rows=None, **changes):
    return kind(
        elastic_trainings._llama(),
        _arguments(**changes),
        train_dataset=_rows(24, 0),
        eval_dataset=rows or _rows(2 * BATCHES - 1, 1),  # the last batch is short
        compute_metrics=_order_of_rows,
        preprocess_logits_for_metrics=lambda logits, _: logits.argmax(-1),
    )


def _t5_trainer():
    """Samples its predictions, so each batch needs its own seed."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(decoder_start_token_id=0, **sizes)
    model = transformers.T5ForConditionalGeneration(config)
    model.generation_config.do_sample = True
    arguments = _arguments(
        transformers.Seq2SeqTrainingArguments, predict_with_generate=True, generation_max_length=6
    )
    return transformers.Seq2SeqTrainer(
        model,
        arguments,
        train_dataset=_rows(24, 0),
        eval_dataset=_rows(2 * BATCHES - 1, 1),
        compute_metrics=_order_of_rows,
    )


def _qwen_vl_trainer():
    """The model keeps numbers of its last batch, which depend on the sizes of the images."""
    torch.manual_seed(0)
    text = {"vocab_size": 64, "hidden_size": 12, "intermediate_size": 8, "num_hidden_layers": 1}
    text |= {"num_attention_heads": 2, "num_key_value_heads": 2, "use_cache": False}
    text["rope_parameters"] = {"rope_type": "default", "mrope_section": [1, 1, 1]}
    vision = {"depth": 1, "embed_dim": 8, "hidden_size": 12, "num_heads": 2, "patch_size": 1}
    vision |= {"spatial_merge_size": 1, "temporal_patch_size": 1}
    config = transformers.Qwen2VLConfig(text_config=text, vision_config=vision, image_token_id=0)

    def collate(heights):
        grids = torch.tensor([[1, height, 2] for height in heights])
        tokens = torch.tensor([[5, *[0] * 2 * height, *range(2 * height, 8)] for height in heights])
        batch = {"input_ids": tokens, "labels": tokens, "mm_token_type_ids": (tokens == 0).int()}
        return batch | {"pixel_values": torch.ones(2 * sum(heights), 3), "image_grid_thw": grids}

    heights = [1 + row % 3 for row in range(2 * BATCHES - 1)]
    model = transformers.Qwen2VLForConditionalGeneration(config)
    arguments = _arguments(remove_unused_columns=False)
    return transformers.Trainer(model, arguments, collate, heights, heights)


def _trl_trainer(kind, arguments, column, rows, **more):
    datasets.disable_progress_bars()

    def dataset_of(count, seed):
        return datasets.Dataset.from_dict({column: elastic_trainings._texts(count, seed)})

    return kind(
        elastic_trainings._llama(),
        args=arguments,
        train_dataset=dataset_of(24, 0),
        eval_dataset=dataset_of(rows, 1),
        processing_class=elastic_trainings._tokenizer(),
        **more,
    )


def _grpo_trainer():
    def length(completions, **_):
        return [float(len(completion)) for completion in completions]

    arguments = _arguments(trl.GRPOConfig, num_generations=2, max_completion_length=3)
    return _trl_trainer(trl.GRPOTrainer, arguments, "prompt", BATCHES, reward_funcs=length)


class _CallsTheUsualLoop(transformers.Trainer):
    def evaluation_loop(self, *args, **kwargs):
        output = super().evaluation_loop(*args, **kwargs)
        output.metrics["eval_twice"] = 2 * output.metrics["eval_loss"]
        return output


SHARED = {
    "compute_metrics": _llama_trainer,
    "generate": _t5_trainer,
    "the metrics of SFT": lambda: _trl_trainer(
        trl.SFTTrainer, _arguments(trl.SFTConfig), "text", 2 * BATCHES - 1
    ),
    "GRPO": _grpo_trainer,
    "Qwen2-VL": _qwen_vl_trainer,
    "a subclass that calls the usual loop": lambda: _llama_trainer(_CallsTheUsualLoop),
    "persistent loader processes": lambda: _llama_trainer(
        dataloader_num_workers=1, dataloader_persistent_workers=True
    ),
    "two datasets": lambda: _llama_trainer(rows={"a": _rows(BATCHES, 1), "b": _rows(BATCHES, 2)}),
}
WITH_RANDOM_NUMBERS = ("generate", "GRPO")


class _OwnLoop(transformers.Trainer):
    def evaluation_loop(self, dataloader, *_, **__):
        self.model.eval()
        losses = [self.prediction_step(self.model, batch, True)[0] for batch in dataloader]
        metrics = {"eval_loss": float(sum(losses))}
        return transformers.trainer_utils.EvalLoopOutput(None, None, metrics, len(losses))


def _collecting(collect):
    """`collect` gets the Trainer and a batch's loss, and returns the sum of all losses so far."""

    class Collecting(transformers.Trainer):
        def prediction_step(self, *args, **kwargs):
            result = super().prediction_step(*args, **kwargs)
            collect(self, result[0])
            return result

        def log(self, logs, *args):
            super().log(logs | {"collected": float(collect(self, torch.zeros(())))}, *args)

    return lambda: _llama_trainer(Collecting)


_LOSSES = []


def _in_global_list(_, loss):
    _LOSSES.append(float(loss))
    return sum(_LOSSES)


def _in_tensor_of_trainer(trainer, loss):
    return vars(trainer).setdefault("histogram", torch.zeros(100))[17].add_(loss)


def _with_logits(function):
    def trainer():
        made = _llama_trainer()
        made.preprocess_logits_for_metrics = lambda logits, _: function(logits)
        made.compute_metrics = lambda prediction: {"rows": len(prediction.label_ids)}
        return made

    return trainer


def _with_batch_metrics():
    trainer = _llama_trainer()
    trainer.args.batch_eval_metrics = True
    trainer.compute_metrics = lambda _, compute_result: {"is_last": int(compute_result)}
    return trainer


def _stream():
    rows = datasets.Dataset.from_list(_rows(2 * BATCHES - 1, 1))
    return _llama_trainer(rows=rows.to_iterable_dataset())


# Each has a Trainer, and a part of the reason in the log.
NOT_SHARED = {
    "a stream": (_stream, "no DataLoader of an indexed dataset"),
    "an own loop": (lambda: _llama_trainer(_OwnLoop), "evaluation loop of its own"),
    "a global list": (_collecting(_in_global_list), "changes a variable of the script"),
    "a tensor of the Trainer": (_collecting(_in_tensor_of_trainer), "changes the Trainer"),
    "batch_eval_metrics": (_with_batch_metrics, "batch_eval_metrics"),
    "large logits": (_with_logits(lambda logits: logits.repeat(1, 1, 1500)), "too large to send"),
}


class _Staggered(transformers.TrainerCallback):
    def __init__(self, me):
        self._me = me

    def on_step_end(self, args, state, control, **_):
        if control.should_evaluate and self._me.number > 0:
            self._me.await_file(f"evaluated-{state.global_step}.0")

    def on_step_begin(self, args, state, control, **_):
        if state.global_step == 2:  # the next evaluation would replace the results of the first
            self._me.meet(f"evaluated-{state.global_step}")

    def on_train_end(self, args, state, control, **_):
        """The others make the last evaluation only when worker 0 has left the job."""
        Path(f"evaluated-{state.global_step}.{self._me.number}").touch()


def _watch_batches(trainer, watch):
    """The files of `Me.count()` are no trace that a check could see."""
    original = trainer.prediction_step

    def prediction_step(*args, **kwargs):
        watch()
        return original(*args, **kwargs)

    trainer.prediction_step = prediction_step


class _LateInLastStep(transformers.TrainerCallback):
    """Worker 0 makes the last step alone and leaves, after the others have begun that step."""

    def __init__(self, me):
        def on_step_begin(args, state, control, **_):
            if state.global_step == args.max_steps - 1:
                me.meet("last-step")
                if me.number > 0:
                    me.await_file(f"evaluated-{args.max_steps}.0")

        self.on_step_begin = on_step_begin


def with_trainer(me, name, is_staggered=False, is_late=False):
    def watch():
        me.count("evaluated")
        time.sleep(_SLOW_BATCH_SECONDS if is_staggered and me.number > 0 else 0)

    trainer = SHARED[name]() if name in SHARED else NOT_SHARED[name][0]()
    _watch_batches(trainer, watch)
    if is_staggered:
        trainer.add_callback(_Staggered(me))
    if is_late:
        trainer.add_callback(_LateInLastStep(me))
    return me.train(trainer)


def with_fault(me, victim=None):
    """Early stopping ends the job. In their fourth batch, all workers wait for the test's fault."""

    def watch():
        if me.count("evaluated") == 4 and me.workers > 1:
            if me.number == victim:
                os.kill(os.getpid(), signal.SIGKILL)
            Path("waits-for-fault").touch()
            me.await_file("fault")

    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "save_steps": 2}
    trainer = _llama_trainer(max_steps=20, learning_rate=0.3, save_strategy="steps", **best)
    trainer.add_callback(transformers.EarlyStoppingCallback(2, early_stopping_threshold=9.0))
    _watch_batches(trainer, watch)
    if victim is not None and me.number != victim:  # so that the victim gets batches
        trainer.add_callback(_AfterVictim(me, victim))
    return me.train(trainer)


class _AfterVictim(transformers.TrainerCallback):
    def __init__(self, me, victim):
        def on_step_end(args, state, control, **_):
            if control.should_evaluate:
                me.await_file(f"victim-{victim}-has-ended")

        self.on_step_end = on_step_end


def with_steps(me, variant="loader"):
    """The validation steers the learning rate. It draws random numbers, and returns float16."""
    torch.manual_seed(0)
    model, points = torch.nn.Linear(4, 1), torch.randn(3 * BATCHES - 1, 4)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    seen = []

    def validate(batch):
        me.count("evaluated")
        time.sleep(_SLOW_BATCH_SECONDS if me.number > 0 and variant in ("loader", "list") else 0)
        if variant == "a trace":
            seen.append(len(batch))
        output = model(batch.abs() + torch.randn(()) / 100)
        return {"loss": output.square().mean(), "halves": output.half(), "rows": len(batch)}

    validation = {
        "list": list(points.split(3)),
        "other signs": DataLoader(torch.cat([points[:-1], points[-1:] * (-1) ** me.number]), 3),
        "an iterator": datasets.Dataset.from_dict({"x": points}).to_iterable_dataset(),
    }.get(variant, DataLoader(points, 3))
    if variant == "an iterator":
        validation = DataLoader(validation, 3, collate_fn=_stack_rows)
    steps = Steps(model, DataLoader(points, 2), 3, {"optimizer": optimizer}, job=me.job)
    me.meet("joined")
    history = {}
    for step in steps.until(4):
        for batch in steps.batches():
            steps.backward(model(batch).square().mean())
        optimizer.step()
        if step % 2 == 0:
            continue
        if me.number > 0:
            me.await_file(f"evaluated-{step}")
        with torch.no_grad():
            if variant == "a further call on one worker" and me.number == 0:
                _map_with_factor(steps, validate, validation, 5)
            results = _map_with_factor(steps, validate, validation, 1)
        Path(f"evaluated-{step}").touch()
        if step == 1:  # the next evaluation would replace results that the others still need
            me.meet("evaluated-first")
        optimizer.param_groups[0]["lr"] = float(sum(own["loss"] for own in results)) / 100
        history[step] = repr(results)
    return history, model.weight.tolist(), seen


def _stack_rows(rows):
    return torch.tensor([row["x"] for row in rows])


def _map_with_factor(steps, validate, loader, factor):
    return steps.map(lambda batch: validate(factor * batch), loader)
