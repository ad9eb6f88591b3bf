"""The programs of docs/examples/methods and the code of "Write a method" equal their plain PyTorch loops."""

import re
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from textwrap import indent

import numpy as np
import pytest
import torch
from support import methods, plain_methods
from support.plain_methods import RATE, Task, flat
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.cli.export import export
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.data import digits
from hpc_fl.models import mlp

DOCS = Path(__file__).parents[3] / "docs"
GUIDE = (DOCS / "train" / "methods.md").read_text()
FEDPROTO_BLOCK, MASK_BLOCK, COHORT_BLOCK = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
EXAMPLES = sorted((DOCS / "examples" / "methods").glob("*.py"))
PROGRAMS = {path.stem: path.read_text() for path in EXAMPLES} | {"short_fedproto": FEDPROTO_BLOCK}

SIZES = (20, 12, 24, 16)
TEST_SIZE = 10
# Party 3 joins late, and the second round has no party of HeteroFL's full width.
COHORTS = [[0, 1, 2], [1, 2], [0, 1, 3], [0, 2, 3]]
SETTINGS = [
    f"rounds={len(COHORTS)}",
    f"cohort={{name: fixed, rounds: {COHORTS}}}",
    "device=cpu",
    f"training.optimizer.lr={RATE}",
    "evaluate.holdout=null",
    "telemetry={progress: false, tensorboard: false, report: false}",
]

pytestmark = pytest.mark.every_case


class RecordedRun:
    """Replaces ``hpc_fl.train``: trains on two ranks and a few digits, and notes each party's batches."""

    def __init__(self, folder):
        self._train = hpc_fl.train
        self._folder = folder
        data = digits()
        x, y = map(torch.as_tensor, data.train.rows(np.arange(sum(SIZES))))
        train = list(zip(x.split(SIZES), y.split(SIZES), strict=True))
        x, y = map(torch.as_tensor, data.test.rows(np.arange(TEST_SIZE * len(SIZES))))
        self.test_labels = y
        self.task = Task(None, [{} for _ in COHORTS], train, x.split(TEST_SIZE), {})

    def __call__(self, config, *, model=None, **functions):
        torch.manual_seed(0)
        self.task.model = model() if model else mlp((1, 8, 8), 10)
        if "evaluate" in functions:
            functions["evaluate"] = partial(self._evaluate, functions["evaluate"])
        if "local" in functions:
            functions["local"] = partial(self._local, functions["local"])
        else:
            for batches, cohort in zip(self.task.rounds, COHORTS, strict=True):
                batches |= {party: [self.task.train[party]] * config.training.epochs for party in cohort}

        arguments = {"dataset": self._dataset(config), "run_dir": self._folder, **functions}
        # Threads share torch's generator, so they would build different models.
        arguments["model"] = lambda: deepcopy(self.task.model)
        self.result = run_ranks(2, lambda rank: self._train(config, transport=rank, **arguments), 120)[0]
        self.shares_nothing = bool(config.training.personal)
        return self.result

    def weights(self):
        """Return the global model's weights, or a row for each party if there is no global model."""
        if not self.shares_nothing:
            return flat(self.result.model)
        rows = []
        for party in range(len(SIZES)):
            output = self._folder.parent / f"party{party}.pt"
            export(self._folder, round_=None, output=output, party=str(party))
            model = deepcopy(self.task.model)
            model.load_state_dict(torch.load(output))
            rows.append(flat(model))
        return torch.stack(rows)

    def _dataset(self, config):
        def by_party(pairs):
            return {f"p{party}": TensorDataset(*pair) for party, pair in enumerate(pairs)}

        if config.evaluate.parties:
            test = by_party(zip(self.task.test, self.test_labels.split(TEST_SIZE), strict=True))
        else:
            test = TensorDataset(torch.cat(self.task.test), self.test_labels)
        return hpc_fl.from_torch(by_party(self.task.train), test, classes=10)

    def _local(self, function, model, batches, context):
        batches = self.task.rounds[context.round][context.party] = list(batches)
        return function(model, batches, context)

    def _evaluate(self, function, model, batches, context):
        if context.party is not None:  # A copy of the context has batches that have not been read yet.
            self.task.support[context.party] = next(iter(replace(context).training_batches))
        return function(model, batches, context)


def run(source, **names):
    """Run a program, and return its global names."""
    names["__name__"] = "__main__"
    exec(compile(source, "example", "exec"), names)
    return names


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_method_equals_its_plain_loop(name, tmp_path, monkeypatch, capsys):
    recorded = RecordedRun(tmp_path / "run")
    # The built-in loop's batches cannot be recorded, so it takes whole ones.
    settings = [*SETTINGS, f"training.batch_size={'null' if name == 'alone' else 8}"]
    make_config = hpc_fl.make_config
    monkeypatch.setattr(hpc_fl, "train", recorded)
    monkeypatch.setattr(hpc_fl, "make_config", lambda tree, more=(): make_config(tree, [*more, *settings]))
    constants = run(PROGRAMS[name])
    printed = float(capsys.readouterr().out.split()[-1])

    weights, logits = getattr(plain_methods, name)(recorded.task, constants)
    logits = torch.cat(logits)
    torch.testing.assert_close(recorded.weights(), weights)
    scores = recorded.result.outcome.scores
    loss = scores.loss if scores.own_loss is None else scores.own_loss
    assert loss == pytest.approx(cross_entropy(logits, recorded.test_labels).item(), rel=1e-5)
    hits = logits.argmax(1) == recorded.test_labels
    assert printed == pytest.approx(hits.float().mean().item(), abs=1e-3)


def test_the_guides_masked_server_averages_each_weight_over_its_holders(tmp_path):
    def local(model, _batches, context):
        for name, parameter in model.named_parameters():
            # Party p holds the first p rows, so nobody holds a fifth.
            mask = context.send[name] = torch.zeros_like(parameter, dtype=torch.bool)
            mask[: context.party] = True
            parameter.data[mask] += context.party

    server = run(MASK_BLOCK, torch=torch)["server"]
    result = methods.train(tmp_path, "rounds=1", "strategy.weighting=equal", local=local, server=server)
    change = result.model[0].bias - methods.mlp()[0].bias
    torch.testing.assert_close(change, torch.tensor([2.5, 3, 3.5, 4, 0]))


def test_the_guides_lines_for_a_chosen_cohort_equal_a_fixed_cohort(tmp_path):
    def trains(model, batches, _context):
        return methods.fit(model, *next(iter(batches)))

    def chooses(_model, _messages, context):
        context.send["chosen"] = [1, 3]

    body = indent(f"{COHORT_BLOCK}return trains(model, batches, context)", "    ")
    local = run(f"def local(model, batches, context):\n{body}", trains=trains)["local"]
    chosen = methods.train(tmp_path / "chosen", local=local, server=chooses)
    fixed = methods.train(tmp_path / "fixed", "cohort={name: fixed, rounds: [[0, 1, 2, 3, 4], [1, 3]]}")
    torch.testing.assert_close(chosen.model.state_dict(), fixed.model.state_dict())


def test_the_guide_links_to_every_example():
    assert sorted(re.findall(r"examples/methods/(\w+\.py)", GUIDE)) == [path.name for path in EXAMPLES]
