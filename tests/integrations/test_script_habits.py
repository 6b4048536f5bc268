"""Scripts composed of common habits give their plain result: alone, with a late join, and across a stop and resume."""

import contextlib
import json
import math
import random
import re
import shutil
import signal
import statistics
import sys
from pathlib import Path

import pytest
import torch

from support import habits_script
from support.elastic_runs import DEADLINE_S, Hosts
from support.habits_script import HABITS, HELD_STEP, TASKS
from support.open_runs import INVITATION
from support.promises import check_workers_computed

SCRIPT = "script.py"
TRAIN = ("train", SCRIPT, "--set", "run.folder=runs/job", "--set", "sync.codec=none", "--set", "balance=off")
TRAIN += ("--set", "script.skip_slow_bf16=false")  # The habit `autocast` then computes in bf16 on every CPU.
PLAIN, ALONE, FIRST, JOINER, RESUMED = range(5)
RESEEDED = range(10, 17)
"""Further plain runs of a random script, whose spread shows what its noise can explain."""
MAX_NOISE = 0.35
"""No spread excuses a larger relative difference, so a gradient that is off by the number of workers fails."""
REFUSED_RESUMES = {"second_iterator": "`targets`", "hook_at_one_step": "the hook or patch in model."}
"""The habits whose state no snapshot can hold, with the name that the refusal must give."""
IDLE_NOTICE = r"computes alone|as there are gradient_accumulation_steps \(1\)"
"""What the user is told if a habit leaves the second worker without samples."""
STREAM = "stream(3)"
EXACT_KEYS = ("step", "epoch", "learning_rate", "num_input_tokens_seen", "total_flos")
MAX_UPDATE_ERROR = 0.6
"""The error that streaming may add to the plain run, relative to the distance that it has moved the weights."""
MAX_LENGTH_RATIO = math.sqrt(2)
"""An update within this factor of the plain one's length fails once it is halved or doubled."""
MIN_COSINE_RATIO = 0.75
"""The part of the agreement between two plain runs that a streamed update must keep."""


def compose(seed):
    """Return a task and two to five habits. The seeds take each habit in turn, and draw the others."""
    draw = random.Random(seed)
    first = list(HABITS)[seed % len(HABITS)]
    task = HABITS[first].task or draw.choice(TASKS)
    # Noise weakens the comparison, so it is never added to an exact habit.
    others = [name for name, each in HABITS.items() if each.task in (None, task) and not each.noise]
    by_group = {HABITS[name].group: name for name in [*draw.sample(others, draw.randint(2, 4)), first]}
    return task, *by_group.values()


