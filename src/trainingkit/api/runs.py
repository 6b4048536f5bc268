"""Train, join and use runs from Python. Each function does what the command of the same name does."""

from __future__ import annotations

import gc
import html
import os
import sys
import time
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from trainingkit.api.command import run_command
from trainingkit.api.rows import data_paths, path_argument
from trainingkit.config.local_settings import overrides_from
from trainingkit.core import run_index, toml
from trainingkit.core.bucket_state import is_view, own_url, working_folder
from trainingkit.core.errors import ConfigError, RunFolderError, TrainingKitError
from trainingkit.core.files import short_path, user_path
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import as_url, is_url
from trainingkit.launch.phases import PHASE_RECIPE
from trainingkit.report import read_run, render, steptable, write
from trainingkit.report.history import UNLIMITED
from trainingkit.report.status import RunStatus, read_status

if TYPE_CHECKING:
    from trainingkit.trainer.trained.chat import Chat
    from trainingkit.trainer.trained.generate import TextModel

StrPath = str | os.PathLike[str]
Settings = Mapping[str, Any] | Sequence[str]
POLL_S = 0.5
URL_POLL_S = 30.0


def train(
    recipe: StrPath = "default",
    *,
    model: StrPath | None = None,
    data: Any = None,
    validation_data: Any = None,
    settings: Settings = (),
    folder: StrPath | None = None,
    from_run: StrPath | None = None,
    step: int | None = None,
    workers: int | str | None = None,
    hosts: int | str | None = None,
    invite: bool | str = False,
    share_data: bool = False,
    share_model: bool = False,
    resume: bool = False,
    detach: bool = False,
    **options: Any,
) -> Run:
    """Train or fine-tune a model, print the progress, and return the run.

    Args:
        recipe: A TOML file, or the name of a bundled recipe such as "finetune" or "pretrain".
        model: A pretrained model: a Hugging Face Hub name or a folder.
        data: A path, a list of paths, a Hub dataset's name, a list of rows, a pandas DataFrame or a `datasets.Dataset`.
            Rows in memory are stored as a file in `folder`, or else in runs/.
        validation_data: Separate validation data. By default, a part of `data` is held out.
        settings: Recipe settings, such as `{"run.epochs": 1}` or `{"run": {"epochs": 1}}`.
        folder: The run folder. Default: a new one in runs/.
        from_run: Start a new phase from this run, or from the run at this path or URL, with its weights, optimizer
            state and settings.
        step: With `from_run`, the step of its snapshot. Default: the newest.
        workers: Worker processes on this machine, or a range such as "2:4". Default: one per GPU.
        hosts: The number of machines to wait for, including this one, or a range. They need the printed invitation,
            unless `trusted_network=True` is passed.
        invite: True prints an invitation with which other machines can join. A string is a relay's invitation.
        share_data: Let invited machines download the data.
        share_model: Let invited machines download a local model.
        resume: Continue the run in `folder` if it has a snapshot.
        detach: Return once the inputs are checked, and train in the background. See `Run.wait`.
        **options: Other options of `trainingkit train`, such as `size="30M"`, `tokens="600M"` or `new=True`.

    Raises:
        TrainingKitError: If the input is invalid or training fails.
        KeyboardInterrupt: After an interrupt, once the step is finished and saved. A second interrupt does not save.
    """
    if options.get("dry_run"):
        advice = "Use the command: trainingkit train --dry-run"
        raise ConfigError("A dry run creates no run to return.", field="dry_run", next_step=advice)
    overrides = overrides_from(settings) + overrides_from({} if folder is None else {"run.folder": folder})
    section = toml.apply_overrides({}, overrides).get("run")
    options |= _input_options(
        model, data, validation_data, section.get("folder") if isinstance(section, dict) else None
    )
    options |= {"set": overrides, "workers": workers, "hosts": hosts, "resume": resume, "detach": detach}
    options |= {"invite": bool(invite), "share_data": share_data, "share_model": share_model}
    options["no_tune"] = not options.pop("tune", True) or options.get("no_tune")
    options |= {"from": None if from_run is None else os.fspath(from_run), "step": step}
    if from_run is not None and recipe == "default":
        recipe = PHASE_RECIPE
    return _launch(["train", path_argument(recipe)], options, invite)


def join(
    invite: StrPath | None = None,
    *,
    model: StrPath | None = None,
    data: Any = None,
    validation_data: Any = None,
    settings: Settings = (),
    folder: StrPath | None = None,
    workers: int | None = None,
    detach: bool = False,
    **options: Any,
) -> Run:
    """Join a run that another machine has started, train with it, and return this machine's copy of the run.

    The arguments and errors are those of `train`. The model and the data are needed only if they can be neither found
    nor downloaded. An interrupt makes an invited machine leave the run.

    Args:
        invite: The invitation, a file that holds it, or the address of a run without one. Default: the variable
            TRAININGKIT_INVITE.
        **options: Other options of `trainingkit join`, such as `max_data="100GB"` or `listen="none"`.
    """
    if options.get("dry_run"):
        advice = "Use the command: trainingkit join --dry-run"
        raise ConfigError("A dry run creates no run to return.", field="dry_run", next_step=advice)
    options |= _input_options(model, data, validation_data, folder)
    options |= {"set": overrides_from(settings), "folder": folder, "workers": workers, "detach": detach}
    if invite is None or (isinstance(invite, str) and "://" in invite):
        return _launch(["join"], options, invite)
    return _launch(["join", path_argument(invite)], options, None)


