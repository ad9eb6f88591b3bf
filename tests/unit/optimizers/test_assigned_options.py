"""An assignment to an optimiser's option applies, or warns that it does not."""

import pytest
import torch
from laws.elastic_islands import Life, inner_step, island_model, recompute
from laws.interfaces import linear
from support.dying_ranks import Death, on_dying_ranks

from hpc_fl import FlatModel
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.errors import ConfigError
from hpc_fl.gossip.topology import ring
from hpc_fl.optimizers import DecentralisedOptimizer, DiLoCo, ElasticDiLoCo, SynchronousOptimizer

FIRST = {"lr": 0.0, "momentum": 0.0, "nesterov": False}
SCHEDULE = [{}, {"lr": 1.0}, {"lr": 0.25}, {"momentum": 0.5}, {"nesterov": True}, {"lr": 0.5}]


def torch_result(schedule=SCHEDULE):
    weight = torch.zeros(1)
    weight.grad = -torch.ones(1)
    optimizer = torch.optim.SGD([weight], **FIRST)
    for changes in schedule:
        optimizer.param_groups[0].update(changes)
        optimizer.step()
    return weight.item()


def island(transport, schedule=SCHEDULE, kind=DiLoCo, **options):
    model = linear(1)
    outer = kind(model, transport, every=1, **FIRST, **options)
    for changes in schedule:
        for name, value in changes.items():
            setattr(outer, name, value)
        model.weight.data += 1
        outer.step()
    outer.finish()
    outer.close()
    return model.weight.item()


@pytest.mark.parametrize("second", [SCHEDULE, SCHEDULE[:2], [{}] * 6], ids=["equal", "ends early", "unset"])
def test_all_islands_follow_a_schedule_as_torchs_sgd_does(second):
    found = run_ranks(2, lambda own: island(own, second if own.rank else SCHEDULE), 30)
    assert found == [torch_result()] * 2


@pytest.mark.parametrize("message", range(0, 12, 3))
def test_a_schedule_survives_a_lost_island(message):
    found = on_dying_ranks(3, lambda own: island(own, kind=ElasticDiLoCo), {0: Death(2, message)})
    assert found[1:] == pytest.approx([torch_result()] * 2)


def resumed_island(transport, kind=DiLoCo, passed=None, assigned=None):
    """Follow SCHEDULE, with a resume between the assignment of nesterov and the step that adopts it."""
    model = linear(1)
    outer = kind(model, transport, every=1, **FIRST)
    for changes in SCHEDULE:
        for name, value in changes.items():
            setattr(outer, name, value)
        if "nesterov" in changes:
            state = outer.state_dict()
            outer.close()
            options = FIRST | (passed or {})
            outer = kind(model, transport, every=1, state=None if assigned else state, **options)
            if assigned:
                outer.lr = assigned
                outer.load_state_dict(state)
        model.weight.data += 1
        outer.step()
    outer.finish()
    outer.close()
    return model.weight.item()


@pytest.mark.parametrize("kind", [DiLoCo, ElasticDiLoCo])
def test_a_saved_state_holds_the_assigned_values_as_torchs_sgd_does(kind):
    assert run_ranks(2, lambda own: resumed_island(own, kind), 30) == [torch_result()] * 2


@pytest.mark.parametrize("new_rate", [{"passed": {"lr": 2.0}}, {"assigned": 2.0}])
def test_a_new_rate_of_the_resumed_script_replaces_the_saved_one(new_rate):
    expected = torch_result([*SCHEDULE[:4], SCHEDULE[4] | {"lr": 2.0}, SCHEDULE[5]])
    assert run_ranks(2, lambda own: resumed_island(own, **new_rate), 30) == [expected] * 2


def test_a_fragment_in_flight_is_applied_with_the_values_that_were_in_use():
    def train(transport, resume_at):
        model = island_model()
        outer = DiLoCo(model, transport, every=4, delay=2)
        outer.lr = 0.3
        outer.blend = 0.5
        for step in range(1, 12):
            inner_step(model, transport.rank, step)
            outer.step()
            if step == 5:
                outer.lr = 0.1
            if step == resume_at:
                state = outer.state_dict()
                outer.close()
                outer = DiLoCo(model, transport, every=4, delay=2, state=state)
        outer.finish()
        outer.close()
        return model.state_dict()

    found, expected = run_ranks(2, lambda own: (train(own, 5), train(own, None)), 30)[0]
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def test_all_islands_blend_once_one_has_assigned_it():
    streaming = {"every": 4, "fragments": 2, "delay": 1}

    def train(transport):
        model = island_model()
        outer = DiLoCo(model, transport, **streaming)
        if transport.rank == 1:
            outer.blend = 0.5
        for step in range(1, 12):
            inner_step(model, transport.rank, step)
            outer.step()
        outer.finish()
        outer.close()
        return torch.nn.utils.parameters_to_vector(model.parameters()).detach()

    expected = recompute({0: Life(), 1: Life()}, 11, blend=0.5, **streaming)
    torch.testing.assert_close(run_ranks(2, train, 30), [expected] * 2)


def test_a_rate_of_zero_works_under_delay_compensation():
    assert run_ranks(2, lambda own: island(own, [{"momentum": 0.9}], codec="onebit"), 30) == [0, 0]


def test_an_impossible_value_is_refused():
    with pytest.raises(ConfigError, match=r"momentum: got 1\.5"):
        island(solo(), [{"momentum": 1.5}])


def test_an_option_that_is_read_once_warns():
    flat = FlatModel(linear(1))
    wrapped = flat, torch.optim.SGD(flat.parameters), solo()
    for optimizer, name in (
        (DiLoCo(linear(1), solo()), "every"),
        (SynchronousOptimizer(*wrapped), "lookahead"),
        (DecentralisedOptimizer(*wrapped, ring(1)), "consensus_step"),
    ):
        with pytest.warns(RuntimeWarning, match=f"{name} is read when the optimiser is created"):
            setattr(optimizer, name, 2)
