"""Load the recipes' run folders without hpc_fl, and write what their models say into results.json.

The working folder holds the base models, the folder `samples` and the runs. The arguments name the runs.
"""

import csv
import json
import sys
from functools import partial
from pathlib import Path

import torch
import transformers
from peft import PeftModel
from torch.nn.functional import cross_entropy


def read_test_rows(name):
    return [json.loads(line) for line in Path("samples", name, "test.jsonl").read_text().splitlines()]


def images(run):
    """Return the loss on the test images."""
    import timm

    model = timm.create_model("local-dir:resnet", num_classes=3, checkpoint_path=f"{run}/model.safetensors")
    transform = timm.data.create_transform(**timm.data.resolve_data_config(model=model))
    test = timm.data.create_dataset("", "samples/images/test", transform=transform)
    inputs, labels = torch.utils.data.default_collate([test[index] for index in range(len(test))])
    return cross_entropy(model.eval()(inputs), labels).item()


def text_classes(run):
    """Return the share of the tickets that get the name of their class."""
    classify = transformers.pipeline("text-classification", run, tokenizer="bert")
    rows = list(csv.DictReader(Path("samples/tickets.csv").read_text().splitlines()))
    return sum(classify(row["text"])[0]["label"] == row["label"] for row in rows) / len(rows)


def token_classes(run):
    """Return the tags of the first test sentence."""
    tag = transformers.pipeline("token-classification", run, tokenizer="bert", ignore_labels=[])
    return [token["entity"] for token in tag(" ".join(read_test_rows("entities")[0]["words"]))]


def generation(run):
    """Return the share of the test rows whose target the model generates."""
    tokenizer = transformers.AutoTokenizer.from_pretrained("t5")
    model = transformers.AutoModelForSeq2SeqLM.from_pretrained(run)
    matches = []
    for row in read_test_rows("records"):
        tokens = tokenizer(row["source"], text_target=row["target"], return_tensors="pt")
        generated = model.generate(tokens["input_ids"], max_new_tokens=8)
        matches.append(generated[0, 1:].tolist() == tokens["labels"][0].tolist())
    return sum(matches) / len(matches)


def load_chat_model(run):
    four_bits = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    base = transformers.AutoModelForCausalLM.from_pretrained("llama", quantization_config=four_bits)
    return PeftModel.from_pretrained(base, f"{run}/adapter")


def before_and_after(measure, run):
    """Return `measure(model, tokenizer)` of the base model and of the tuned one."""
    model = load_chat_model(run)
    tokenizer = transformers.AutoTokenizer.from_pretrained("llama")
    with model.disable_adapter():
        before = measure(model, tokenizer)
    return before, measure(model, tokenizer)


def answer(model, tokenizer):
    question = read_test_rows("chats")[0]["prompt"]
    prompt = tokenizer.apply_chat_template(question, add_generation_prompt=True, return_tensors="pt")
    generated = model.generate(**prompt.to(model.device), max_new_tokens=4, do_sample=False)
    return tokenizer.decode(generated[0, prompt["input_ids"].shape[1] :])


def margin(model, tokenizer):
    """Return the log-probability of the chosen test answers less that of the rejected ones, for each row."""
    margins = []
    for row in read_test_rows("preferences"):
        losses = {}
        for key in ("chosen", "rejected"):
            tokens = tokenizer.apply_chat_template(row["prompt"] + row[key], return_tensors="pt")["input_ids"]
            losses[key] = cross_entropy(model(tokens).logits[0, :-1].float(), tokens[0, 1:], reduction="sum")
        margins.append((losses["rejected"] - losses["chosen"]).item())
    return margins


READERS = {
    "images": images,
    "text_classes": text_classes,
    "token_classes": token_classes,
    "generation": generation,
    "sft": partial(before_and_after, answer),
    "dpo": partial(before_and_after, margin),
}

if __name__ == "__main__":
    assert "hpc_fl" not in sys.modules
    sys.modules["hpc_fl"] = None  # Importing it now fails.
    with torch.no_grad():
        Path("results.json").write_text(json.dumps({run: READERS[run](run) for run in sys.argv[1:]}))
