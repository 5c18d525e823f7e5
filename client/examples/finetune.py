"""Fine-tunes a pretrained model to tell what kind of thing a dictionary definition describes.

This is an ordinary script for one machine, which does not import gradfold and needs no GPU. It
needs PyTorch, transformers and accelerate. The definitions come from WordNet, which is Debian's
package wordnet-base. Run the script alone, or as the first of several machines:

    python finetune.py
    gradfold worker --job words --listen 0.0.0.0:7433 python finetune.py
"""

import argparse
import hashlib
import random
from pathlib import Path

import torch
import transformers

NOUNS = Path("/usr/share/wordnet/data.noun")
# WordNet files each noun under a numbered topic.
TOPICS = {
    "05": "animal",
    "06": "object",
    "13": "food",
    "15": "place",
    "18": "person",
    "20": "plant",
}
DEFINITIONS_PER_TOPIC = 116
TEST_ROWS = 120
MAX_TOKENS = 16
QUESTION = "a flat round bread that is baked with tomatoes and cheese"


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument(
        "--model",
        default="sentence-transformers/all-MiniLM-L6-v2",
        help="a text encoder's name on the Hugging Face Hub, or its folder [default: %(default)s]",
    )
    parser.add_argument(
        "--output", default="words", help="folder for the trained model [default: %(default)s]"
    )
    options = parser.parse_args()
    if not NOUNS.exists():
        parser.error(f"cannot find '{NOUNS}'. Install it with: apt install wordnet-base")
    return options


def read_definitions():
    """Returns shuffled pairs of a definition and its label, equally many for each topic."""
    definitions = {topic: [] for topic in TOPICS}
    for line in NOUNS.read_text("utf-8").splitlines():
        fields, separator, gloss = line.partition(" | ")
        if not separator:  # the file begins with its licence
            continue
        topic = fields.split()[1]
        if topic in definitions:
            without_examples = gloss.split(";")[0]
            definitions[topic].append(without_examples.strip())
    rows = []
    for label, topic in enumerate(TOPICS):
        chosen = random.sample(definitions[topic], DEFINITIONS_PER_TOPIC)
        rows += [(text, label) for text in chosen]
    random.shuffle(rows)
    return rows


def compute_accuracy(prediction):
    is_right = prediction.predictions.argmax(axis=1) == prediction.label_ids
    return {"accuracy": is_right.mean()}


class PrintAccuracy(transformers.TrainerCallback):
    def on_evaluate(self, args, state, control, metrics, **kwargs):
        percent = 100 * metrics["eval_accuracy"]
        print(f"step {state.global_step:2}: test accuracy {percent:.0f} %", flush=True)


def classify(model, tokenizer, text):
    tokens = tokenizer(text, return_tensors="pt").to(model.device)
    with torch.no_grad():
        label = model.eval()(**tokens).logits.argmax().item()
    return model.config.id2label[label]


def hash_weights(model):
    digest = hashlib.sha256()
    for weight in model.parameters():
        digest.update(weight.detach().cpu().numpy().tobytes())
    return digest.hexdigest()[:16]


def main():
    options = parse_options()
    transformers.set_seed(0)
    tokenizer = transformers.AutoTokenizer.from_pretrained(options.model)
    model = transformers.AutoModelForSequenceClassification.from_pretrained(
        options.model, id2label=dict(enumerate(TOPICS.values())), dtype=torch.float32
    )
    # The embeddings are half of the weights, and a step is faster without them.
    model.get_input_embeddings().requires_grad_(False)

    examples = [
        {**tokenizer(text, truncation=True, max_length=MAX_TOKENS), "label": label}
        for text, label in read_definitions()
    ]
    arguments = transformers.TrainingArguments(
        options.output,
        max_steps=36,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=4,  # several workers can share these batches
        learning_rate=3e-4,
        warmup_steps=4,
        eval_on_start=True,
        eval_strategy="steps",
        eval_steps=6,
        per_device_eval_batch_size=TEST_ROWS,
        save_strategy="no",
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        model,
        arguments,
        train_dataset=examples[TEST_ROWS:],
        eval_dataset=examples[:TEST_ROWS],
        processing_class=tokenizer,
        compute_metrics=compute_accuracy,
        callbacks=[PrintAccuracy()],
    )
    # Otherwise, the Trainer adds the mean losses of a step's batches instead of averaging them.
    trainer.model_accepts_loss_kwargs = False
    trainer.train()
    trainer.save_model()
    print(f'"{QUESTION}": {classify(model, tokenizer, QUESTION)}')
    print(f"weights {hash_weights(model)}")


if __name__ == "__main__":
    main()
