# Tests _trainer/library_options.py, _trainer/adapter.py, _elastic/adapter.py.
"""A Trainer's job is interrupted, and the next worker has another version of a library."""

import dataclasses

import pytest

peft = pytest.importorskip("peft")

import torch  # noqa: E402
import transformers  # noqa: E402

import gradfold  # noqa: E402
import gradfold.testing  # noqa: E402
import gradfold.transformers  # noqa: E402
from gradfold._trainer import settings  # noqa: E402
from gradfold._trainer.library_options import LibraryOptions  # noqa: E402

STEPS, INTERRUPTED_AT = 4, 2


@dataclasses.dataclass
class Arguments(transformers.TrainingArguments):
    new_switch: bool = False
    new_size: int | None = None

    def __post_init__(self):
        super().__post_init__()
        if self.new_size is None:
            self.new_size = 3 * self.per_device_train_batch_size
        self.fsdp_config = {"min_num_params": 0, "xla": False, "xla_fsdp_grad_ckpt": False}


class ArgumentsThatDeriveOnce(Arguments):
    def __post_init__(self):
        is_derived = hasattr(self, "_is_derived")
        super().__post_init__()
        if is_derived:
            raise ValueError("two options that exclude each other are set")
        self._is_derived = True


class Config(transformers.LlamaConfig):
    new_scale: float = 1.0


class ConfigWithLongerDict(Config):
    def __post_init__(self, **kwargs):
        super().__post_init__(**kwargs)
        self.rope_parameters.setdefault("new_share", 1.0)


@dataclasses.dataclass
class Eva(peft.EvaConfig):
    new_limit: int = 5


@dataclasses.dataclass
class Lora(peft.LoraConfig):
    new_names: list[str] = dataclasses.field(default_factory=lambda: ["all"])


class AdamW(torch.optim.AdamW):
    def __init__(self, weights, lr, new_clip=1.0, **options):
        super().__init__(weights, lr, **options)
        self.param_groups[0]["new_clip"] = new_clip


OLD = {
    "arguments": transformers.TrainingArguments,
    "config": transformers.LlamaConfig,
    "lora": peft.LoraConfig,
    "eva": peft.EvaConfig,
    "optimizer": torch.optim.AdamW,
}
NEW = {"arguments": Arguments, "config": Config, "lora": Lora, "eva": Eva, "optimizer": AdamW}


class Interrupted(Exception):
    pass


class Watcher(transformers.TrainerCallback):
    def __init__(self, interrupted_at):
        self.interrupted_at, self.steps = interrupted_at, []

    def on_step_begin(self, args, state, control, **_):
        self.steps.append(state.global_step)
        if state.global_step == self.interrupted_at:
            raise Interrupted


def train(job, library, options, interrupted_at=None):
    """Returns the worker's first step, and its weights."""

    def new(kind, *arguments, **usual):
        return library[kind](*arguments, **usual | options.get(kind, {}))

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    sizes["transformers.js_config"] = {"kv_cache_dtype": {"fp16": "float16", "q4f16": "float16"}}
    model = transformers.LlamaForCausalLM(new("config", vocab_size=9, num_hidden_layers=1, **sizes))
    lora = new("lora", r=2, target_modules=["q_proj"])
    lora.eva_config = new("eva")
    model = peft.get_peft_model(model, lora)
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    quiet = {"disable_tqdm": True, "save_strategy": "no", "use_cpu": True}
    watcher = Watcher(interrupted_at)
    trainer = transformers.Trainer(
        model,
        new("arguments", "out", per_device_train_batch_size=2, max_steps=STEPS, **quiet),
        train_dataset=[{"input_ids": row, "labels": row} for row in torch.randint(9, (8, 4))],
        callbacks=[watcher],
        optimizers=(new("optimizer", weights, 0.01), None),
    )
    gradfold.transformers.make_elastic(trainer, job)
    trainer.train()
    return watcher.steps[0], [weight.tolist() for weight in weights]


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    with gradfold.testing.server() as server, pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADFOLD_SERVER", server.address)
        patch.setenv("GRADFOLD_CHECKPOINT_EVERY", "1")
        patch.chdir(tmp_path_factory.mktemp("upgrades"))
        yield train("undisturbed", OLD, {})[1]


def begin(job, library, options):
    with pytest.raises(Interrupted):
        train(job, library, options, INTERRUPTED_AT)


@pytest.mark.parametrize(
    "first, second",
    [
        (OLD, NEW | {"config": ConfigWithLongerDict}),
        (OLD, NEW | {"arguments": ArgumentsThatDeriveOnce}),
        (NEW, OLD),
    ],
    ids=["adds", "derives once", "removes"],
)
@pytest.mark.sampled
def test_options_with_their_defaults_do_not_strand_a_job(undisturbed, name, first, second):
    begin(name, first, {})
    first_step, weights = train(name, second, {})
    assert first_step > 0 and weights == undisturbed


