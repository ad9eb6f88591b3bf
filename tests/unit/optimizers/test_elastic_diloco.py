"""ElasticDiLoCo on ranks that are threads, of which some die just before a chosen message."""

import pytest
import torch
from laws.elastic_islands import Life, inner_step, island_model, recompute
from support.dying_ranks import Death, on_dying_ranks
from support.grids import thinned
from torch import nn

from hpc_fl import FlatModel
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import Chunks, OneBit, TopK
from hpc_fl.errors import ConfigError
from hpc_fl.optimizers import DiLoCo, ElasticDiLoCo
from hpc_fl.optimizers.diloco.island import Island

STEPS = 10
STREAMING = {"every": 4, "fragments": 2, "delay": 3, "blend": 0.5}
"""Fragments are sent at steps 2, 4, 6, 8 and 10 and applied three steps later, so one is always in flight."""


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def trainer(models, kind=ElasticDiLoCo, *, top_k=False, flat=False, **options):
    def train(transport):
        model = models[transport.rank]
        codec = {"codec": TopK(ratio=0.5)} if top_k else {}
        outer = kind(FlatModel(model) if flat else model, transport, **codec, **options)
        while outer.steps < STEPS:
            inner_step(model, transport.rank, outer.steps + 1)
            outer.step()
        outer.finish()
        outer.close()
        return weights(model)

    return train


def survive(size, deaths, **options):
    results = on_dying_ranks(size, trainer([island_model() for _ in range(size)], **options), deaths)
    first, *others = survivors = [result for result in results if isinstance(result, torch.Tensor)]
    assert all(torch.equal(first, other) for other in others)
    return survivors


def last_step_of(victim, result, lives, options):
    """Return the last step with which the recomputation matches, if the victim takes part up to that step."""
    for last in range(STEPS + 2):
        if torch.allclose(result, recompute(lives | {victim: Life(last=last)}, STEPS, **options), atol=1e-5):
            return last
    return None


@pytest.mark.parametrize("options", [{"every": 4}, STREAMING | {"top_k": True}], ids=["plain", "streaming"])
def test_without_faults_the_result_is_that_of_diloco(options):
    [expected, *_] = run_ranks(3, trainer([island_model() for _ in range(3)], DiLoCo, **options))
    assert torch.equal(survive(3, {}, **options)[0], expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "committed"),
    [({"every": 4}, 4), (STREAMING | {"top_k": True}, 5)],
    ids=["plain", "streaming"],
)
def test_a_death_at_any_message_loses_no_outer_step(options, committed):
    lasts = set()
    for message in thinned(range(0, 200, 2), 3):
        survivors = survive(3, {0: Death(committed, message)}, **options)
        lasts.add(last_step_of(0, survivors[0], dict.fromkeys([1, 2], Life()), options))
        if len(survivors) == 3:
            break
    assert None not in lasts
    assert (min(lasts), max(lasts)) == (committed, STEPS + 1)


@pytest.mark.slow
def test_a_second_death_during_the_recovery_loses_no_outer_step():
    options = STREAMING | {"top_k": True}
    for message in thinned(range(1, 40, 6), 2):
        survivors = survive(4, {0: Death(5), 2: Death(5, message)}, **options)
        lives = {0: Life(last=5), 1: Life(), 3: Life()}
        assert (last_step_of(2, survivors[0], lives, options) or 0) >= 5


def test_a_flat_model_is_taken_back_when_finish_is_interrupted():
    for message in range(0, 12, 2):
        survivors = survive(3, {1: Death(8, message)}, every=4, flat=True)
        assert last_step_of(1, survivors[0], dict.fromkeys([0, 2], Life()), {"every": 4}) in (8, STEPS + 1)


@pytest.mark.parametrize(
    "options", [{"codec": OneBit()}, {"codec": Chunks(), "local": True, "lr": 1, "momentum": 0}]
)
def test_islands_agree_after_a_death_with_other_codecs(options, capsys):
    survivors = survive(3, {1: Death(5)}, **STREAMING, **options)
    assert len(survivors) == 2
    assert not torch.equal(survivors[0], weights(island_model()))
    said = capsys.readouterr().err
    assert said.count("continuing without worker1 from the commit of step 5") == 1
    assert ("residuals of worker1 are dropped" in said) == ("local" not in options)


def test_a_state_with_fragments_in_flight_resumes_exactly():
    model = island_model()
    outer = ElasticDiLoCo(model, solo(), **STREAMING)
    while outer.steps < 6:
        inner_step(model, 0, outer.steps + 1)
        outer.step()
    state = outer.state_dict()
    outer.close()
    resumed = trainer([model], state=state, **STREAMING)(solo())
    torch.testing.assert_close(resumed, recompute({0: Life()}, STEPS, **STREAMING))


def test_an_island_of_several_ranks_is_rejected(monkeypatch):
    class Pair:
        def size(self):
            return 2

    monkeypatch.setattr(
        "hpc_fl.optimizers.diloco.outer_loop.island_of", lambda *_: Island(replica_groups=[Pair()])
    )
    with pytest.raises(ConfigError, match="distributed by DDP or FSDP2"):
        ElasticDiLoCo(island_model(), solo())


def test_calls_that_a_joiner_could_not_match_are_refused():
    outer = ElasticDiLoCo(island_model(), solo())
    with pytest.raises(ConfigError, match="pass the saved state as `state`"):
        outer.load_state_dict(outer.state_dict())
    outer.finish()
    for call in (outer.step, outer.finish):
        with pytest.raises(ConfigError, match="after the run's end"):
            call()
