"""Tiny models, data and programs with which tests run the recipes of docs/examples/recipes."""

import json
import re
import sys

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers, processors

from support import jobs

RECIPES = jobs.ROOT / "docs" / "examples" / "recipes"
CHAT_TEMPLATE = (
    "{% for message in messages %}{{ message.role }} : {{ message.content }} </s> {% endfor %}"
    "{% if add_generation_prompt %}assistant : {% endif %}"
)
SPECIAL_TOKENS = {"pad_token": "<pad>", "eos_token": "</s>", "unk_token": "<unk>"}


def write_samples(folder, count):
    """Write the recipes' sample data, with `count` samples at each site."""
    code, output = jobs.run([sys.executable, RECIPES / "sample_data.py", folder, f"--samples={count}"])
    assert code == 0, output


def save_tokenizer(folder, samples, template):
    """Save a tokenizer with a token for each word in the folder `samples`. Return the number of tokens."""
    text = " ".join(file.read_text() for file in [*samples.rglob("*.jsonl"), *samples.glob("*.csv")])
    words = sorted(set(re.findall(r"\w+|[^\w\s]+", f"{text} : . ,")))
    vocabulary = {word: number for number, word in enumerate([*SPECIAL_TOKENS.values(), *words])}
    backend = Tokenizer(models.WordLevel(vocabulary, unk_token="<unk>"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    backend.post_processor = processors.TemplateProcessing(template, special_tokens=[("</s>", 1)])
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend, chat_template=CHAT_TEMPLATE, model_max_length=64, **SPECIAL_TOKENS
    )
    tokenizer.save_pretrained(folder)
    return len(vocabulary)


def save_bert(folder, samples):
    config = transformers.BertConfig(
        vocab_size=save_tokenizer(folder, samples, "</s> $A </s>"),
        hidden_size=32,
        intermediate_size=32,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    torch.manual_seed(0)
    transformers.BertModel(config).save_pretrained(folder)


def save_t5(folder, samples):
    config = transformers.T5Config(
        vocab_size=save_tokenizer(folder, samples, "$A </s>"),
        d_model=32,
        d_kv=16,
        d_ff=32,
        num_layers=1,
        num_heads=2,
        decoder_start_token_id=0,
    )
    torch.manual_seed(0)
    transformers.T5ForConditionalGeneration(config).save_pretrained(folder)


def save_llama(folder, samples):
    """Save a chat model in bfloat16, as most are published. Its width is one block of bitsandbytes."""
    config = transformers.LlamaConfig(
        vocab_size=save_tokenizer(folder, samples, "$A"),
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.1,  # An adapter cannot make the logits larger than the frozen head allows.
        pad_token_id=0,
        bos_token_id=None,
        eos_token_id=1,
    )
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).bfloat16().save_pretrained(folder)


def python_arguments(preamble, script, *arguments):
    """Return Python's arguments for running the code `preamble`, and then `script` as the main program."""
    start = (
        "import runpy, sys\n"
        "del sys.argv[0]\n"
        f"sys.path[0] = {str(script.parent)!r}\n"
        "runpy.run_path(sys.argv[0], run_name='__main__')"
    )
    return ["-c", f"{preamble}\n{start}", str(script), *arguments]


def read_results(folder, runs, preamble, variables):
    """Return what recipe_results.py finds for each of the `runs` in `folder`."""
    script = jobs.ROOT / "tests" / "support" / "recipe_results.py"
    code, output = jobs.run([sys.executable, *python_arguments(preamble, script, *runs)], folder, **variables)
    assert code == 0, output
    return json.loads((folder / "results.json").read_text())
