"""A signal that stops a run ends its script, and keeps the process from starting another run."""

import signal
import sys

import pytest
from laws.training_laws import QUIET, config

import hpc_fl
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.errors import StoppedRunWarning


class Interrupt(hpc_fl.Callback):
    def __init__(self, act, round_=0):
        self.act = act
        self.round = round_

    def before_round(self, round_):
        if round_ == self.round:
            self.act()


def signalled(number, round_=0):
    return [Interrupt(lambda: signal.raise_signal(number), round_)]


def exits_with_75(**arguments):
    with pytest.raises(SystemExit) as raised:
        hpc_fl.train(config(seed=1), **arguments)
    return raised.value.code == 75


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1, signal.SIGINT])
def test_a_stopped_run_exits_and_only_its_resume_may_follow(number, tmp_path):
    warning = f"{number.name} stopped the run after round . of 4"
    with pytest.warns(StoppedRunWarning, match=warning), pytest.raises(SystemExit) as stop:
        hpc_fl.train(config(), run_dir=tmp_path / "first", callbacks=signalled(number))
    assert (stop.value.code, stop.value.result.outcome.stopped) == (75, number.name)
    assert exits_with_75(run_dir=tmp_path / "second")
    assert exits_with_75(run_dir=tmp_path / "second", resume=True)
    assert not (tmp_path / "second").exists()
    assert hpc_fl.train(config(), run_dir=tmp_path / "first", resume=True).outcome.rounds_done == 4
    assert hpc_fl.train(config(seed=1), run_dir=tmp_path / "second").outcome.stopped is None


def test_a_stopped_resume_exits_if_it_has_taken_its_rounds_from_the_folder(tmp_path):
    settings = {"data": "breast_cancer", "model": "logistic", "parties": 1, "telemetry": QUIET}
    default_rounds = hpc_fl.make_config(settings).rounds
    first = hpc_fl.make_config(settings | {"rounds": 100})
    with pytest.warns(StoppedRunWarning), pytest.raises(SystemExit):
        hpc_fl.train(first, run_dir=tmp_path, callbacks=signalled(signal.SIGTERM))
    late_signal = signalled(signal.SIGTERM, default_rounds)
    with pytest.warns(StoppedRunWarning, match="of 100"), pytest.raises(SystemExit, match="75"):
        hpc_fl.train(hpc_fl.make_config(settings), run_dir=tmp_path, resume=True, callbacks=late_signal)


@pytest.mark.filterwarnings("error::hpc_fl.errors.StoppedRunWarning")
def test_a_signal_in_the_last_round_leaves_a_finished_model_and_still_ends_the_loop(tmp_path):
    hpc_fl.train(config(), run_dir=tmp_path / "first", callbacks=signalled(signal.SIGTERM, 3))
    assert exits_with_75(run_dir=tmp_path / "second")


def test_a_warning_before_train_stops_the_first_unfinished_run_after_a_round(tmp_path, monkeypatch):
    notes = tmp_path / "notes"
    folders = [tmp_path / "first", tmp_path / "second"]
    monkeypatch.setenv("HPC_FL_JOB_NOTES", str(notes))
    hpc_fl.train(config(), run_dir=folders[0])
    (notes / "stop").touch()
    assert hpc_fl.train(config(), run_dir=folders[0], resume=True).outcome.stopped is None
    assert (notes / "phase").read_text() == "returned\n"
    warning = "SIGUSR1 stopped the run after round 1 of 4"
    with pytest.warns(StoppedRunWarning, match=warning), pytest.raises(SystemExit, match="75"):
        hpc_fl.train(config(), run_dir=folders[1], resume=True)
    assert exits_with_75(run_dir=tmp_path / "third")
    assert (notes / "phase").read_text() == "stopped\n"
    assert {note.read_text() for note in notes.glob("run-*")} == {f"{folder}\n" for folder in folders}


def test_an_interactive_session_gets_the_model_and_forgets_only_ctrl_c(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    for number in (signal.SIGINT, signal.SIGTERM):
        with pytest.warns(StoppedRunWarning):
            hpc_fl.train(config(), run_dir=tmp_path / number.name, callbacks=signalled(number))
    assert exits_with_75(run_dir=tmp_path / "third")


def test_a_script_that_watches_the_signals_itself_gets_the_model(tmp_path):
    options = {"run_dir": tmp_path, "signals": StopSignals(), "callbacks": signalled(signal.SIGTERM)}
    with pytest.warns(StoppedRunWarning):
        assert hpc_fl.train(config(), **options).outcome.stopped == "SIGTERM"


@pytest.mark.filterwarnings("error::hpc_fl.errors.StoppedRunWarning")
def test_a_stop_that_the_script_asked_for_does_not_end_the_script(tmp_path):
    signals = StopSignals()
    ask = [Interrupt(lambda: signals.ask("enough"))]
    assert hpc_fl.train(config(), run_dir=tmp_path / "a", signals=signals, callbacks=ask).outcome.stopped
    assert hpc_fl.train(config(), run_dir=tmp_path / "b").outcome.rounds_done == 4
