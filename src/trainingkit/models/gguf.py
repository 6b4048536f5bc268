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
from trainingkit.core.word_pattern import WORD_PATTERN
from trainingkit.models.export import patched_view
from trainingkit.models.export_files import GENERATION_CONFIG, TOKENIZER_CONFIG, Prompting, load_tokenizer, read_json

CONVERTER = "convert_hf_to_gguf.py"
QUANTIZER = "llama-quantize"
CONVERTER_TYPES = ("auto", "f32", "f16", "bf16", "q8_0")
QUANTIZER_TYPES = ("q6_k", "q5_k_m", "q5_k_s", "q5_0", "q4_k_m", "q4_k_s", "q4_0", "q3_k_l", "q3_k_m", "q3_k_s", "q2_k")
_CONVERTER_IMPORTS = ("torch", "transformers", "sentencepiece")
_SYSTEM = "@system@"
_SAMPLING = {"temperature": "temperature", "top_k": "top_k", "top_p": "top_p", "repetition_penalty": "repeat_penalty"}
"""Ollama's names for generation settings."""
_UNKNOWN_PRE_TOKENIZER = "pre-tokenizer was not recognized"
_CONVERT_WITH_PRE_TOKENIZER = """
import importlib, pathlib, sys
name, script = sys.argv[1], pathlib.Path(sys.argv[2])
sys.argv, sys.path[0] = sys.argv[2:], str(script.parent)
converter = importlib.import_module(script.stem)
classes = [getattr(converter, "ModelBase", None) or converter.Model]
for each in classes:
    classes += each.__subclasses__()
    if "get_vocab_base_pre" in vars(each):
        each.get_vocab_base_pre = lambda self, tokenizer: name
converter.main()
"""
"""Runs the converter with a given pre-tokenizer, for which it has no option."""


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
        _convert(programs, [view, *options], folder, show)
        if programs.quantizer:
            converted, file = file, file.with_name("quantized.gguf")
            _run_program([programs.quantizer, converted, file, programs.kind.upper()], "Quantizing", folder, show)
        file.replace(target)
    text = _render_modelfile(target, tokenizer, notify)
    (folder / "Modelfile").write_text(text, encoding="utf-8")
    return target


def _convert(programs: LlamaCpp, arguments: list[Any], folder: Path, show: ShowStatus) -> None:
    """Run the converter. It identifies a pre-tokenizer by token ids, so that of a new vocabulary has to be named."""
    title = "Converting to GGUF"
    try:
        _run_program([programs.python, programs.converter, *arguments], title, folder, show)
    except TrainingKitError as error:
        name = pre_tokenizer_name(read_json(folder / "tokenizer.json"))
        if name is None or _UNKNOWN_PRE_TOKENIZER not in str(error.found):
            raise
        command = [programs.python, "-c", _CONVERT_WITH_PRE_TOKENIZER, name, programs.converter, *arguments]
        _run_program(command, title, folder, show)


def pre_tokenizer_name(tokenizer: dict[str, Any]) -> str | None:
    """Return llama.cpp's name for how a tokenizer.json splits text, if it is one that TrainingKit trains."""
    settings = tokenizer.get("pre_tokenizer") or {}
    *splits, last = settings.get("pretokenizers") or [settings]
    is_plain = not tokenizer.get("normalizer") and not tokenizer.get("model", {}).get("ignore_merges")
    if not is_plain or last.get("type") != "ByteLevel" or last.get("add_prefix_space"):
        return None
    if last.get("use_regex", True):
        return None if splits else "gpt-2"
    words = {"type": "Split", "pattern": {"Regex": WORD_PATTERN}, "behavior": "Isolated", "invert": False}
    return "qwen35" if splits == [words] else None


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


