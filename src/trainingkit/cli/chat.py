"""`trainingkit chat`: talk to the model of a run."""

from __future__ import annotations

import codecs
import contextlib
import io
import math
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from trainingkit.cli.next_step import warn_if_unfinished
from trainingkit.cli.options import Flag, run_folder
from trainingkit.cli.output import announce_loading
from trainingkit.core.errors import ConfigError, ModelError

if TYPE_CHECKING:
    import torch

    from trainingkit.trainer.trained.generate import Message, TextModel

_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Characters that control a terminal or reorder its text."""
_UTF16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def chat(
    model: Path,
    prompt: str | None = None,
    *,
    system: str | None = None,
    compare: Flag = False,
    base: str | None = None,
    temperature: float | None = None,
    max_new_tokens: int = 1024,
    seed: int | None = None,
    step: int | None = None,
    best: Flag = False,
    device: Literal["auto", "cpu", "cuda"] = "auto",
) -> int:
    """Chat with a run's model, an exported model or an adapter.

    Each line that you type or pipe in is one message. /clear starts a new conversation, and /exit or Ctrl-D ends the
    chat. A model that was not trained on chats continues each line instead.

    Examples:
      trainingkit chat runs/finetune-20261130-120000
      trainingkit chat my-model "Do you sell saws?" --compare
      trainingkit chat my-adapter --temperature 0 < questions.txt

    Parameters
    ----------
    model
        A run folder, a folder that `export` wrote, or the Hub name of a complete model.
    prompt
        Answer this message and exit.
    system
        The system prompt.
    compare
        Also show the base model's answers. Each model sees only its own earlier answers.
    base
        The folder or Hub name of the model to compare with. An adapter is also loaded on top of this model.
    temperature
        The sampling temperature; 0 always takes the most likely token. Default: the model's generation config.
    max_new_tokens
        The longest answer, in tokens.
    seed
        Makes sampled answers repeatable.
    step
        For a run, use the snapshot of this step. Default: the newest intact snapshot.
    best
        For a run, use the snapshot with the lowest validation loss.
    device
        "auto" uses a GPU if there is one and the model fits.
    """
    for field, found, valid, expected in (
        ("--temperature", temperature, 0 <= (temperature or 0) < math.inf, "0 or more"),
        ("--max-new-tokens", max_new_tokens, max_new_tokens >= 1, "1 or more"),
        ("--seed", seed, 0 <= (seed or 0) < 2**63, "0 to 2**63 - 1"),
        ("PROMPT", repr(prompt), prompt is None or prompt.strip(), "some text"),
    ):
        if not valid:
            raise ConfigError(
                f"`{field}` is invalid.", field=field, found=found, expected=expected, next_step="Change or omit it."
            )
    is_run = _is_run(model, selects_snapshot=step is not None or best)
    if is_run and step is None:
        warn_if_unfinished(run_folder(model))
    announce_loading("PyTorch and the model")
    import torch

    from trainingkit.trainer.trained import generate
    from trainingkit.trainer.trained.load import load_trained

    def load(device: torch.device) -> dict[str, TextModel]:
        if is_run:
            tuned = generate.from_run(load_trained(model, step=step, best=best, device=device))
        else:
            tuned = generate.from_folder(str(model), device, base=base)
        return {"tuned": tuned, "base": generate.base_of(tuned, base)} if compare or base else {"": tuned}

    models, chosen = None, _choose_device(device)
    with contextlib.suppress(*([torch.OutOfMemoryError] if device == "auto" and chosen.type != "cpu" else [])):
        models = load(chosen)
    if models is None:
        _note("The GPU ran out of memory, so the model runs on the CPU.")
        models = load(torch.device("cpu"))
    if not next(iter(models.values())).is_chat:
        _note("This is not a chat model, so it continues each message." + (" --system is ignored." if system else ""))
    torch.manual_seed(torch.seed() if seed is None else seed)
    start = [{"role": "system", "content": system}] if system else []
    histories = {label: list(start) for label in models}
    interactive = prompt is None and sys.stdin.isatty()
    for line in _read_messages(interactive) if prompt is None else [prompt]:
        if prompt is None and line.strip() == "/clear":
            histories = {label: list(start) for label in models}
            continue
        try:
            answered = {}
            for label, each in models.items():
                _write_stdout(f"[{label}]\n" if label else "")
                answered[label] = _stream_answer(each, histories[label], line, max_new_tokens, temperature)
            histories = answered
        except (KeyboardInterrupt, ModelError) as error:
            if not interactive:
                raise
            _write_stdout("\n")
            _note(error.problem if isinstance(error, ModelError) else "The answer was interrupted, and is forgotten.")
    return 0


def _is_run(path: Path, *, selects_snapshot: bool) -> bool:
    """Return True if `path` is a run folder and False if it is a model. Raise an error if it is neither."""
    from trainingkit.core import hub

    is_model = any((path / name).is_file() for name in ("config.json", "adapter_config.json"))
    on_hub = len(path.parts) == 2 and hub.is_hub_name(path) and not path.parent.exists()
    if (path / "recipe.toml").is_file() or not (is_model or on_hub):
        run_folder(path)
        return True
    if selects_snapshot:
        raise ConfigError(
            "`--step` and `--best` apply only to runs.", field="MODEL", found=str(path), next_step="Omit them."
        )
    return False


def _choose_device(device: str) -> torch.device:
    from trainingkit.cluster.devices import agree_device

    chosen = agree_device("cpu" if device == "cpu" else "auto", None).device
    if device == "cuda" and chosen.type == "cpu":
        raise ConfigError("There is no usable GPU.", field="--device", found="'cuda'", next_step="Use --device cpu.")
    return chosen


def _read_messages(interactive: bool) -> Iterator[str]:
    """Yield the non-empty lines of standard input, until end of file or the line /exit."""
    if interactive:
        with contextlib.suppress(ImportError):
            __import__("readline")  # Gives `input` line editing and a history.
        _note("/clear starts a new conversation, Ctrl-C stops an answer, and /exit or Ctrl-D ends the chat.")
    elif isinstance(sys.stdin, io.TextIOWrapper):
        marked = isinstance(sys.stdin.buffer, io.BufferedReader) and sys.stdin.buffer.peek(2)[:2] in _UTF16_MARKS
        sys.stdin.reconfigure(encoding="utf-16" if marked else "utf-8-sig", errors="replace", newline=None)
    while True:
        try:
            line = input(">>> " if interactive else "")
        except EOFError:
            _write_stdout("\n" if interactive else "")
            return
        if line.strip() == "/exit":
            return
        if line.strip():
            yield line


def _stream_answer(
    model: TextModel, history: list[Message], line: str, max_new_tokens: int, temperature: float | None
) -> list[Message]:
    """Stream the answer to `line`, and return the new history. Its oldest turns are dropped if the context is full."""
    messages = [*history, {"role": "user", "content": line.encode(errors="replace").decode()}]
    first = int(messages[0]["role"] == "system")
    ids = model.encode(messages)
    limit = model.context - min(max_new_tokens, model.context // 4) if model.context and model.is_chat else math.inf
    if len(ids) > limit and len(messages) > first + 1:
        _note(f"The conversation nearly fills the context of {model.context} tokens, so its start is forgotten.")
    while len(ids) > limit and len(messages) > first + 1:
        del messages[first : first + 2]
        ids = model.encode(messages)
    _write_stdout("" if model.is_chat else messages[-1]["content"])
    text, stopped = model.generate(ids, max_new_tokens=max_new_tokens, temperature=temperature, on_text=_write_stdout)
    _write_stdout("\n")
    if model.is_chat and not stopped:
        is_full = model.context and len(ids) + max_new_tokens > model.context
        _note(f"The answer was cut off by {'the end of the context' if is_full else '--max-new-tokens'}.")
    return [*messages, {"role": "assistant", "content": text}]


def _write_stdout(text: str) -> None:
    sys.stdout.write(_escape_text(text))
    sys.stdout.flush()


def _note(text: str) -> None:
    sys.stderr.write(f"Note: {_escape_text(text)}\n")


def _escape_text(text: str) -> str:
    return _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)