SET_OPTIONS = {
    "new_switch=true": {"arguments": {"new_switch": True}},
    "model.config.new_scale=2.0": {"config": {"new_scale": 2.0}},
    "model.config.own_attribute=1": {"config": {"own_attribute": 1}},
    'peft_config.default.new_names=["q"]': {"lora": {"new_names": ["q"]}},
    "peft_config.default.eva_config.new_limit=6": {"eva": {"new_limit": 6}},
    "the optimizer's group 0: new_clip=2.0": {"optimizer": {"new_clip": 2.0}},
}


@pytest.mark.parametrize("line", [*SET_OPTIONS, "new_size=7"])
@pytest.mark.sampled
def test_a_worker_that_sets_a_new_option_is_refused(undisturbed, name, line):
    begin(name, OLD, {})
    with pytest.raises(gradfold.AlreadyExists) as refusal:
        train(name, NEW, SET_OPTIONS.get(line, {"arguments": {"new_size": 7}}))
    key = line.partition("=")[0]
    assert f"have no '{key}', but this worker has '{line}'" in str(refusal.value)
    assert "gradfoldctl import" in str(refusal.value)


@pytest.mark.parametrize("line", SET_OPTIONS)
@pytest.mark.sampled
def test_a_worker_that_lacks_an_option_which_the_job_has_set_is_refused(undisturbed, name, line):
    library = OLD | {kind: NEW[kind] for kind in SET_OPTIONS[line]}
    begin(name, library, SET_OPTIONS[line])
    with pytest.raises(gradfold.AlreadyExists) as refusal:
        train(name, OLD, {})
    key = line.partition("=")[0]
    assert f"have '{line}', but this worker has no '{key}'" in str(refusal.value)


def with_rope(**entries):
    usual = {"rope_type": "yarn", "factor": 2.0, "rope_theta": 10000.0}
    return {"config": {"rope_parameters": usual | entries}}


@pytest.mark.parametrize(
    "first, second, key",
    [
        ({}, {"arguments": {"max_grad_norm": 2.0}}, "max_grad_norm"),
        ({}, {"optimizer": {"weight_decay": 0}}, "the optimizer's group 0: weight_decay"),
        ({"optimizer": {"weight_decay": 0}}, {}, "the optimizer's group 0: weight_decay"),
        ({"lora": {"alpha_pattern": {"q_proj": 3}}}, {}, "peft_config.default.alpha_pattern"),
        ({}, {"eva": {"rho": 3.0}}, "peft_config.default.eva_config.rho"),
        (with_rope(), with_rope(truncate=False), "model.config.rope_parameters"),
        (with_rope(truncate=False), with_rope(), "model.config.rope_parameters"),
    ],
)
@pytest.mark.sampled
def test_an_option_that_both_versions_know_must_be_equal(undisturbed, name, first, second, key):
    begin(name, OLD, first)
    with pytest.raises(gradfold.AlreadyExists) as refusal:
        train(name, NEW, second)
    assert str(refusal.value).count(f"'{key}") == 2


def test_a_job_without_the_list_of_set_options_is_accepted(undisturbed, name, monkeypatch):
    with monkeypatch.context() as as_in_0_18:
        as_in_0_18.setattr(LibraryOptions, "lines", lambda *_: {})
        begin(name, NEW, SET_OPTIONS["new_switch=true"])
    with pytest.raises(gradfold.AlreadyExists, match="'seed=42', not 'seed=1'"):
        train(name, OLD, {"arguments": {"seed": 1}})
    first_step, weights = train(name, OLD, {})
    assert first_step > 0 and weights == undisturbed


def test_the_first_entries_of_a_long_dict_are_compared_in_an_old_job(
    undisturbed, name, monkeypatch
):
    with monkeypatch.context() as as_in_0_18:
        as_in_0_18.setattr(LibraryOptions, "lines", lambda *_: {})
        begin(name, OLD, with_rope())
    with pytest.raises(gradfold.AlreadyExists, match=r'"factor": 2\.0.*"factor": 4\.0'):
        train(name, OLD, with_rope(factor=4.0))
    assert train(name, OLD | {"config": ConfigWithLongerDict}, with_rope())[0] > 0


def test_a_job_that_has_recorded_a_path_in_a_short_dict_continues(undisturbed, name, monkeypatch):
    options = {"config": {"tower": {"path": "/models/tower", "size": 1}}}
    with monkeypatch.context() as as_in_0_17:
        as_in_0_17.setattr(settings, "_is_path", lambda value: False)
        begin(name, OLD, options)
    first_step, weights = train(name, OLD, options)
    assert first_step > 0 and weights == undisturbed
