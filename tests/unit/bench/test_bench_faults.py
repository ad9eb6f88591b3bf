"""The schedule and the checks of ``benchmarks.faults``. Each check is shown a run that must fail it."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from benchmarks import BENCHMARKS, faults
from benchmarks.faults import checks
from benchmarks.faults.commits import Commit
from benchmarks.faults.forks import Usage
from benchmarks.faults.injection import Injector
from benchmarks.faults.recompute import Segment, recompute, segments_of
from benchmarks.faults.schedule import ENDS_THE_RUN, KINDS, draw_schedule
from benchmarks.faults.timeline import Timeline
from benchmarks.faults.workloads import WORKLOADS, checked_run
from hpc_fl.config import make_config
from hpc_fl.errors import ConfigError

pytestmark = pytest.mark.not_in_ci


def model(round_):
    return {"global": np.full(3, round_, np.float32)}


def group(generation, members, first, last, launch=1, models=model):
    """The commits of a group that restores round `first` and trains up to round `last`."""
    return [
        Commit(launch, generation, tuple(members), rank, round_, round_ == first, 0.0, models(round_))
        for round_ in range(first, last + 1)
        for rank in range(len(members))
    ]


def records_of(*members):
    return [{"round": round_, "members": list(names)} for round_, names in enumerate(members, 1)]


HEALTHY = group(1, "abcd", 0, 2) + group(2, "acd", 2, 3) + group(4, "acde", 3, 4)
RECORDS = records_of("abcd", "abcd", "acd", "acde")
EXPECTED = {round_: model(round_) for round_ in range(5)}


def test_a_schedule_depends_only_on_its_seed_and_has_every_kind():
    schedule = draw_schedule("0", len(KINDS))
    assert schedule == draw_schedule("0", len(KINDS)) != draw_schedule("1", len(KINDS))
    assert Counter(fault.kind for fault in schedule) == dict.fromkeys(KINDS, 1)


def test_faults_that_end_the_run_come_last():
    ends = [fault.kind in ENDS_THE_RUN for fault in draw_schedule("0", 200)]
    assert len(ends) == 200
    assert ends == sorted(ends)


def test_the_defaults_select_every_workload_and_every_kind_can_be_injected():
    options = BENCHMARKS["faults"].options
    assert options["workload"][0].split(",") == list(WORKLOADS)
    assert options["kind"][0].split(",") == list(KINDS)
    assert all(callable(getattr(Injector, kind)) for kind in KINDS)


@pytest.mark.parametrize("option", [{"kind": "flood"}, {"workload": ""}, {"silence": "0"}, {"case": "all"}])
def test_bad_options_are_rejected_before_anything_starts(option):
    with pytest.raises(ConfigError, match=next(iter(option))):
        next(faults.run(option))


def test_a_correct_run_passes_every_check():
    assert checks.model_error(HEALTHY, EXPECTED) == 0
    assert not checks.disagreements(HEALTHY)
    assert not checks.repeated_rounds(HEALTHY)
    assert not checks.misrecorded_rounds(HEALTHY, RECORDS)
    assert not checks.minority_generations(HEALTHY)


@pytest.mark.parametrize("wrong", [1.01, np.nan])
def test_one_wrong_model_on_one_rank_is_found(wrong):
    commits = list(HEALTHY)
    commits[5] = replace(commits[5], models={"global": np.array([1, wrong, 1], np.float32)})
    assert checks.model_error(commits, EXPECTED) > checks.TOLERANCE
    assert checks.disagreements(commits) == {1}


def test_a_rollback_of_a_round_that_only_the_victim_saw_committed_is_found():
    victim = Commit(1, 1, tuple("abcd"), 1, 3, False, 0.0, model(3))
    assert checks.repeated_rounds([*HEALTHY, victim]) == {3}


def test_a_round_that_one_group_or_a_resume_repeats_is_found():
    assert checks.repeated_rounds([*HEALTHY, HEALTHY[-1]]) == {4}
    assert checks.repeated_rounds(HEALTHY + group(4, "abcd", 2, 5, launch=2)) == {3, 4}


@pytest.mark.parametrize(
    ("records", "wrong"),
    [
        (RECORDS[:-1], {4}),
        ([*RECORDS, RECORDS[-1]], {5}),
        (records_of("abcd", "abcd", "abcd", "acde"), {3}),
    ],
)
def test_missing_repeated_and_wrong_records_are_found(records, wrong):
    assert checks.misrecorded_rounds(HEALTHY, records) == wrong


def test_a_minority_is_found_even_with_newcomers_but_a_half_and_a_resume_pass():
    assert checks.minority_generations(HEALTHY + group(5, "axyz", 4, 5)) == {(1, 5)}
    assert not checks.minority_generations(HEALTHY + group(5, "ae", 4, 5) + group(1, "wxyz", 5, 6, launch=2))


@pytest.mark.parametrize("leak", [Usage(0.2, 0, 0), Usage(0, 0.1, 0), Usage(0, 0, 0.3)])
def test_a_slow_leak_exceeds_the_allowed_growth_and_a_passing_peak_does_not(leak):
    leaking = [Usage(*(20 + fault * each for each in leak)) for fault in range(60)]
    exceeded = [
        grown > allowed for grown, allowed in zip(checks.growth(leaking), checks.ALLOWED_GROWTH, strict=True)
    ]
    assert exceeded == [bool(each) for each in leak]
    assert checks.growth([Usage(20, 9, 100)] * 59 + [Usage(50, 20, 200)]) == (0, 0, 0)


def test_lost_time_counts_repeated_rounds_as_no_progress():
    timeline = Timeline()
    for round_, time in [(1, 1), (2, 2), (3, 3), (4, 4), (3, 9), (4, 10), (5, 11), (7, 13)]:
        timeline.add(round_, time)
    assert timeline.round_seconds() == 1
    assert timeline.lost_since(4) == 6


def test_segments_include_groups_without_rounds_and_drop_each_residual_once():
    commits = group(1, "abcd", 0, 2) + group(2, "acd", 2, 2) + group(3, "ad", 2, 3)
    records = records_of("abcd", "abcd", "ad")
    records[2]["recovery"] = {"dropped_residuals": ["b", "c"]}
    assert segments_of(commits, records) == [
        Segment(tuple("abcd"), range(2)),
        Segment(tuple("acd"), range(2, 2), ("b",)),
        Segment(tuple("ad"), range(2, 3), ("c",)),
    ]


@pytest.mark.parametrize(("dropped", "wrong"), [(["b"], set()), (["b", "c"], {3})])
def test_the_dropped_residual_of_a_worker_that_stayed_is_found(dropped, wrong):
    records = [*RECORDS[:2], RECORDS[2] | {"recovery": {"dropped_residuals": dropped}}, RECORDS[3]]
    assert checks.needless_drops(segments_of(HEALTHY, records), records) == wrong


def test_a_fallback_to_disk_removes_the_later_segments():
    segments = segments_of(HEALTHY + group(5, "ae", 1, 2), records_of("abcd", "ae"))
    assert segments == [Segment(tuple("abcd"), range(1)), Segment(tuple("ae"), range(1, 2))]


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["topk", "onebit"])
def test_a_wrongly_kept_residual_exceeds_the_tolerance_a_hundred_times(workload):
    config = make_config(checked_run(workload))
    kept = [Segment(tuple("abcd"), range(4)), Segment(tuple("acd"), range(4, 6))]
    dropped = [kept[0], replace(kept[1], dropped=("b",))]
    commits = group(1, "a", 0, 6, models=recompute(config, kept).get)
    assert checks.model_error(commits, recompute(config, kept)) == 0
    assert checks.model_error(commits, recompute(config, dropped)) > 100 * checks.TOLERANCE