class HabitRuns(Hosts):
    """Runs one composed script in several ways, each in its own folder."""

    def __init__(self, root, stack, words):
        super().__init__(root, stack)
        self.words = words
        self.is_random = any(HABITS[name].noise for name in words[1:])

    def folder(self, host):
        return self.run(host).root.parents[1]

    def launch(self, host, *words, controls=(), **options):
        folder = self.folder(host)
        folder.mkdir(exist_ok=True)
        shutil.copy(habits_script.__file__, folder / SCRIPT)
        for name in controls:
            (folder / name).touch()
        environment = {"CONTROL": str(folder), "XDG_CACHE_HOME": str(folder / "cache")}
        if host in RESEEDED:
            environment["NOISE_SEED"] = str(host)
        self.start(host, *words, env=environment, **options)

    def end(self, host, code=0):
        finished = self.commands[host].wait(DEADLINE_S)
        output = finished.stdout + finished.stderr
        assert finished.code == code, output[-4000:]
        return output

    def run_plain(self):
        for host in [PLAIN, *RESEEDED] if self.is_random else [PLAIN]:
            self.launch(host, *self.words, command=(sys.executable, SCRIPT))
            self.end(host)

    def check_one_host(self, *options):
        self.launch(ALONE, *TRAIN, *options, "--", *self.words)
        output = self.end(ALONE)
        self.assert_plain_result(ALONE)
        return output

    def check_late_join(self):
        invite = "--invite", "--listen", "127.0.0.1:0"
        self.launch(FIRST, *TRAIN, *invite, "--", *self.words, controls=("hold", "await_join"))
        self.expect(FIRST, f"took step {HELD_STEP}")
        self.launch(JOINER, "join", self.expect(FIRST, INVITATION)[1], "--allow-code")
        self.expect(JOINER, "The script is ready")
        (self.folder(FIRST) / "hold").unlink()
        self.expect(JOINER, "took step")
        (self.folder(FIRST) / "await_join").unlink()
        output = self.end(FIRST)
        self.end(JOINER)
        if not re.search(IDLE_NOTICE, output):
            assert check_workers_computed(self.run(JOINER)) == 2
        self.assert_plain_result(FIRST)
        torch.testing.assert_close(self.read(JOINER)[0], self.read(FIRST)[0], rtol=0, atol=0)

    def stop_and_resume(self):
        self.launch(RESUMED, *TRAIN, "--", *self.words, controls=("hold",))
        self.expect(RESUMED, f"took step {HELD_STEP}")
        self.signal(RESUMED, signal.SIGTERM)
        (self.folder(RESUMED) / "hold").unlink()
        self.end(RESUMED, 75)
        self.launch(RESUMED, "resume", "runs/job")

    def check_resume(self):
        self.stop_and_resume()
        if names := [name for habit, name in REFUSED_RESUMES.items() if habit in self.words]:
            assert names[0] in self.end(RESUMED, 2)
            self.launch(RESUMED, "resume", "runs/job", "--set", "script.allow_lost_state=true")
            assert f"does not restore {names[0]}" in self.end(RESUMED)
            return
        assert f"took step {HELD_STEP}." not in self.end(RESUMED)
        self.assert_plain_result(RESUMED)

    def read(self, host):
        result = torch.load(self.folder(host) / "result.pt")
        log = [
            {key: value for key, value in each.items() if not re.search("time|second", key)} for each in result["log"]
        ]
        return result["weights"], log

    def files(self, host):
        return sorted(path.relative_to(self.folder(host)) for path in (self.folder(host) / "out").rglob("*"))

    def assert_plain_statistics(self, host):
        # Another checkpoint may be the best, so only the names of the files are compared.
        names, plain_names = ({path.name for path in self.files(each) if path.suffix} for each in (host, PLAIN))
        assert names == plain_names
        logs = [self.read(each)[1] for each in (host, PLAIN, *RESEEDED)]
        for key in ("loss", "eval_loss", "grad_norm"):
            own, *plain = (statistics.fmean(entry[key] for entry in log if key in entry) for log in logs)
            print(key, own, "against", plain)
            mean = statistics.fmean(plain)
            tolerance = min(5 * statistics.stdev(plain), MAX_NOISE * abs(mean))
            assert own == pytest.approx(mean, abs=tolerance, rel=0.01), key

    def assert_plain_result(self, host):
        weights, log = self.read(host)
        plain_weights, plain_log = self.read(PLAIN)
        assert [(each["step"], sorted(each)) for each in log] == [(each["step"], sorted(each)) for each in plain_log]
        if self.is_random:
            self.assert_plain_statistics(host)
            return
        assert self.files(host) == self.files(PLAIN)
        for entry, expected in zip(log, plain_log, strict=True):
            assert entry == pytest.approx(expected, rel=1e-3, abs=1e-4, nan_ok=True), entry["step"]
        torch.testing.assert_close(weights, plain_weights, rtol=1e-4, atol=5e-5)
        if (metrics := Path("out/metrics.json")) in self.files(PLAIN):
            written, expected = (json.loads((self.folder(each) / metrics).read_text()) for each in (host, PLAIN))
            assert written == pytest.approx(expected, rel=1e-3)


class StreamedRuns(HabitRuns):
    """Runs a composed script with local steps, whose result is only near that of the plain run."""

    def launch(self, host, *words, **options):
        words = [f"sync.codec={STREAM}" if word == "sync.codec=none" else word for word in words]
        if host == RESUMED and words[0] == "train":
            words[2:2] = "--workers", "2"
        super().launch(host, *words, **options)

    def assert_plain_result(self, host):
        _, log = self.read(host)
        _, plain_log = self.read(PLAIN)
        for entry, expected in zip(log, plain_log, strict=True):
            assert entry.keys() == expected.keys()
            assert all(entry.get(key) == expected.get(key) for key in EXACT_KEYS), (entry, expected)
        for key in ("loss", "eval_loss"):
            own, plain = (statistics.fmean(entry[key] for entry in each if key in entry) for each in (log, plain_log))
            print(key, own, "against", plain)
            assert own == pytest.approx(plain, rel=0.2 if self.is_random else 0.1), key
        if "best_model" not in self.words:  # Another checkpoint may be the best.
            assert self.files(host) == self.files(PLAIN)
            update = self.read_update(host)
            self.assert_plain_update(update)
            for scale in (0.5, 2):  # These controls are what a wrong mean over two workers would give.
                with pytest.raises(AssertionError, match="wrong length"):
                    self.assert_plain_update(scale * update)

    def assert_plain_update(self, own):
        plain = self.read_update(PLAIN)
        length = own.norm() / plain.norm()
        assert 1 / MAX_LENGTH_RATIO < length < MAX_LENGTH_RATIO, f"The update has the wrong length: {length:.2f}"
        limit = MAX_UPDATE_ERROR * plain.norm()
        # Two workers draw different random numbers than one, which adds an independent error.
        noise = 0.0
        plain_cosine = 1.0
        if self.is_random:
            reseeded = [self.read_update(host) for host in RESEEDED]
            noise = statistics.fmean(update.dist(plain) for update in reseeded)
            plain_cosine = min(torch.cosine_similarity(update, plain, dim=0) for update in reseeded)
        cosine = torch.cosine_similarity(own, plain, dim=0)
        print(f"The update has the length {length:.2f}, and the cosine {cosine:.2f} against {plain_cosine:.2f}")
        print(f"The updates differ by {own.dist(plain) / plain.norm():.2f}, plain ones by {noise / plain.norm():.2f}")
        assert noise < 1.1 * plain.norm(), "With so much noise, an unrelated update would pass."
        assert own.dist(plain) < math.hypot(limit, noise)
        assert cosine > max(0.3, MIN_COSINE_RATIO * plain_cosine)

    def read_update(self, host):
        initial = torch.load(self.folder(PLAIN) / "result.pt")["initial"]
        weights, _ = self.read(host)
        return torch.cat([(weights[name] - initial[name]).flatten() for name in initial])