def open_run(folder: StrPath) -> Run:
    """Return the run in a folder or at a URL, whether it is training, stopped or finished.

    Raises:
        RunFolderError: If the folder holds no run.
    """
    return Run(folder)


class Run:
    """A run folder on this machine. Its properties read the current state, and Jupyter displays it as its report.

    Attributes:
        folder: The absolute path of the run folder. For a URL, it is a copy in the cache.
    """

    def __init__(self, folder: StrPath) -> None:
        self._open(folder)

    def _open(self, folder: StrPath) -> None:
        run = _open_view(folder) if is_url(folder) else RunFolder(user_path(Path(folder)).resolve())
        # A run has no recipe while it waits for its hosts.
        self._folder = run if run.hosts.is_file() else RunFolder.existing(run.root)
        self.folder = run.root
        self._url = own_url(run) if is_view(run) else None
        self._loaded: tuple[object, TextModel] | None = None

    @property
    def _run(self) -> RunFolder:
        """The folder with the current records."""
        return _open_view(self._url) if self._url else self._folder

    @property
    def status(self) -> RunStatus:
        """The state, step, loss, hosts and time left, as in `trainingkit status`."""
        return read_status(self._run)

    @property
    def metrics(self) -> list[dict[str, float]]:
        """One row per step, ready for `pandas.DataFrame`: `step`, `loss`, `lr`, `tokens` and `seconds`.

        An evaluated step also has `validation_loss`, and the task's other metrics with the same prefix.
        """
        data = read_run(self._run, UNLIMITED)
        table = steptable.build(data.ranks)
        rates = {record.step: record.lr for rank in data.ranks for record in rank.steps}
        columns = (column.tolist() for column in (table.step, table.loss, table.tokens, table.step_s))
        rows = {
            step: {"step": step, "loss": loss, "lr": rates[step], "tokens": int(tokens), "seconds": seconds}
            for step, loss, tokens, seconds in zip(*columns, strict=True)
        }
        for record in data.evals:
            row = rows.setdefault(record.step, {"step": record.step})
            row |= {f"validation_{name}": value for name, value in record.metrics.items()}
        return [rows[step] for step in sorted(rows)]

    @property
    def report(self) -> Path:
        """The path of the HTML report, which is written first if it is missing or the run has not finished."""
        is_current = self._run.report.is_file() and self.status.state == "finished"
        return self._run.report if is_current else write(self._run)

    @property
    def invitation(self) -> str | None:
        """The secret with which other machines join this unfinished run, or None."""
        from trainingkit.launch.hosts.invitations import read_saved, saved_path

        saved = read_saved(saved_path(self.folder))
        return None if saved is None else saved.reveal()

    def chat(self, prompt: str, *, max_new_tokens: int = 1024, temperature: float | None = None, **options: Any) -> str:
        """Return the model's answer to one message. Reasoning and tool calls are labeled as in `trainingkit chat`.

        Args:
            temperature: 0 always takes the most likely token. Default: the model's generation config.
            **options: The arguments of `conversation`, such as `system`.
        """
        return str(self.conversation(**options).send(prompt, max_new_tokens=max_new_tokens, temperature=temperature))

    def conversation(
        self,
        *,
        system: str | None = None,
        tools: list[dict[str, Any]] | None = None,
        step: int | None = None,
        best: bool = False,
        device: Literal["auto", "cpu", "cuda"] = "auto",
    ) -> Chat:
        """Start a chat with a history. Its `send(text)` returns a reply with `content`, `reasoning` and `tool_calls`.

        The model stays loaded until `unload` is called, or until this process starts to train again.

        Args:
            system: The system prompt, or "" for none. Default: the one that all training rows had.
            tools: The JSON schemas of the tools that the model may call.
            step: Use the snapshot of this step. Default: the newest.
            best: Use the snapshot with the lowest validation loss.
            device: "auto" uses a GPU if there is one and the model fits.
        """
        from trainingkit.trainer.trained.chat import Chat, load_models

        key = (step, best, device, self._run.snapshots.is_dir() and self._run.snapshots.stat().st_mtime_ns)
        if self._loaded is None or self._loaded[0] != key:
            self.unload()
            self._loaded = key, load_models(self.folder, step=step, best=best, device=device, notify=_notify)[0]
            _RUNS_WITH_MODELS.add(self)
        return Chat(self._loaded[1], system=system, tools=tools, notify=_notify)

    def unload(self) -> None:
        """Free the model that `chat` has loaded."""
        if self._loaded is not None:
            from trainingkit.device import empty_cache

            device, self._loaded = next(self._loaded[1].model.parameters()).device, None
            gc.collect()
            empty_cache(device)

    def export(self, output: StrPath | None = None, *, merge: bool = False, **options: Any) -> Path | str:
        """Write the trained model as a folder that transformers loads, and return its path, or its URL as text.

        Args:
            output: A new or empty folder, which may be a URL. Default: export/ in the run folder.
            merge: Merge LoRA adapters into the base model, and write the complete model.
            **options: Other options of `trainingkit export`, such as `best=True`, `dtype="fp32"` or `gguf="q8_0"`.
        """
        location = self._url or str(self.folder)
        output = f"{location}/export" if output is None else output
        target = as_url(output) if is_url(output) else user_path(Path(output))
        gguf = options.pop("gguf", None)
        options |= {"merge": merge, "gguf": "auto" if gguf is True else gguf}
        run_command(["export", location, str(target)], options)
        return target

    def resume(self, *, settings: Settings = (), invite: bool | str = False, **options: Any) -> Run:
        """Continue training from the newest snapshot, and return the run.

        Args:
            settings: Settings to change, such as `{"run.epochs": 5}`.
            **options: Other options of `trainingkit resume`, such as `workers=2`, `alone=True` or `detach=True`.
        """
        options |= {"set": overrides_from(settings), "invite": bool(invite)}
        self._open(_launch(["resume", self._url or str(self.folder)], options, invite))
        return self

    def stop(self) -> Run:
        """Make all hosts save and stop, if the run is training. Wait for that, and return the run."""
        if self._run.is_in_use():
            run_command(["stop", str(self.folder)], {})
        return self

    def leave(self) -> Run:
        """Free this machine if the run is active, while the other hosts continue. Wait for that, and return the run."""
        if run_index.is_active(self._run):
            run_command(["leave", str(self.folder)], {})
        return self

    def wait(self) -> Run:
        """Wait until a run in the background has ended, and return it. An interrupt ends only the wait.

        Raises:
            TrainingKitError: If the run has failed or was killed.
        """
        while run_index.is_active(self._folder) or (self._url and self.status.is_active):
            time.sleep(URL_POLL_S if self._url else POLL_S)
        if (status := self.status).state in ("failed", "interrupted"):
            problem = status.message or "The run has ended without a result."
            raise TrainingKitError(problem, next_step=f"See {short_path(self._run.output)}.")
        return self

    def __fspath__(self) -> str:
        return str(self.folder)

    def __repr__(self) -> str:
        status = self.status
        total = f"/{status.total_steps}" if status.total_steps else ""
        loss = "" if status.loss is None else f", loss {status.loss:.4f}"
        return f"<Run {short_path(self.folder)!r}: {status.state}, step {status.step}{total}{loss}>"

    def _repr_html_(self) -> str:
        """Embed the report in a sandboxed frame, because a hosted notebook cannot load files from its kernel's disk."""
        # Without this base, a link to a section would load the notebook's own address into the frame.
        page = render(read_run(self._run)).replace("<head>", '<head><base href="about:srcdoc">', 1)
        page, summary = html.escape(page), html.escape(repr(self)[1:-1])
        attributes = 'title="Report" sandbox="allow-scripts" style="width: 100%; height: 720px; border: 0"'
        return f'<p>{summary}</p><iframe {attributes} srcdoc="{page}"></iframe>'


