"""In a real browser, the live page agrees with `status` throughout the life of a run."""

import contextlib
import json
import re
import shutil

import psutil
import pytest
from cli_runs import MODELS, START_S, nobody_left, recipe

from ranks import until
from ranks.cli import orphans, run_cli, start_cli
from support.browser import open_browser
from trainingkit.core.records import last_start
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.status import read_status

RECORD_STATES = """
window.states = [];
const note = () => {
  const state = document.querySelector('.status').textContent;
  if (states.at(-1) !== state) states.push(state);
};
new MutationObserver(note).observe(document.querySelector('header'), {subtree: true, characterData: true});
note();
"""
READ_HEADER = """
return [document.querySelector('.status').textContent, document.querySelector('header').textContent];
"""


class WatchedRun:
    """A run of two workers, `trainingkit watch`, and a browser that is never reloaded."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.run = RunFolder(folder / "run")
        self.browser = stack.enter_context(open_browser(folder / "profile"))
        self._stack = stack

    def start(self, *words):
        command = start_cli([str(word) for word in words], cwd=self.folder)
        self._stack.callback(command.kill)
        return command

    def open_page(self):
        server = self.start("watch", "run", "--port", "0")
        self.browser.get(until(lambda: re.search(r"(http://\S+) ", server.stdout()), deadline_s=90, what="the URL")[1])
        self.browser.execute_script(RECORD_STATES)

    def expect(self, state, waits_for=None):
        """Wait until the page and the run have this state, and check that the command `status` says the same."""

        def agree():
            status = read_status(self.run)
            badge, header = self.browser.execute_script(READ_HEADER)
            return (status.state, status.waits_for, badge) == (state, waits_for, state) and status.message in header

        until(agree, deadline_s=START_S, what=f"the state {state}", every_s=0.3)
        (listed,) = json.loads(run_cli(["status", "run", "--json"], cwd=self.folder).stdout)
        assert (listed["state"], listed["waits_for"]) == (state, waits_for)
        return listed

    def take_states(self):
        """Return all states that the page has shown since the last call."""
        return self.browser.execute_script("return states.splice(0, states.length, states.at(-1))")

    @contextlib.contextmanager
    def held_in_setup(self):
        """Keep workers that start in this context from building their model."""
        (self.folder / "hold").touch()
        yield
        (self.folder / "hold").unlink()


HELD_MODEL = """
import os
from cli_models import faulty
from ranks import until

def held(pause_s):
    if "RANK" in os.environ:  # The launcher builds the model too, before it locks the run folder.
        until(lambda: not os.path.exists("hold"), deadline_s=300, what="the release")
    return faulty(pause_s)
"""


@pytest.mark.long
@pytest.mark.timeout(600)
def test_page_and_status_agree_through_start_stall_stop_resume_kill_and_end(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    path = recipe(tmp_path, pause_s=0.05, steps=100_000, every=20)
    shutil.copy(MODELS, tmp_path)
    (tmp_path / "held.py").write_text(HELD_MODEL)
    path.write_text(path.read_text().replace(f"{MODELS}:faulty", f"{tmp_path}/held.py:held"))
    with contextlib.ExitStack() as stack:
        watched = WatchedRun(tmp_path, stack)
        with watched.held_in_setup():
            first = watched.start("train", path, "--set", "membership.grace_s=600")
            until(watched.run.recipe.is_file, deadline_s=START_S, what="the run folder")
            watched.open_page()
            watched.expect("starting")
        watched.expect("training")

        worker = psutil.Process(last_start(watched.run.metrics(1)).pid)
        worker.suspend()
        assert watched.expect("waiting", "step")["message"].startswith("Stalled after step")
        worker.resume()
        watched.expect("training")

        assert run_cli(["stop", "run"], cwd=tmp_path).code == 0
        assert first.wait(START_S).code == 75
        watched.expect("stopped")
        assert set(watched.take_states()) == {"starting", "training", "waiting", "stopped"}

        with watched.held_in_setup():
            second = watched.start("resume", "run")
            watched.expect("starting")
        watched.expect("training")
        assert watched.take_states()[:3] == ["stopped", "starting", "training"]

        processes = orphans(second.marker)
        for process in processes:  # As in a power cut, no process sees another one die.
            process.suspend()
        for process in processes:
            process.kill()
        assert nobody_left(second.marker)
        last_step = watched.expect("interrupted")["step"] + 5

        assert watched.start("resume", "run", "--set", f"run.steps={last_step}").wait(START_S).code == 0
        assert watched.expect("finished")["step"] == last_step
        assert "failed" not in watched.take_states()
        assert watched.browser.get_log("browser") == []
        assert '<span class="status finished">' in watched.run.report.read_text(encoding="utf-8")
