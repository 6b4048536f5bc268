"""Convert an export to GGUF with llama.cpp's own programs, and write a Modelfile for Ollama."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trainingkit.core import hub
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.status import ShowStatus, Status
from trainingkit.models.export import patched_view
from trainingkit.models.export_files import GENERATION_CONFIG, TOKENIZER_CONFIG, load_tokenizer, read_json

CONVERTER = "convert_hf_to_gguf.py"
QUANTIZER = "llama-quantize"
CONVERTER_TYPES = ("auto", "f32", "f16", "bf16", "q8_0")
QUANTIZER_TYPES = ("q6_k", "q5_k_m", "q5_k_s", "q5_0", "q4_k_m", "q4_k_s", "q4_0", "q3_k_l", "q3_k_m", "q3_k_s", "q2_k")
_CONVERTER_IMPORTS = ("torch", "transformers", "sentencepiece")
_SAMPLING = {"temperature": "temperature", "top_k": "top_k", "top_p": "top_p", "repetition_penalty": "repeat_penalty"}
"""Ollama's names for generation settings."""


@dataclass(frozen=True)
class LlamaCpp:
    """The programs that produce a GGUF file of type `kind`. Only `QUANTIZER_TYPES` need the quantizer."""

    kind: str
    python: str
    converter: Path
    quantizer: str | None


def find_llama_cpp(kind: str, checkout: Path | None) -> LlamaCpp:
    """Find llama.cpp's programs in `checkout` or on the PATH. The checkout's `.venv`, if any, runs the converter.

    Raises:
        ConfigError: If the type is unknown, or a program or a package that it needs is missing.
    """
    kind = kind.lower()
    if kind not in (*CONVERTER_TYPES, *QUANTIZER_TYPES):
        raise ConfigError(
            "This is not a supported GGUF type.",
            field="--gguf",
            found=repr(kind),
            expected=", ".join((*CONVERTER_TYPES, *QUANTIZER_TYPES)),
            next_step="Choose one of these. If this is the output folder, put it before --gguf.",
        )
    on_path = [Path(folder) for folder in os.get_exec_path() if folder]
    candidates = [folder / CONVERTER for folder in on_path] if checkout is None else [checkout / CONVERTER, checkout]
    converter = next((path.resolve() for path in candidates if path.is_file()), None)
    if converter is None:
        raise ConfigError(
            f"`--gguf` requires llama.cpp's {CONVERTER}.",
            field="--llama-cpp",
            found="no such file " + ("on the PATH" if checkout is None else f"in {checkout}"),
            next_step="Run `git clone --depth 1 https://github.com/ggml-org/llama.cpp` and "
            "`pip install sentencepiece`, then add --llama-cpp llama.cpp.",
        )
    venv_python = converter.parent / ".venv/bin/python"
    python = str(venv_python) if venv_python.is_file() else sys.executable
    check = f"import importlib.util as u; print(*(n for n in {_CONVERTER_IMPORTS} if not u.find_spec(n)))"
    if missing := subprocess.run([python, "-c", check], capture_output=True, text=True, check=False).stdout.split():
        raise ConfigError(
            "llama.cpp's converter needs packages that are not installed.",
            field="--gguf",
            found=f"no {', '.join(missing)}",
            next_step=f"Run: {shlex.join([python, '-m', 'pip', 'install', *missing])}",
        )
    if kind in CONVERTER_TYPES:
        return LlamaCpp(kind, python, converter, None)
    quantizer = shutil.which(QUANTIZER, path=converter.parent / "build/bin") or shutil.which(QUANTIZER)
    if quantizer is None:
        raise ConfigError(
            f"The type {kind} requires llama.cpp's {QUANTIZER}.",
            field="--gguf",
            found=f"no such program on the PATH or in {converter.parent / 'build/bin'}",
            next_step="Build or install llama.cpp (Homebrew and conda-forge have it), or use --gguf q8_0.",
        )
    return LlamaCpp(kind, python, converter, quantizer)