_RUNS_WITH_MODELS: weakref.WeakSet[Run] = weakref.WeakSet()


def _open_view(url: StrPath) -> RunFolder:
    from trainingkit.recovery import bucket

    return bucket.open_run(url)


def _launch(words: Sequence[str], options: Mapping[str, Any], invite: bool | str | None) -> Run:
    for run in list(_RUNS_WITH_MODELS):  # Training may need all of the GPU's memory.
        run.unload()
    folder = run_command(words, options, invitation=invite if isinstance(invite, str) else None)
    if folder is None:
        raise RunFolderError("The command has ended without a run folder.", next_step="See the output above.")
    return Run(folder)


def _input_options(model: StrPath | None, data: Any, validation_data: Any, folder: object) -> dict[str, Any]:
    if not isinstance(model, str | os.PathLike | None):
        raise ConfigError(
            "`model` must be a Hub name or a folder.",
            field="model",
            found=type(model).__name__,
            next_step="Save the model and its tokenizer with save_pretrained(FOLDER), and pass that folder.",
        )
    store = working_folder(str(folder), field="folder") if is_url(str(folder)) else user_path(str(folder or "runs"))
    return {
        "model": None if model is None else path_argument(model),
        "data": data_paths(data, store, field="data"),
        "validation_data": data_paths(validation_data, store, field="validation_data"),
    }


def _notify(line: str) -> None:
    from trainingkit.cluster.channel import printable

    sys.stderr.write(printable(line) + "\n")
