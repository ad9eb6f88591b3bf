"""A run's folder has its warnings, whichever rank has shown them."""

import logging

from laws.training_laws import config

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.engine.report.warned import warnings_of
from hpc_fl.engine.session import Session


def test_the_warnings_of_every_rank_are_stored_and_not_shown_twice(tmp_path, caplog):
    class Warns(hpc_fl.Callback):
        def __init__(self, rank):
            self.rank = rank

        def before_round(self, round_):
            recorded("warning: of all ranks")
            recorded(f"of rank {self.rank}")

    def rank(transport):
        settings = config(rounds=2, model="logistic", training={"executor": "loop"})
        Session(settings, transport, run_dir=tmp_path, callbacks=[Warns(transport.rank)]).run()

    with caplog.at_level(logging.WARNING):
        run_ranks(2, rank)
    assert warnings_of(tmp_path) == ["of all ranks", "of rank 0", "of rank 1"]
    assert "of all ranks" not in caplog.text


def test_a_missing_or_damaged_file_gives_the_warnings_before_the_damage(tmp_path):
    assert warnings_of(tmp_path) == []
    notices = [f'{{"event": "Notice", "text": "{text}"}}\n' for text in ("warning: a", "b", "warning: a")]
    (tmp_path / "events.jsonl").write_text("".join(notices) + "{\n{\n")
    assert warnings_of(tmp_path) == ["a"]
