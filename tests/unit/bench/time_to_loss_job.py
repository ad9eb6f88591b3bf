"""Train a tiny random encoder with every method of ``benchmarks.time_to_loss``, on 2 ranks.

The arguments are a folder that holds the data, and the task as JSON. Rank 0 writes ``found.json`` there.
"""

import gc
import json
import sys
from itertools import count
from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import BertConfig, BertModel

from benchmarks.time_to_loss import ranks
from benchmarks.time_to_loss.experiment import Experiment
from benchmarks.time_to_loss.methods import FREE, METHODS
from benchmarks.time_to_loss.protocol import CURVES, DENSE, Setting, Task
from benchmarks.time_to_loss.workloads import FineTuning
from hpc_fl.bench.collectives.cases import HOROVOD, gloo_group, installed
from hpc_fl.bench.processes import worker


def write_model(folder):
    words = {word: index for index, word in enumerate(["pad", "other", "kind0", "kind1", "kind2"])}
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 32}
    torch.manual_seed(0)
    BertModel(BertConfig(vocab_size=len(words), max_position_embeddings=8, **sizes)).save_pretrained(folder)
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="other"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))


def try_method(host, name):
    curve = METHODS[name].curve
    setting = Setting(
        curve, 4e-4, {"period": 8} if curve == "local_sgd" else FineTuning.starts.get(curve, {})
    )
    steps = max(8, setting.period)
    with host._start(name, setting, 0, steps) as training:
        training.advance(steps)
        with training.trainer.synchronised():
            weights = torch.cat([one.detach().flatten() for one in training.trainer.module.parameters()])
        loss = training.loss(host._evaluation["held_out"])
    other = weights.clone()
    torch.distributed.broadcast(other, 1)
    return {"loss": loss, "agree": torch.equal(weights, other)}


def main(folder, task):
    with worker(threads=1) as (transport, _), gloo_group(transport):
        if transport.rank == 0:
            write_model(folder / "model")
        transport.barrier()
        paths = {"model": str(folder / "model"), "data": folder, "text": "", "results": folder / "results"}
        experiment = Experiment.open("minilm", task, [0], paths)
        host = ranks.Host(transport, experiment)
        gc.freeze()  # Each run starts with a collection, which would otherwise scan all imported modules.
        names = [name for name in METHODS if not name.startswith("Horovod") or installed(HOROVOD)]
        found = {"methods": {name: try_method(host, name) for name in names}}
        outcomes = {name: experiment.tune(name, host.stored_or_trained) for name in CURVES}
        scratch = ranks.Host(transport, Experiment.open("decoder", task, [0], paths))
        dense = [name for name in names if METHODS[name].curve == DENSE and name != FREE]
        found["decoder"] = [scratch.confirm(name, Setting(DENSE, 1e-3), 0, 3)[1] for name in dense]
        setting, [curve] = outcomes["diloco"].setting, outcomes["diloco"].curves
        confirmed = host.confirm("hpc_fl DiLoCo + chunks", setting, 0, curve[-1].step)
        found["losses"] = [confirmed[1], curve[-1].loss]
        ranks.wire_bytes = count(0, 1400).__next__
        found["timing"] = host.time("torch local SGD", Setting("local_sgd", 1e-4, {"period": 7}))
        if transport.rank == 0:
            (folder / "found.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Task(**json.loads(sys.argv[2])))
