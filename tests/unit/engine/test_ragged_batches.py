"""Crops, graphs and packed sequences train as in plain PyTorch, and parties take the weights asked for."""

import pytest
import torch
from laws.training_laws import QUIET, run
from support import ragged_batches as ragged
from torch import nn

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import ConfigError, DataError


def assert_plain(result, form, weights=(3, 5)):
    parameters, loss = ragged.plain_round(form, weights)
    torch.testing.assert_close(ragged.flat(result.model), parameters)
    assert result.loss == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("form", ragged.COLLATE)
def test_a_round_equals_a_plain_loop(form, accumulate, tmp_path):
    assert_plain(ragged.train(form, tmp_path, {"accumulate": accumulate}, transport=solo()), form)


@pytest.mark.parametrize("form", ["crops", "nodes", "packed"])
def test_a_split_model_divides_the_rows(form, tmp_path):
    assert_plain(ragged.train(form, tmp_path, transport=solo(), parallel={"stages": 2, "trace": True}), form)


def test_a_local_function_gets_the_object_as_it_was_collated(tmp_path):
    def local(model, batches, context):
        optimizer = context.optimizer(model.parameters())
        for graphs in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(graphs), graphs.y).backward()
            optimizer.step()

    assert_plain(ragged.train("object", tmp_path, local=local, transport=solo()), "object")


@pytest.mark.parametrize("form", ["crops", "object"])
def test_dp_sgd_clips_all_rows_of_a_sample_as_one(form, tmp_path):
    training = {"steps": 1, "dp": {"norm": 1e-2, "multiplier": 1e-6}}
    result = ragged.train(form, tmp_path, training, transport=solo())
    steps = []
    for x, y in (sample for site in ragged.sites(form).values() for sample in site):
        model = ragged.Network()
        nn.functional.cross_entropy(model(x), y).backward()
        gradient = torch.cat([one.grad.flatten() for one in model.parameters()])
        steps.append(-ragged.RATE * 1e-2 * gradient / gradient.norm())
    update = ragged.flat(result.model) - ragged.flat(ragged.Network())
    torch.testing.assert_close(update, torch.stack(steps).mean(0), atol=2e-6, rtol=1e-2)


def test_what_needs_a_row_for_each_sample_says_so(tmp_path):
    with pytest.raises(DataError, match="leave on_demand out"):
        hpc_fl.from_torch(ragged.sites("crops"), collate_fn=ragged.joined, on_demand=False)
    with pytest.raises(ConfigError, match="a trace needs batches of tensors"):
        ragged.train("object", tmp_path, transport=solo(), parallel={"stages": 2, "trace": True})


def test_batches_of_objects_are_split_without_a_trace(tmp_path):
    result = ragged.train("object", tmp_path, transport=solo(), parallel={"stages": 2})
    torch.testing.assert_close(ragged.flat(result.model), ragged.plain_round("object")[0])


@pytest.mark.parametrize(
    ("weighting", "weights"), [("tokens", (23, 17)), ({"b": 0.25, "a": 2}, (8, 1)), ([1, 7], (1, 7))]
)
@pytest.mark.parametrize(
    "strategy", [{"name": "fedavg"}, {"name": "diloco", "lr": 1.0, "momentum": 0.0, "fragments": 1}]
)
def test_parties_are_weighted_by_their_tokens_or_as_given(strategy, weighting, weights, tmp_path):
    def rank(transport):
        return ragged.train(
            "packed", tmp_path, transport=transport, strategy=strategy | {"weighting": weighting}
        )

    assert_plain(run_ranks(2, rank)[1], "packed", weights)


@pytest.mark.parametrize("strategy", [{"name": "scaffold"}, {"name": "diloco", "fragments": 2}])
def test_weights_by_id_replace_the_samples_and_survive_a_resume(strategy, tmp_path):
    weighted = strategy | {"weighting": dict(enumerate([1, 2, 3, 4, 5, 6.5]))}
    for rounds in (1, 2):
        run(solo(), tmp_path, resume=True, rounds=rounds, strategy=weighted, training={"steps": 2})
    assert [record["weight"] for record in read_jsonl(tmp_path / "metrics.jsonl")] == [21.5, 21.5]


NOISE = {"transforms": [{"name": "clip", "norm": 1.0}, {"name": "noise", "multiplier": 1.0}]}


@pytest.mark.parametrize(
    ("weighting", "changes", "message"),
    [
        ({"a": 1}, {}, "no weight for b"),
        ({"a": 1, "b": 1, "c": 1}, {}, "there is no party c"),
        ([1, 2, 3], {}, "3 weights for 2 parties"),
        ([1, -2], {}, "strategy.weighting"),
        ([1, 2], {"exchange": NOISE}, "Set strategy.weighting: equal"),
        ("tokens", {"training": {"dp": {"norm": 1.0, "multiplier": 1.0}}}, "no noise under training.dp"),
    ],
)
def test_weights_that_cannot_hold_are_rejected(weighting, changes, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        ragged.train("nodes", tmp_path, transport=solo(), strategy={"weighting": weighting}, **changes)


@pytest.mark.slow
def test_sequences_packed_by_transformers_equal_a_plain_loop(tmp_path):
    from transformers import DataCollatorWithFlattening, LlamaConfig, LlamaForCausalLM

    def model():
        torch.manual_seed(0)
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
        return LlamaForCausalLM(LlamaConfig(vocab_size=11, use_cache=False, **sizes))

    samples = [{"input_ids": [(n * k) % 11 for k in range(1, 4 + n)]} for n in range(1, 6)]
    collate = DataCollatorWithFlattening()
    plain = model()
    training = {"steps": 1, "batch_size": 5, "accumulate": 2, "optimizer": {"name": "SGD", "lr": 1.0}}
    settings = hpc_fl.make_config({"rounds": 1, "training": training, "telemetry": QUIET})
    data = hpc_fl.from_torch({"a": samples}, samples, collate_fn=collate)
    result = hpc_fl.train(settings, model=model, dataset=data, run_dir=tmp_path, transport=solo())
    plain(**collate(samples)).loss.backward()
    torch.optim.SGD(plain.parameters(), 1.0).step()
    torch.testing.assert_close(ragged.flat(result.model), ragged.flat(plain))
    assert result.loss == pytest.approx(plain(**collate(samples)).loss.item(), rel=1e-5)
    assert "warning" not in (tmp_path / "events.jsonl").read_text()