@pytest.fixture
def start(tmp_path, preloaded_trainer):
    """Return a function that runs a composition with plain Python, and returns its `HabitRuns`."""
    with contextlib.ExitStack() as stack:

        def run_plain(*words, kind=HabitRuns):
            runs = kind(tmp_path, stack, words)
            runs.run_plain()
            return runs

        yield run_plain


@pytest.mark.parametrize(
    "seed",
    [pytest.param(seed, marks=pytest.mark.long if seed in (16, 19, 34) else pytest.mark.slow) for seed in range(100)],
)
def test_composed_script_matches_plain_python(start, seed):
    print("The composition:", *compose(seed))
    runs = start(*compose(seed))

    runs.check_one_host()
    runs.check_late_join()
    runs.check_resume()


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.long if seed in (7, 25) else pytest.mark.slow)
        for seed in range(len(HABITS))
    ],
)
def test_composed_script_stays_near_plain_python_with_streaming(start, seed):
    print("The composition:", *compose(seed))
    runs = start(*compose(seed), kind=StreamedRuns)

    runs.check_late_join()
    runs.check_resume()


@pytest.mark.long
def test_callback_that_may_stop_between_micro_batches_leaves_work_for_both_workers(start, monkeypatch):
    monkeypatch.setenv("ABORT_STEP", "-1")
    runs = start("classifier", "accumulation")

    assert "computes alone" not in runs.check_one_host("--workers", "2")
    assert check_workers_computed(runs.run(ALONE)) == 2

    monkeypatch.setenv("ABORT_STEP", "6")
    runs.launch(FIRST, *TRAIN, "--workers", "2", "--", *runs.words)
    runs.end(FIRST)
    assert runs.read(FIRST)[1][-1]["step"] == 7  # The step that has begun is completed.


@pytest.mark.long
def test_moving_averages_of_a_callback_survive_a_join_and_a_resume(start, monkeypatch):
    monkeypatch.setenv("AVERAGE_FROM_STEP", "0")
    runs = start("classifier", "accumulation")

    runs.check_late_join()
    runs.check_resume()


@pytest.mark.long
def test_resume_is_refused_if_a_callback_has_built_a_module_during_training(start, monkeypatch):
    monkeypatch.setenv("AVERAGE_FROM_STEP", "1")
    runs = start("classifier", "accumulation")
    runs.stop_and_resume()

    assert "Averages/0.module" in runs.end(RESUMED, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "notice"),
    [
        ("language distillation_on_padding", "script.unpad is not used: the loss depends on the padding"),
        ("language late_hook", "has added its own code"),
        ("classifier late_summed_term", "do not add up"),
        ("classifier two_dropout_passes", "do not add up"),
        ("classifier logging_in_loss accumulation", "logs values"),
        ("classifier global_counter accumulation", "`passes_so_far` depends on earlier passes"),
        ("classifier clipping_each_pass accumulation", "reads or changes gradients"),
        ("classifier focal_term weight_penalty", None),
    ],
)
def test_user_code_is_guarded_in_every_step_on_two_workers(start, words, notice):
    runs = start(*words.split())
    output = runs.check_one_host("--workers", "2")

    if notice is None:
        assert "stay whole" not in output and "computes alone" not in output and "script.unpad: " in output
        assert check_workers_computed(runs.run(ALONE)) == 2
    else:
        assert notice in output
    if "clipping_each_pass" in words:
        with pytest.raises(AssertionError, match="computed nothing"):
            check_workers_computed(runs.run(ALONE))


@pytest.mark.long
def test_noise_does_not_excuse_a_wrongly_scaled_gradient(start, monkeypatch):
    runs = start("classifier", "two_dropout_passes")
    for scale in ("0.5", "2"):
        monkeypatch.setenv("GRADIENT_SCALE", scale)
        runs.launch(ALONE, *runs.words, command=(sys.executable, SCRIPT))
        runs.end(ALONE)
        with pytest.raises(AssertionError, match=r"^grad_norm"):
            runs.assert_plain_result(ALONE)