def _render_modelfile(file: Path, tokenizer: Any, notify: Callable[[str], object]) -> str:
    """Return the Modelfile for a GGUF file in an export, and say where Ollama's prompts differ from training."""
    prompting, lines = Prompting.load(file.parent), [f"FROM ./{file.name}"]
    exact = "`llama-server --jinja` uses the model's own template."
    if tokenizer.chat_template and (template := ollama_template(tokenizer)):
        lines.append(f'TEMPLATE """{template}"""')
        if re.search("tool|think|reasoning", str(tokenizer.chat_template)):
            notify(f"Note: The Modelfile's template has no tools, and treats reasoning as part of an answer. {exact}")
    elif tokenizer.chat_template:
        notify(f"Note: The chat template cannot be translated for Ollama, so Ollama will choose one itself. {exact}")
    if system := prompting.system:
        if '"""' in system or '"' in (system[0], system[-1]):  # A Modelfile has no escapes.
            notify("Note: A Modelfile cannot hold the quotes in the system prompt, so send it with each request.")
        else:
            lines.append(f'SYSTEM """{system}"""')
    # Ollama samples and penalizes repetition by default, and transformers does neither.
    generation = {"repetition_penalty": 1.0, "temperature": 1.0} | read_json(file.with_name(GENERATION_CONFIG))
    generation |= {} if generation.get("do_sample") else {"temperature": 0}
    eos = generation.get("eos_token_id", tokenizer.eos_token_id)
    for token in tokenizer.convert_ids_to_tokens([eos] if isinstance(eos, int) else eos or []):
        if token and token.isprintable() and '"' not in token:
            lines.append(f'PARAMETER stop "{token}"')
    for key, name in _SAMPLING.items():
        if isinstance(generation.get(key), (int, float)):
            lines.append(f"PARAMETER {name} {generation[key]}")
    return "\n".join(lines) + "\n"


def ollama_template(tokenizer: Any) -> str | None:
    """Translate the Jinja chat template to Go's syntax, for chats without tools. Return None if that is not exact.

    The text that the template puts between messages is read from sample chats, and checked on longer ones.
    """

    def render(count: int, *, system: bool = False) -> str:
        messages = [{"role": "system", "content": _SYSTEM}] * system
        messages += [{"role": ("user", "assistant")[turn % 2], "content": f"@message{turn}@"} for turn in range(count)]
        try:
            text = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
        except Exception:  # A template can raise anything.
            return ""
        has_bos = tokenizer.bos_token and tokenizer("a")["input_ids"][0] == tokenizer.bos_token_id
        return text.removeprefix(tokenizer.bos_token) if has_bos else text  # llama.cpp adds it.

    def translate(*, system: bool) -> str | None:
        def separators(count: int) -> list[str]:
            parts = re.split(r"@message(\d+)@", render(count, system=system))
            return parts[::2] if parts[1::2] == [str(turn) for turn in range(count)] else []

        if not separators(1) or not separators(5):
            return None
        only, (start, to_answer, to_question, _, to_last, end) = separators(1)[0], separators(5)
        expected = {1: [only, end], 3: [start, to_answer, to_last, end]}
        expected[7] = [start, *[to_answer, to_question] * 2, to_answer, to_last, end]
        if any(separators(count) != parts for count, parts in expected.items()):
            return None
        first, after, loop = _go(start), _go(to_question), "range .Messages"
        if (only, to_last) != (start, to_question):  # Mistral puts the system prompt into the last question.
            first = _go_if("le (len .Messages) 2", _go(only), first)
            after = _go_if("eq (len (slice $.Messages $i)) 2", _go(to_last, "$.System"), after)
            loop = "range $i, $_ := .Messages"
        if _SYSTEM in to_answer + to_question:
            return None
        return (
            f"{first}{{{{ {loop} }}}}"
            '{{ if eq .Role "user" }}{{ .Content }}{{ else if eq .Role "assistant" }}'
            f"{_go(to_answer)}{{{{ .Content }}}}{after}{{{{ end }}}}{{{{ end }}}}{_go(end)}"
        )

    plain, with_system = translate(system=False), translate(system=True)
    if plain and not render(1, system=True):  # The template rejects a system prompt, so it opens the first question.
        with_system = plain.replace("{{ range ", _go(f"{_SYSTEM}\n\n") + "{{ range ", 1)
    return _go_if(".System", with_system, plain) if plain and with_system else None


def _go_if(condition: str, then: str, otherwise: str) -> str:
    return f"{{{{ if {condition} }}}}{then}{{{{ else }}}}{otherwise}{{{{ end }}}}"


def _go(text: str, system: str = ".System") -> str:
    """Convert `text` to a Go template that prints it literally, with `system` for the system prompt's placeholder."""
    literals = (f"{{{{ {json.dumps(part, ensure_ascii=False)} }}}}" if part else "" for part in text.split(_SYSTEM))
    return f"{{{{ {system} }}}}".join(literals)
