"""`--sync-every` in frameworks: all ranks end with the weights of the last checkpoint."""

import os

import pytest

torch = pytest.importorskip("torch")

import starts  # noqa: E402
from machines import die, weights_of  # noqa: E402
from resumed import BATCH, Model, samples, with_accelerate  # noqa: E402


def assert_saved(saved, final):
    assert saved and all(torch.equal(saved[name], final[name]) for name in saved)


def sft_with_lora(fail, stops_early):
    import datasets
    import peft
    import tokenizers
    import transformers
    import trl

    import gradfold.transformers

    class Failing(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            fail(state.global_step)

    torch.manual_seed(0)
    sizes = dict(vocab_size=32, hidden_size=32, intermediate_size=32, num_attention_heads=2)
    base = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
    lora = peft.LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(base, lora)
    data = datasets.Dataset.from_dict({"input_ids": torch.randint(32, (64, 8)).tolist()})
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(32)}, "0"))
    args = trl.SFTConfig(
        "out",
        max_steps=13,
        learning_rate=0.01,
        use_cpu=True,
        bf16=False,
        per_device_train_batch_size=BATCH,
        eval_strategy="steps",
        eval_steps=5,
        save_steps=5,
        metric_for_best_model="loss",
    )
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="1")
    trainer = trl.SFTTrainer(
        model, args, train_dataset=data, eval_dataset=data.take(4), processing_class=tokenizer
    )
    trainer.add_callback(Failing)
    gradfold.transformers.resume(trainer, every=3)
    if stops_early:
        trainer.add_callback(transformers.EarlyStoppingCallback(1, early_stopping_threshold=9))
    trainer.train()
    torch.distributed.barrier()
    saved = peft.load_peft_weights("out/checkpoint-10" if stops_early else "out/checkpoint-13")
    assert_saved(saved, peft.get_peft_model_state_dict(model))
    return model


def lightning(fail, stops_early):
    import pytorch_lightning as pl

    import gradfold.lightning

    class Module(pl.LightningModule):
        def training_step(self, batch, _):
            self.log("loss", loss := self.model(**batch)["loss"], sync_dist=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.05)

    module = Module()
    module.model = Model(fail)
    stopping = pl.callbacks.EarlyStopping("loss", min_delta=99, patience=1 if stops_early else 9)
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=2,
        max_epochs=3,
        logger=False,
        enable_progress_bar=False,
        callbacks=[gradfold.lightning.Resume(every=3), stopping],
    )
    trainer.fit(module, torch.utils.data.DataLoader(samples(), BATCH))
    assert trainer.global_step == (10 if stops_early else 15)
    saved = torch.load(trainer.checkpoint_callback.best_model_path)
    assert_saved(saved["state_dict"], module.state_dict())
    return module


def accelerate(fail, _):
    with_accelerate(model := Model(fail), every=3)
    return model


def killed_once(again, script, stops_early):
    def fail(step):
        if step == 7 and not again:
            die()

    os.environ["GRADFOLD_SYNC_EVERY"] = "4"
    model = script(fail, stops_early)
    from gradfold._diloco.registry import registry

    assert again and registry.count == 1
    return weights_of(model)


@pytest.mark.parametrize(
    "script, stops_early",
    [
        (sft_with_lora, False),
        (sft_with_lora, True),
        (lightning, False),
        (lightning, True),
        (accelerate, False),
    ],
)
@pytest.mark.slow
def test_a_resumed_framework_ends_with_one_model(far, name, script, stops_early):
    run = starts.start(far.where, name, 2, killed_once, script=script, stops_early=stops_early)
    assert "resumed from step" in run.said
    assert (run.results[0] == run.results[1]).all()
