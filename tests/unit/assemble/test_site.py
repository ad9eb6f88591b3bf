"""What a run is made of: the configuration leaves nothing open, and what may surprise its user is said."""

from pathlib import Path

import pytest
from laws.training_laws import config

from hpc_fl.assemble import make_context
from hpc_fl.comm.threads.transport import solo
from hpc_fl.rundir import RunDir, newest_run
from hpc_fl.session import make_sinks, write_beginning
from hpc_fl.telemetry.jsonl import JsonlSink
from hpc_fl.telemetry.log import LoggingSink
from hpc_fl.telemetry.spans import Spans


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_what_was_left_open_is_decided_and_kept(tmp_path: Path) -> None:
    asked = config(exchange={"codec": "auto"}, training={"executor": "auto"})
    site = make_context(asked, solo(), Spans())
    assert site.config.training.executor == site.executor_choice.name != "auto"
    assert site.config.exchange.codec.name != "auto"
    assert site.facts()["codec"] == f"{site.config.exchange.codec.name} ({site.why_codec})"
    write_beginning(RunDir(tmp_path / "law-20260101-000000"), site, ())
    assert newest_run(tmp_path, "law").kept_config() == site.config


def test_what_may_surprise_is_said() -> None:
    site = make_context(config(exchange={"codec": "onebit"}, training={"dtype": "bfloat16"}), solo(), Spans())
    dtype, alone = site.remarks()
    assert "the model's parameters are bfloat16" in dtype
    assert "onebit encodes nothing" in alone


def test_the_sinks_are_those_that_were_asked_for(tmp_path: Path) -> None:
    record, log = make_sinks(RunDir(tmp_path), config(), None)
    assert isinstance(record, JsonlSink)
    assert isinstance(log, LoggingSink)
    record.close()
