"""Diagnostics reach ``logging`` at fitting levels, and appear once when logging is not configured."""

import logging
from pathlib import Path

import pytest

from hpc_fl import make_config, train
from hpc_fl.core.telemetry.events import CheckpointWritten, Notice, PartyLeftOut, RunFinished
from hpc_fl.core.telemetry.log import LoggingSink, print_and_log
from hpc_fl.privacy.accounting import dp_accounting


@pytest.fixture
def unconfigured(monkeypatch):
    """Hide pytest's handlers, as in a program that has not configured logging."""
    monkeypatch.setattr(logging.getLogger("hpc_fl"), "parent", logging.RootLogger(logging.WARNING))


@pytest.mark.parametrize("displayed", [False, True])
@pytest.mark.parametrize(
    ("event", "level", "start"),
    [
        (Notice("100% of a.csv"), logging.INFO, "100% of a.csv"),
        (Notice("warning: little space"), logging.WARNING, "little space"),
        (PartyLeftOut(2, (3,), "NaN"), logging.WARNING, "round 2: left out party 3: NaN"),
        (CheckpointWritten(2, Path("c"), False, 0.1), logging.INFO, "round 2: checkpoint c"),
        (RunFinished("completed", 2, 1.0, {}), logging.INFO, "run ended after round 2"),
        (RunFinished("failed", 2, 1.0, {}), logging.ERROR, "run ended after round 2"),
    ],
)
def test_each_event_is_logged_once_at_its_level(event, level, start, displayed, caplog):
    with caplog.at_level(logging.DEBUG, "hpc_fl"):
        LoggingSink(displayed=displayed).handle(event)
    ((name, logged_level, message),) = caplog.record_tuples
    assert (name, logged_level) == ("hpc_fl.run", level)
    assert message.startswith(start)


@pytest.mark.usefixtures("unconfigured")
@pytest.mark.parametrize(("displayed", "expected"), [(True, ""), (False, "little space\n")])
def test_unconfigured_logging_prints_only_warnings_that_no_display_shows(displayed, expected, capsys):
    sink = LoggingSink(displayed=displayed)
    for event in (Notice("a note"), Notice("warning: little space"), RunFinished("failed", 1, 1.0, {})):
        sink.handle(event)
    assert capsys.readouterr().err == expected


@pytest.mark.usefixtures("unconfigured")
def test_a_printed_diagnostic_appears_once_without_configured_logging(capsys):
    print_and_log("hpc_fl.comm", logging.WARNING, "rank 1 died")
    assert capsys.readouterr().err == "rank 1 died\n"


def test_a_printed_diagnostic_reaches_configured_handlers(capsys, caplog):
    print_and_log("hpc_fl.comm", logging.WARNING, "rank 1 died")
    assert caplog.record_tuples == [("hpc_fl.comm", logging.WARNING, "rank 1 died")]
    assert capsys.readouterr().err == "rank 1 died\n"


def test_a_run_logs_its_start_rounds_and_end(tmp_path, caplog):
    quiet = {"progress": False, "report": False, "tensorboard": False}
    settings = {"rounds": 1, "parties": 2, "model": "logistic", "training": {"executor": "loop"}}
    with caplog.at_level(logging.DEBUG, "hpc_fl"):
        train(make_config(settings | {"telemetry": quiet}), run_dir=tmp_path / "run")
    logged = [(level, text) for name, level, text in caplog.record_tuples if name == "hpc_fl.run"]
    assert "2 parties on 1 rank" in logged[0][1]
    assert [text[:21] for level, text in logged if level == logging.DEBUG] == ["round 1/1: train_loss"]
    assert logged[-1][1].endswith("completed")


def test_the_accountant_does_not_configure_logging(monkeypatch):
    pytest.importorskip("dp_accounting")
    package = dp_accounting()
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        package.rdp.rdp_privacy_accountant.logging.warning("failed to converge")
        assert not logging.root.handlers
