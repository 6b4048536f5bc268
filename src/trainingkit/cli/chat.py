"""`trainingkit chat`: talk to the model of a run."""

from __future__ import annotations

import codecs
import contextlib
import io
import json
import math
import os
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from trainingkit.cli.options import Flag, Location, choose_run, is_run_name, resolve_name, run_folder
from trainingkit.cli.output import announce_loading
from trainingkit.core.errors import ConfigError, ModelError
from trainingkit.core.urls import is_url

if TYPE_CHECKING:
    from trainingkit.trainer.trained.chat import Chat
    from trainingkit.trainer.trained.generate import TextModel

_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Characters that control a terminal or reorder its text."""
_UTF16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


def chat(
    model: Location = None,
    prompt: str | None = None,
    *,
    system: str | None = None,
    tools: Path | None = None,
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
    chat. Reasoning and tool calls are labeled, and /tool TEXT gives the result of a call. A model that was not trained
    on chats continues each line instead.

    Examples:
      trainingkit chat runs/finetune-20261130-120000
      trainingkit chat "Where can I find hammers?"
      trainingkit chat my-model "Do you sell saws?" --compare
      trainingkit chat my-adapter --temperature 0 < questions.txt

    Parameters
    ----------
    model
        A run's folder or name, a folder that `export` wrote, or the Hub name of a complete model. Default: the only
        run below the current folder.
    prompt
        Answer this message and exit.
    system
        The system prompt, or "" for none. Default: the one that all training rows had.
    tools
        A JSON file with a list of tool definitions. Default: those that all training rows had.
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
    from trainingkit.report.next_step import warn_if_unfinished

    if prompt is None and model is not None and _is_question(str(model)):
        prompt = str(model)
        model = None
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
    definitions = None if tools is None else _read_tools(tools)
    model = choose_run(None).root if model is None else resolve_name(model)
    if is_url(model):
        model = _download(model)
    is_run = _is_run(model, selects_snapshot=step is not None or best)
    if is_run and step is None:
        warn_if_unfinished(run_folder(model))
    announce_loading("PyTorch and the model")
    import torch

    from trainingkit.trainer.trained.chat import Chat, load_models

    models = load_models(
        model, is_run=is_run, step=step, best=best, device=device, compare=compare, base=base, notify=_write_stderr
    )
    _describe_prompting(models[0], system, definitions)
    torch.manual_seed(torch.seed() if seed is None else seed)
    notes: list[str] = []  # They wait for the end of the answer's last line.
    chats = [Chat(each, system=system, tools=definitions, notify=notes.append) for each in models]

    def answer(each: Chat, text: str, role: str) -> None:
        notes.clear()
        _write_stdout(("[tuned]\n" if each is chats[0] else "[base]\n") if len(chats) > 1 else "")
        _write_stdout("" if models[0].is_chat else text)
        each.send(text, role=role, max_new_tokens=max_new_tokens, temperature=temperature, on_text=_write_stdout)
        _write_stdout("\n")
        for note in notes:
            _write_stderr(note)

    _converse(chats, prompt, answer)
    return 0


def _converse(chats: list[Chat], prompt: str | None, answer: Callable[[Chat, str, str], None]) -> None:
    """Pass `prompt`, or each line of standard input, to all chats."""
    interactive = prompt is None and sys.stdin.isatty()
    for line in _read_messages(interactive) if prompt is None else [prompt]:
        is_result = prompt is None and line.split()[0] == "/tool"
        text = (line.strip().removeprefix("/tool").lstrip() if is_result else line).encode(errors="replace").decode()
        if is_result and not any(each.pending_calls for each in chats):
            _note("/tool is ignored, because no tool call is waiting for a result.")
        answered = []
        try:
            for each in chats:
                if prompt is None and line.strip() == "/clear":
                    each.clear()
                elif is_result and each.pending_calls > 1:
                    each.add_tool_result(text)
                elif each.pending_calls or not is_result:
                    answer(each, text, "tool" if is_result else "user")
                    answered.append(each)
        except (KeyboardInterrupt, ModelError) as error:
            if not interactive:
                raise
            for each in answered:
                each.undo()
            _write_stdout("\n")
            _note(error.problem if isinstance(error, ModelError) else "The answer was interrupted, and is forgotten.")
        if interactive and any(each.pending_calls for each in chats):
            _note("Give the result of the next tool call with /tool TEXT.")


def _is_question(word: str) -> bool:
    """Return whether the only argument is a prompt. A Hub name has no spaces, and a mistyped path has a slash."""
    return " " in word and "/" not in word and not os.path.lexists(word) and not is_run_name(Path(word))


def _download(url: Path) -> Path:
    """Return the local copy of the model or the run at a URL."""
    from trainingkit.core import hub

    files = (*hub.METADATA_FILES, *hub.WEIGHT_FILES, "adapter_*")
    folder = hub.resolve(url, field="MODEL", files=files).path
    return folder if hub.matching_files(folder, files) else run_folder(url).root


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


def _read_tools(path: Path) -> list[Any]:
    try:
        tools = json.loads(path.read_bytes())
        if not isinstance(tools, list) or not all(isinstance(tool, dict) for tool in tools):
            raise ValueError("it is not a list of objects")
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(
            "The tool definitions cannot be read.",
            field="--tools",
            found=f"{path}: {error}",
            next_step="Name a JSON file that holds the `tools` list of a training row.",
        ) from error
    return [tool if "function" in tool else {"type": "function", "function": tool} for tool in tools]


def _describe_prompting(model: TextModel, system: str | None, tools: list[Any] | None) -> None:
    if not model.is_chat:
        ignored = "".join(f" {name} is ignored." for name, given in (("--system", system), ("--tools", tools)) if given)
        _note(f"This is not a chat model, so it continues each message.{ignored}")
    elif tools and "tools" not in str(model.tokenizer.chat_template):
        _note("--tools is ignored, because the chat template has no place for tools.")
    if model.prompting.question_format:
        _note(f"Write questions as in training: {model.prompting.question_format!r}")
    if model.prompting.system and system is None:
        _note('The system prompt of the training data is used. --system replaces it, and --system "" omits it.')
    if model.prompting.tools and tools is None:
        _note("The tools of the training data are offered. --tools replaces them.")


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


def _write_stdout(text: str) -> None:
    sys.stdout.write(_escape_text(text))
    sys.stdout.flush()


def _note(text: str) -> None:
    _write_stderr(f"Note: {text}")


def _write_stderr(line: str) -> None:
    sys.stderr.write(f"{_escape_text(line)}\n")


def _escape_text(text: str) -> str:
    return _UNSAFE.sub(lambda match: ascii(match[0])[1:-1], text)
