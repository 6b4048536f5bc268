"""A real fine-tune gives the same tokens and the same greedy answer in transformers 5, transformers 4 and llama.cpp.

Put llama.cpp's programs on the PATH, and run these commands. Add `-rP` to see the answers.

    pip install --target build/transformers-4 --no-deps 'transformers<5' 'huggingface_hub<1' 'tokenizers<0.23'
    TRANSFORMERS_4=build/transformers-4 LLAMA_CPP=llama.cpp pytest -m hub tests/pretrained/test_served_export.py
"""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.exports import finetune
from support.pretrained import write_rows
from trainingkit.cli.export import export

pytestmark = [pytest.mark.slow, pytest.mark.hub, pytest.mark.timeout(900)]

QUESTION, ANSWER = "Where can I find saws?", "Saws are in aisle 47, next to the glue."
MAX_TOKENS = 48
GENERATE = f"""
import json, sys, transformers
tokenizer = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1]).float()
chat = [dict(role="user", content={QUESTION!r})]
inputs = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=True, return_tensors="pt")
prompt = inputs["input_ids"][0].tolist()
answer = model.generate(**inputs, do_sample=False, max_new_tokens={MAX_TOKENS})[0, len(prompt) :].tolist()
print(json.dumps(dict(
    version=transformers.__version__, prompt=prompt, answer=answer, text=tokenizer.decode(answer),
    rendered=tokenizer.decode(prompt), logits=model(**inputs).logits[0, -1, :64].tolist(),
)))
"""


def output_of(*command, **environment):
    options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "env": os.environ | environment}
    ended = subprocess.run(list(map(str, command)), check=False, **options)
    assert ended.returncode == 0, ended.stderr[-2000:]
    return ended.stdout


def generate(folder, **environment):
    """Generate an answer from the model in `folder` in a subprocess, and return its JSON report."""
    return json.loads(output_of(sys.executable, "-c", GENERATE, folder, **environment))


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Fine-tune SmolLM2 to give one fixed answer, and return the run folder."""
    folder = tmp_path_factory.mktemp("served")
    rows = write_rows(
        folder / "rows.jsonl", ({"prompt": QUESTION + " " * number, "completion": ANSWER} for number in range(10))
    )
    settings = ("run.steps=8", "batch.size=1", "optimizer.lr=0.002", "eval.samples=1")
    return finetune("HuggingFaceTB/SmolLM2-135M-Instruct", folder, *settings, data=rows)


@pytest.fixture(scope="module")
def in_version_5(run):
    """Export the run, and return what the installed transformers 5 generates from it."""
    export(run, run / "export", merge=True)
    found = generate(run / "export")
    print("transformers", found["version"], repr(found["text"]))
    assert found["text"] == ANSWER + "<|im_end|>"
    return found


@pytest.mark.skipif("TRANSFORMERS_4" not in os.environ, reason="TRANSFORMERS_4 names no folder with transformers 4")
def test_export_gives_the_same_answer_in_transformers_4_and_5(run, in_version_5):
    found = generate(run / "export", PYTHONPATH=os.environ["TRANSFORMERS_4"])
    print("transformers", found["version"], repr(found["text"]))
    assert found["version"].startswith("4.")
    assert (found["prompt"], found["answer"]) == (in_version_5["prompt"], in_version_5["answer"])
    assert found["logits"] == pytest.approx(in_version_5["logits"], abs=1e-3)


@pytest.mark.skipif("LLAMA_CPP" not in os.environ, reason="LLAMA_CPP names no checkout of llama.cpp")
@pytest.mark.skipif(not shutil.which("llama-completion"), reason="llama.cpp's programs are not on the PATH")
def test_gguf_export_gives_the_expected_answer_and_stops_in_llama_cpp(run, in_version_5, tmp_path):
    export(run, tmp_path / "out", gguf=[], llama_cpp=Path(os.environ["LLAMA_CPP"]))
    model = ("-m", tmp_path / "out/model.gguf")
    (tmp_path / "prompt.txt").write_text(in_version_5["rendered"])
    ids = output_of("llama-tokenize", *model, "-f", tmp_path / "prompt.txt", "--ids", "--log-disable")
    assert json.loads(ids) == in_version_5["prompt"]
    options = ("--jinja", "--single-turn", "--no-display-prompt", "--temp", 0, "-n", MAX_TOKENS, "-t", 1, "-c", 256)
    text = output_of("llama-completion", *model, "-p", QUESTION, *options)
    print("llama.cpp", repr(text))
    assert text.strip() == f"{ANSWER} [end of text]"
