"""TRL's own trainers under `federate` on four ranks, or with the argument "local" inside `local=`."""

import copy
import random
import sys
from functools import partial

import datasets
import peft
import pytest
import torch
import transformers
import trl
from tokenizers import Tokenizer, models, pre_tokenizers
from torch import distributed as dist
from torch.nn.utils import parameters_to_vector

import hpc_fl
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.integrations.parties import of_all_ranks
from hpc_fl.integrations.transformers import federate

WORDS = ["<pad>", "<end>", *"abcdefgh"]
QUIET = {"use_cpu": True, "bf16": False, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
QUIET |= {"output_dir": "out", "gradient_checkpointing": False}
STEPS = {"max_steps": 4, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
STEPS |= {"optim": "sgd", "learning_rate": 0.1, "lr_scheduler_type": "constant", "max_grad_norm": 0}
GENERATION = {"num_generations": 2, "max_completion_length": 4, "beta": 0.1}

words = Tokenizer(models.WordLevel({word: place for place, word in enumerate(WORDS)}, unk_token="<pad>"))
words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
TOKENIZER = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>")


def make_model(kind=transformers.LlamaForCausalLM):
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    tokens = {"vocab_size": len(WORDS), "pad_token_id": 0, "eos_token_id": 1}
    return kind(transformers.LlamaConfig(initializer_range=0.3, num_labels=1, **sizes, **tokens))


def with_lora():
    return peft.get_peft_model(make_model(), peft.LoraConfig(r=2, task_type="CAUSAL_LM"))


def make_rows(count, seed, *columns):
    rng = random.Random(seed)
    texts = {}
    for name in columns:
        texts[name] = [" ".join(["", *rng.choices(WORDS[2:], k=rng.randint(2, 6)), ""]) for _ in range(count)]
    return datasets.Dataset.from_dict(texts)


def make_trainer(name, count, data_seed, model=None, **settings):
    extra = {}
    if name == "SFT":
        data = make_rows(count, data_seed, "text")
    elif name == "KTO":
        data = make_rows(count, data_seed, "prompt", "completion").add_column(
            "label", [True, False] * (count // 2)
        )
    elif name in ("GRPO", "RLOO"):
        data = make_rows(count, data_seed, "prompt")
        settings |= GENERATION
        extra["reward_funcs"] = lambda completions, **_: [float(text.count("a")) for text in completions]
    else:
        data = make_rows(count, data_seed, "prompt", "chosen", "rejected")
    if name == "Reward":
        model = make_model(transformers.LlamaForSequenceClassification)
    config = getattr(trl, f"{name}Config")(**QUIET, **STEPS, **settings)
    trainer = getattr(trl, f"{name}Trainer")(
        model=model or with_lora(),
        args=config,
        train_dataset=data,
        eval_dataset=data,
        processing_class=TOKENIZER,
        **extra,
    )
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def trained(model):
    return parameters_to_vector(param for param in model.parameters() if param.requires_grad).detach()


def uneven_rows(size):
    """Every other party's epoch has three batches on each rank, and so ends in the middle of a step."""
    return 2 * size * (3 + dist.get_rank() // size % 2)


class Recorder(transformers.TrainerCallback):
    """Keeps the trained weights after the first step, and each step's batches."""

    def __init__(self, trainer):
        self.steps = []
        self.get_batches = trainer.get_batch_samples
        trainer.get_batch_samples = self.record
        trainer.add_callback(self)

    def record(self, *args):
        batches, tokens = self.get_batches(*args)
        self.steps.append(copy.deepcopy(batches))
        return batches, tokens

    def on_step_end(self, args, state, control, model, **_):
        if state.global_step == 1:
            self.first = trained(model)


def plain_fedavg(model, steps_by_rank, weights, size):
    """Train two rounds of two steps in plain PyTorch, on the mean loss of each party's tokens in a step."""
    for steps in ((0, 1), (2, 3)):
        mean = 0
        for first in range(0, len(weights), size):
            local = copy.deepcopy(model)
            for step in steps:
                batches = [batch for own in steps_by_rank[first : first + size] for batch in own[step]]
                losses = []
                for batch in batches:
                    logits = local(batch["input_ids"], attention_mask=batch["attention_mask"]).logits
                    labels = batch["labels"][:, 1:]
                    loss = torch.nn.functional.cross_entropy(logits[:, :-1].mT, labels, reduction="none")
                    losses.append(loss[labels != -100])
                torch.cat(losses).mean().backward()
                torch.optim.SGD(local.parameters(), 0.1).step()
                local.zero_grad()
            mean = mean + trained(local) * weights[first] / sum(weights[::size])
        torch.nn.utils.vector_to_parameters(
            mean, (param for param in model.parameters() if param.requires_grad)
        )
    return trained(model)


def sft_equals_plain_fedavg(size):
    count = uneven_rows(size)
    trainer = make_trainer("SFT", count, dist.get_rank() // size, eval_strategy="steps", eval_steps=1)
    start = trained(trainer.model)
    recorder = Recorder(trainer)
    federate(trainer, every=2, ranks_per_party=size)
    trainer.train()
    expected = plain_fedavg(with_lora(), of_all_ranks(recorder.steps), of_all_ranks(count), size)
    assert (expected - start).abs().max() > 1e-3
    torch.testing.assert_close(trained(trainer.model), expected)
    scores = [
        (log["eval_loss"], log["eval_entropy"]) for log in trainer.state.log_history if "eval_loss" in log
    ]
    assert of_all_ranks(scores) == [scores] * 4


def a_party_trains_whatever_the_others_hold(name, size):
    party = dist.get_rank() // size
    first_party = []
    for seed_of_others in (10, 20):
        model = with_lora()
        for param_name, param in model.named_parameters():
            if "lora_B" in param_name:
                param.data.normal_()
        trainer = make_trainer(name, uneven_rows(size), party * seed_of_others, model)
        if "ref" in model.peft_config:  # KTO's KL term is zero while the model equals its reference.
            model.delete_adapter("ref")
        recorder = Recorder(trainer)
        federate(trainer, every=2, ranks_per_party=size)
        trainer.train()
        first_party.append(of_all_ranks(recorder.first)[0])
        scores = {key: value for key, value in trainer.evaluate().items() if key != "epoch"}
        assert all(of_rank == pytest.approx(scores, nan_ok=True) for of_rank in of_all_ranks(scores))
    assert torch.equal(*first_party), name


def what_gathers_prompts_is_refused():
    for name in ("GRPO", "RLOO"):
        with pytest.raises(ModelError, match=f"{name}Trainer.*local="):
            federate(make_trainer(name, 8, 0), ranks_per_party=2)
    if dist.get_rank() == 0:  # TRL's ranks share the scores through a file beside the data set.
        make_rows(8, 0, "prompt", "chosen", "rejected").save_to_disk("pairs")
    dist.barrier()
    config = trl.DPOConfig(**QUIET, precompute_ref_log_probs=True)
    pairs = datasets.load_from_disk("pairs")
    trainer = trl.DPOTrainer(with_lora(), args=config, train_dataset=pairs, processing_class=TOKENIZER)
    with pytest.raises(ConfigError, match="precompute_ref_log_probs=False"):
        federate(trainer, ranks_per_party=2)
    trainer = make_trainer("DPO", 8, 0)
    federate(trainer, ranks_per_party=2)
    trainer.eval_dataset = make_rows(4, 0, "prompt")
    trainer.add_callback(trl.LogCompletionsCallback(trainer))
    with pytest.raises(ModelError, match=r"LogCompletionsCallback.*remove"):
        trainer.train()


def grpo_runs_over_the_islands_of_diloco():
    trainer = make_trainer("GRPO", 16, 0)
    federate(trainer, hpc_fl.optimizers.DiLoCo, every=2, ranks_per_party=2)
    trainer.train()
    assert all(
        torch.equal(of_rank, trained(trainer.model)) for of_rank in of_all_ranks(trained(trainer.model))
    )


def train_locally(name, model, _batches, context, *, follows_advice):
    make_trainer(name, 8, context.party, model, seed=context.round).train()
    if follows_advice and "ref" in model.peft_config:
        model.delete_adapter("ref")


def the_advice_on_the_reference_adapter_works(name):
    tokens = torch.randint(2, len(WORDS), (8, 4)).numpy()
    data = hpc_fl.from_torch(*[[{"input_ids": row, "labels": row} for row in tokens]] * 2)
    config = hpc_fl.make_config({"rounds": 3, "parties": 2, "partition": "shuffle"})
    run = partial(hpc_fl.train, config, model=with_lora, dataset=data)
    with pytest.raises(ModelError, match=rf"{name}Trainer.*model.delete_adapter\('ref'\)"):
        run(local=partial(train_locally, name, follows_advice=False), run_dir=f"refused {name}")
    result = run(local=partial(train_locally, name, follows_advice=True), run_dir=f"advised {name}")
    assert not torch.equal(trained(result.model), trained(with_lora()))


if __name__ == "__main__":
    datasets.disable_progress_bars()
    if sys.argv[1:] == ["local"]:
        for name in ("GRPO", "RLOO"):
            the_advice_on_the_reference_adapter_works(name)
    else:
        dist.init_process_group("gloo")
        for size in (1, 2):
            sft_equals_plain_fedavg(size)
            for name in ("DPO", "KTO", "Reward"):
                a_party_trains_whatever_the_others_hold(name, size)
        what_gathers_prompts_is_refused()
        grpo_runs_over_the_islands_of_diloco()
    print("passed all checks", flush=True)