def write_gguf(
    folder: Path, programs: LlamaCpp, *, end_of_turn_id: int | None, notify: Callable[[str], object], show: ShowStatus
) -> Path:
    """Add a GGUF file and a Modelfile to the export in `folder`, and return the GGUF file.

    Raises:
        TrainingKitError: If one of llama.cpp's programs fails.
    """
    if not hub.matching_files(folder, ["tokenizer*"]):
        raise ConfigError("GGUF requires a tokenizer, and this run has none.", field="--gguf", next_step="Omit --gguf.")
    tokenizer = load_tokenizer(folder)
    patches = {}
    if end_of_turn_id not in (None, tokenizer.eos_token_id) and "eos_token" not in str(tokenizer.chat_template):
        # llama.cpp does not read generation_config.json. It stops at the EOS token and at a few well-known ones.
        eos = {"eos_token": tokenizer.convert_ids_to_tokens(end_of_turn_id)}
        patches[TOKENIZER_CONFIG] = read_json(folder / TOKENIZER_CONFIG) | eos
    target = folder / ("model.gguf" if programs.kind == "auto" else f"model-{programs.kind}.gguf")
    with patched_view(folder, patches) as view, tempfile.TemporaryDirectory(dir=folder) as scratch:
        file, kind = Path(scratch, "converted.gguf").resolve(), "auto" if programs.quantizer else programs.kind
        options = ["--outfile", file, "--outtype", kind, f"--model-name={folder.resolve().name}"]
        _run_program([programs.python, programs.converter, view, *options], "Converting to GGUF", folder, show)
        if programs.quantizer:
            converted, file = file, file.with_name("quantized.gguf")
            _run_program([programs.quantizer, converted, file, programs.kind.upper()], "Quantizing", folder, show)
        file.replace(target)
    template = ollama_template(tokenizer) if tokenizer.chat_template else None
    if tokenizer.chat_template and template is None:
        notify("Note: The chat template cannot be translated for Ollama, so Ollama will choose a template itself.")
    text = _render_modelfile(target.name, template, tokenizer, read_json(folder / GENERATION_CONFIG))
    (folder / "Modelfile").write_text(text, encoding="utf-8")
    return target


def _run_program(command: list[Any], title: str, folder: Path, show: ShowStatus) -> None:
    """Run a program and show its progress. If it fails, raise an error with the last lines of its output."""
    show(Status(title))
    tail: deque[str] = deque(maxlen=5)
    options: Any = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, text=True, errors="replace", **options) as process:
        for line in process.stdout or ():
            tail.extend([line.strip()] if line.strip() else [])
            if progress := re.match(r"Writing: +(\d+)%()|\[ *(\d+)/ *(\d+)\]", line):
                show(Status(title, int(progress[1] or progress[3]) / int(progress[4] or 100)))
    if process.returncode:
        raise TrainingKitError(
            f"{title} failed with exit code {process.returncode}.",
            field="--gguf",
            found="\n".join(tail),
            next_step=f"The model in {folder} is complete. Update llama.cpp, or check that it supports this model.",
        )


def _render_modelfile(file: str, template: str | None, tokenizer: Any, generation: dict[str, Any]) -> str:
    lines = [f"FROM ./{file}", *([f'TEMPLATE """{template}"""'] if template else [])]
    eos = generation.get("eos_token_id", tokenizer.eos_token_id)
    for token in tokenizer.convert_ids_to_tokens([eos] if isinstance(eos, int) else eos or []):
        if token and token.isprintable() and '"' not in token:  # A Modelfile has no escapes.
            lines.append(f'PARAMETER stop "{token}"')
    for key, name in _SAMPLING.items():
        if isinstance(generation.get(key), (int, float)):
            lines.append(f"PARAMETER {name} {generation[key]}")
    return "\n".join(lines) + "\n"


def ollama_template(tokenizer: Any) -> str | None:
    """Translate the Jinja chat template to Go's syntax, for chats without tools. Return None if that is not exact.

    The text that the template puts between messages is read from sample chats, and checked on longer ones.
    """

    def separators(*roles: str) -> list[str]:
        messages = [{"role": role, "content": f"@message{number}@"} for number, role in enumerate(roles)]
        text = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        if tokenizer.bos_token and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id:
            text = text.removeprefix(tokenizer.bos_token)  # llama.cpp adds it.
        return re.split(r"@message\d+@", text)

    turns = ("user", "assistant", "user", "assistant", "user")
    try:
        start, to_answer, to_question, end = separators(*turns[:3])
        rest = [to_answer, to_question, to_answer, to_question, end]
        if separators(*turns) != [start, *rest] or separators("user") != [start, end]:
            return None
    except Exception:  # A template can raise anything.
        return None
    try:
        before_system, after_system, *others = separators("system", *turns)
    except Exception:
        before_system, after_system, others = "", "", []
    if others != rest:  # The template has no place for a system prompt at the start, so it opens the first message.
        before_system, after_system = start, "\n\n"
    return (
        f"{{{{ if .System }}}}{_go(before_system)}{{{{ .System }}}}{_go(after_system)}{{{{ else }}}}{_go(start)}"
        '{{ end }}{{ range .Messages }}{{ if eq .Role "user" }}{{ .Content }}{{ else if eq .Role "assistant" }}'
        f"{_go(to_answer)}{{{{ .Content }}}}{_go(to_question)}{{{{ end }}}}{{{{ end }}}}{_go(end)}"
    )


def _go(text: str) -> str:
    """Return a Go template action that prints `text` literally, so that its braces and quotes are escaped."""
    return f"{{{{ {json.dumps(text, ensure_ascii=False)} }}}}" if text else ""
