"""A run's context resolves every automatic setting, and gives notices about surprising ones."""

from pathlib import Path

import pytest
from laws.training_laws import config

from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.telemetry.jsonl import JsonlSink
from hpc_fl.core.telemetry.log import LoggingSink
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.advice.header import describe_run
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.rundir import RunDir, newest_run
from hpc_fl.engine.session import make_sinks, write_beginning
from hpc_fl.engine.session.context import make_context


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_automatic_settings_are_resolved_and_stored(tmp_path: Path) -> None:
    asked = config(exchange={"codec": "auto"}, training={"executor": "auto"})
    context = make_context(asked, solo(), Spans())
    assert context.config.training.executor == context.executor_choice.name != "auto"
    assert context.config.exchange.codec.name != "auto"
    assert (
        describe_run(context)["codec"]
        == f"{context.config.exchange.codec.name} ({context.algorithm.why_codec})"
    )
    write_beginning(RunDir(tmp_path / "law-20260101-000000"), context, ())
    assert newest_run(tmp_path, "law").kept_config() == context.config


def test_notices_name_the_dtype_and_an_idle_codec() -> None:
    context = make_context(
        config(exchange={"codec": "onebit"}, training={"dtype": "bfloat16"}), solo(), Spans()
    )
    dtype, alone = run_notices(context)
    assert "the model's parameters are bfloat16" in dtype
    assert "onebit encodes nothing" in alone


def test_the_sinks_are_those_that_were_asked_for(tmp_path: Path) -> None:
    record, log = make_sinks(RunDir(tmp_path), config(), None)
    assert isinstance(record, JsonlSink)
    assert isinstance(log, LoggingSink)
    record.close()
