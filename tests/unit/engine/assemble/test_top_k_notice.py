"""A run under top-k with local Adam is told to compare itself with fourbit."""

import pytest
from laws.training_laws import config, run
from support.plans import algorithm_of

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.advice.notices import top_k_notices


@pytest.mark.parametrize(
    ("codec", "optimizer", "ranks", "is_noted"),
    [
        ("qtopk", "AdamW", 2, True),
        ("topk", "Adam", 2, True),
        ("qtopk", "SGD", 2, False),
        ("onebit", "AdamW", 2, False),
        ("fourbit", "AdamW", 2, False),
        ("qtopk", "AdamW", 1, False),  # One rank encodes nothing.
    ],
)
def test_only_top_k_with_local_adam_gets_the_notice(codec, optimizer, ranks, is_noted):
    asked = config(exchange={"codec": codec}, training={"optimizer": {"name": optimizer}})
    notices = list(top_k_notices(asked, algorithm_of(asked, ranks)))
    assert ["exchange.codec=fourbit" in notice for notice in notices] == [True] * is_noted


def test_a_run_gives_the_notice_once_and_not_as_a_warning(tmp_path, caplog):
    settings = {"exchange": {"codec": "qtopk"}, "training": {"optimizer": {"name": "AdamW", "lr": 0.001}}}
    with caplog.at_level("INFO", "hpc_fl"):
        run_ranks(2, lambda transport: run(transport, tmp_path, rounds=2, **settings))
    levels = [record.levelname for record in caplog.records if "Compare a short run" in record.getMessage()]
    assert levels == ["INFO"]
