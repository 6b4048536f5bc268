"""An export is a copy of its base in which only what training changed is patched. It can be converted and uploaded."""

import base64
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import transformers
import yaml
from huggingface_hub import constants
from safetensors.torch import save_file

from support import mock_hub as mock
from support.exports import edit_json, finetune, read_json, tensors_in
from support.families import tiny_checkpoint
from support.pretrained import CHATML, chat, tiny_chat_model, tiny_encoder, tiny_image_model, tiny_tokenizer, write_rows
from support.task_oracles import write_data
from trainingkit.core import decisions
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.runfolder import RunFolder
from trainingkit.models import export_files
from trainingkit.models.gguf import ollama_template
from trainingkit.trainer.trained.export import is_rounding_notable
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.trained.publish import upload

IDS = torch.arange(3, 15)[None]
COPIED = {"LICENSE": "Terms.\r\n", "modeling_own.py": "pass", "1_Pooling/config.json": "{ }"}
LEFT_OUT = ("onnx/model.onnx", "onnx/config.json", "training_args.bin", ".git/config", "rows.jsonl")
BASE_CARD = "---\nlicense: mit\n---\nThe base."


def published_model(folder):
    """Save a model in the config format of transformers 4, with the other files of a Hub repository."""
    tiny_chat_model(folder, dtype=torch.bfloat16)
    edit_json(folder / "config.json", "rope_parameters", "dtype", rope_theta=5e5, torch_dtype="bfloat16", own_key=1)
    (folder / "chat_template.jinja").unlink()
    old = {"tokenizer_class": "PreTrainedTokenizerFast", "additional_special_tokens": ["<|im_start|>"]}
    edit_json(folder / "tokenizer_config.json", "extra_special_tokens", chat_template=CHATML, **old)
    edit_json(folder / "generation_config.json", "_from_model_config", temperature=0.6, do_sample=True)
    more = {"mtp.fc.weight": torch.rand(4, 4), "model.norm.weight": torch.rand(32) + 0.5}
    tensors = {name: tensor.clone() for name, tensor in tensors_in(folder).items()}
    save_file(tensors | more, folder / "model.safetensors", metadata={"format": "pt"})
    for name, text in (COPIED | dict.fromkeys(LEFT_OUT, "{}") | {"README.md": BASE_CARD}).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(text.encode())
    return folder


def read_files(folder):
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def changed_files(base, out):
    before, after = read_files(base), read_files(out)
    return {name for name in before.keys() & after.keys() if before[name] != after[name]}


def export(command, run, out, *options):
    """Run `trainingkit export`, check that it succeeds, and return its output."""
    ended = command("export", run, out, *options)
    assert ended.code == 0, ended.stderr
    return ended.stdout


def assert_same_logits(run, out, loader=transformers.AutoModelForCausalLM):
    with torch.no_grad():
        expected = load_trained(run).model.float().eval()(input_ids=IDS).logits
        found = loader.from_pretrained(out, dtype=torch.float32)(input_ids=IDS).logits
    torch.testing.assert_close(found, expected + 0, atol=2e-4, rtol=1e-4)


@pytest.fixture(scope="module")
def lora(tmp_path_factory):
    """Return a base model and a LoRA run. The data file is in the base's folder, and has Markdown in its name."""
    folder = tmp_path_factory.mktemp("lora")
    base = published_model(folder / "base")
    data = base / "<b>`x` | y.json"
    data.write_text(json.dumps([{"messages": chat(number)} for number in range(12)]))
    return base, finetune(base, folder, data=data)


@pytest.mark.parametrize("rank", [8, 0])
def test_export_changes_only_trained_tensors_and_the_model_card(command, lora, tmp_path, rank):
    base, run = lora if rank else (published_model(tmp_path / "base"), None)
    export(command, run or finetune(base, tmp_path, "lora.rank=0"), out := tmp_path / "out", "--merge")
    assert changed_files(base, out) == {"model.safetensors", "README.md"}
    expected = {name for name in read_files(base) if name not in LEFT_OUT and "`" not in name}
    assert set(read_files(out)) == expected | {"README.base.md"}
    before, after = tensors_in(base), tensors_in(out)
    assert {name: each.dtype for name, each in after.items()} == {name: each.dtype for name, each in before.items()}
    trained = {name for name in before if not torch.equal(before[name], after[name])}
    assert trained == {name for name in before if ("_proj" in name if rank else "mtp" not in name)}


def test_exported_dtype_uses_the_config_key_of_the_base(command, lora, tmp_path):
    base, run = lora
    export(command, run, out := tmp_path / "out", "--merge", "--dtype", "fp32")
    assert read_json(out / "config.json") == read_json(base / "config.json") | {"torch_dtype": "float32"}
    assert_same_logits(run, out)


def test_an_adapter_has_the_tokenizer_and_license_of_the_base(command, lora, tmp_path):
    base, run = lora
    export(command, run, out := tmp_path / "out")
    assert changed_files(base, out) == {"README.md"}
    assert {"tokenizer.json", "tokenizer_config.json", "generation_config.json", "LICENSE"} < set(read_files(out))
    assert [name for name, text in read_files(out).items() if bytes(base.parent) in text] == ["adapter_config.json"]


def test_model_card_lists_run_settings_without_local_paths_or_training_data(command, lora, tmp_path):
    base, run = lora
    export(command, run, out := tmp_path / "out", "--merge")
    card = (out / "README.md").read_text()
    metadata = yaml.safe_load(card.split("---\n")[1])
    assert (metadata["license"], metadata["pipeline_tag"]) == ("mit", "text-generation")
    assert "base_model" not in metadata and str(base.parent) not in card and "parcel" not in card
    rows = map(json.loads, (run / "metrics/rank-0.jsonl").read_text().splitlines())
    loss = [row["metrics"]["loss"] for row in rows if "metrics" in row][-1]
    for text in ("version of `base`", "| lora.rank | `8` |", "| optimizer.lr | `0.01` |", f"| {loss:.4f} |"):
        assert text in card
    assert "| Name | `` <b>`x` ¦ y.json `` |" in card


@pytest.mark.parametrize("matmuls", ["int8", "exact"])
def test_the_card_says_whether_training_used_int8_matmuls(command, lora, tmp_path, matmuls):
    run = RunFolder(shutil.copytree(lora[1], tmp_path / "copy"))
    decisions.record(run.decisions, step=0, choice=decisions.FROZEN_MATMULS, value=matmuls, reason="measured")
    export(command, run.root, out := tmp_path / "out")
    assert ("| frozen matmuls in training | `int8` |" in (out / "README.md").read_text()) == (matmuls == "int8")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("qwen3_5", []),
        ("qwen3_5", ["model.whole_checkpoint=false", "lora.rank=0"]),
        ("gemma3", ["lora.rank=0"]),
        ("mistral3", []),
    ],
)
def test_vision_language_export_keeps_the_vision_weights(command, tmp_path, family, settings):
    base = tiny_checkpoint(tmp_path / "base", family)
    for name in ("preprocessor_config.json", "video_preprocessor_config.json"):
        (base / name).write_text("{ }")
    run = finetune(base, tmp_path, *settings)
    export(command, run, out := tmp_path / "out", "--merge")
    assert changed_files(base, out) == {"model.safetensors"} and set(read_files(out)) == {
        *read_files(base),
        "README.md",
    }
    before, after = tensors_in(base), tensors_in(out)
    vision = [name for name in before if "vis" in name]
    assert before.keys() == after.keys() and vision and all(torch.equal(before[name], after[name]) for name in vision)
    assert_same_logits(run, out, transformers.AutoModelForImageTextToText)


def test_classifier_export_sets_the_architecture_and_label_maps(command, tmp_path):
    base = tiny_encoder(tmp_path / "base")
    rows = write_rows(tmp_path / "rows.jsonl", ({"text": "a" * n, "label": "xyz"[n % 3]} for n in range(1, 13)))
    run = finetune(base, tmp_path, data=rows)
    printed = export(command, run, out := tmp_path / "out", "--merge")
    assert "do not fit the export" in printed
    assert read_json(out / "config.json") == read_json(base / "config.json") | {
        "architectures": ["BertForSequenceClassification"],
        "id2label": {"0": "x", "1": "y", "2": "z"},
        "label2id": {"x": 0, "y": 1, "z": 2},
        "problem_type": "single_label_classification",
    }
    assert_same_logits(run, out, transformers.AutoModelForSequenceClassification)


def test_a_classifier_is_exported_in_fp32_if_bf16_would_erase_its_update(command, tmp_path):
    base = tiny_encoder(tmp_path / "base")
    transformers.AutoModelForMaskedLM.from_pretrained(base, dtype=torch.bfloat16).save_pretrained(base)
    rows = write_rows(tmp_path / "rows.jsonl", ({"text": "a" * n, "label": "xyz"[n % 3]} for n in range(1, 13)))
    printed = export(command, finetune(base, tmp_path, "optimizer.lr=1e-5", data=rows), "out", "--merge")
    assert "Rounding erases" in printed and "Writing fp32" in printed
    assert printed.index("(1 of 2)") < printed.index("(2 of 2)") < printed.index("Validation loss on")


@pytest.mark.parametrize("places", [["tokenizer_config.json"], ["chat_template.jinja", "chat_template.json"]])
def test_export_updates_each_tokenizer_setting_in_its_original_file(tmp_path, places):
    base, out = published_model(tmp_path / "base"), tmp_path / "out"
    if len(places) > 1:
        edit_json(base / "tokenizer_config.json", "chat_template")
        (base / "chat_template.jinja").write_text(CHATML)
        (base / "chat_template.json").write_text(json.dumps({"chat_template": CHATML}))
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    tokenizer.chat_template = "{{ messages[0].content }}é"
    tokenizer.add_tokens(["saw"])
    tokenizer.add_special_tokens({"eos_token": "<end>"})
    out.mkdir()
    assert export_files.save_tokenizer(tokenizer, base, out) == {"eos_token_id": len(tokenizer) - 1}
    assert changed_files(base, out) == {"tokenizer.json", "tokenizer_config.json", *places}
    assert read_json(out / "tokenizer_config.json").keys() == read_json(base / "tokenizer_config.json").keys()
    loaded = transformers.AutoTokenizer.from_pretrained(out)
    assert loaded.encode("a saw<end>") == tokenizer.encode("a saw<end>") and loaded.eos_token == "<end>"
    assert loaded.chat_template == tokenizer.chat_template


def test_a_tokenizer_whose_files_have_changed_is_saved_from_the_run(tmp_path):
    tokenizer = transformers.AutoTokenizer.from_pretrained(published_model(tmp_path / "base"))
    tiny_tokenizer(["<other>"]).save_pretrained(tmp_path / "base")
    (out := tmp_path / "out").mkdir()
    export_files.save_tokenizer(tokenizer, tmp_path / "base", out)
    assert transformers.AutoTokenizer.from_pretrained(out).get_vocab() == tokenizer.get_vocab()
    settings = read_json(out / "tokenizer_config.json")
    assert settings["tokenizer_class"] == "PreTrainedTokenizerFast" and "extra_special_tokens" not in settings


def test_adapter_export_records_the_tokenizer_and_image_processor_classes(command, tmp_path):
    base = tiny_checkpoint(tmp_path / "text", "gpt2")
    edit_json(base / "tokenizer_config.json", "tokenizer_class")
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    (out := tmp_path / "out").mkdir()
    export_files.save_tokenizer(tokenizer, base, out, has_config=False)
    assert changed_files(base, out) == {"tokenizer_config.json"}
    assert type(transformers.AutoTokenizer.from_pretrained(out)) is type(tokenizer)

    base = tiny_image_model(tmp_path / "images")
    edit_json(base / "preprocessor_config.json", "image_processor_type")
    run = finetune(base, tmp_path, data=write_data("image_classification", tmp_path / "pictures", range(8)))
    export(command, run, "adapter")
    export(command, run, "merged", "--merge")
    assert transformers.AutoImageProcessor.from_pretrained("adapter").size.height == 16
    assert changed_files(base, tmp_path / "merged") == {"config.json", "model.safetensors"}


def test_a_full_run_is_exported_without_the_weights_of_its_base(command, tmp_path):
    base = tiny_chat_model(tmp_path / "base", dtype=torch.bfloat16)
    run, before = finetune(base, tmp_path, "lora.rank=0"), tensors_in(base)
    dtypes = {name: tensor.dtype for name, tensor in before.items()}
    (base / "model.safetensors").unlink()
    printed = export(command, run, "out")
    assert "not available" in printed and {name: each.dtype for name, each in tensors_in("out").items()} == dtypes


def test_new_model_exports_old_and_new_config_keys_and_generates_text(command, tmp_path):
    (tmp_path / "text.txt").write_text("abcd " * 400)
    (tmp_path / "job.toml").write_text(
        'workers = 1\nrun = { steps = 1, tune = false, threads = 1, folder = "run" }\n'
        'model = { kind = "llama", layers = 1, hidden = 32, feed_forward = 32, heads = 2, kv_heads = 2 }\n'
        'data = { kind = "text", path = "text.txt", seq_len = 16 }\neval = { samples = 2 }\n'
    )
    assert "Try it: trainingkit chat run" in command("train", "job.toml").stdout
    export(command, "run", "out")
    config = read_json(tmp_path / "out/config.json")
    assert config["rope_theta"] == config["rope_parameters"]["rope_theta"] and config["use_cache"]
    texts = [command("chat", name, "ab", "--temperature", 0, "--max-new-tokens", 4).stdout for name in ("run", "out")]
    assert texts[0] == texts[1] and texts[0].startswith("ab")


@pytest.fixture
def hub(monkeypatch, tmp_path):
    """Yield a mock Hub that also accepts uploads to `me/tuned`, and stores them in its `uploaded` attribute."""
    answer_download = mock._Handler._answer

    def answer(handler, hub):
        """Serve the Hub's upload API, and pass other requests to the download handler."""
        body = handler.rfile.read(int(handler.headers.get("Content-Length", 0)))
        path, reply = handler.path.partition("?")[0], {}
        handler.command = handler.command.replace("POST", "GET")  # The mock sends a body only for GET.
        url = f"{constants.ENDPOINT}/me/tuned"
        if path == "/api/repos/create":
            request, exists = json.loads(body), hub.private is not None
            hub.private = hub.private if exists else request.get("private", request.get("visibility") == "private")
            return 409 if exists else 200, {}, json.dumps({"url": url}).encode()
        if path == "/api/models/me/tuned":
            reply = {"id": "me/tuned", "private": hub.private}
        elif "/me/tuned/tree/" in path:
            reply = [{"type": "file", "path": name, "size": 1, "oid": "0" * 40} for name in hub.uploaded]
        elif "/preupload/" in path:
            files = json.loads(body)["files"]
            reply = {"files": [{"path": f["path"], "uploadMode": "regular", "shouldIgnore": False} for f in files]}
        elif "/commit/" in path:
            if hub.gated:
                return 403, {}, b"{}"
            for line in map(json.loads, body.splitlines()):
                if line["key"] == "file":
                    hub.uploaded[line["value"]["path"]] = base64.b64decode(line["value"]["content"])
                elif line["key"] == "deletedFile":
                    del hub.uploaded[line["value"]["path"]]
            reply = {"commitUrl": f"{url}/commit/{'1' * 40}", "commitOid": "1" * 40}
        elif path != "/api/validate-yaml":
            return answer_download(handler, hub)
        return 200, {}, json.dumps(reply).encode()

    monkeypatch.setattr(mock._Handler, "_answer", answer)
    monkeypatch.setattr(mock._Handler, "do_POST", mock._Handler.do_GET, raising=False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)
    monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    with mock.mock_hub(monkeypatch, tmp_path / "cache") as server:
        server.private, server.uploaded = None, {}
        yield server


def test_an_upload_is_private_and_replaces_the_previous_one(command, lora, hub, tmp_path):
    base, run = lora
    assert "Private repository: http://127.0.0.1" in export(command, run, "adapter", "--push-to-hub", "tuned")
    assert hub.private and not any(bytes(base.parent) in content for content in hub.uploaded.values())
    export(command, run, "merged", "--merge", "--push-to-hub", "me/tuned")
    assert hub.uploaded == read_files(tmp_path / "merged")


def test_private_files_beside_a_local_base_are_not_uploaded(command, hub, tmp_path):
    base = published_model(tmp_path / "base")
    (base / "token[1].txt").write_text("secret")
    output = export(command, finetune(base, tmp_path), "merged", "--merge", "--push-to-hub", "tuned")
    assert "are not uploaded: ['token[1].txt']" in output
    assert read_files(tmp_path / "merged").keys() - hub.uploaded.keys() == {"token[1].txt"}


def test_the_retry_command_of_a_failed_upload_withholds_private_files(hub, tmp_path):
    (folder := tmp_path / "my model").mkdir()
    for name in ("config.json", "token[1].txt", "my notes.txt"):
        (folder / name).write_text("{}")
    hub.gated = True
    with pytest.raises(TrainingKitError) as failure:
        upload(folder, "me/tuned", message="Upload")
    hub.gated = False
    program, *arguments = shlex.split(failure.value.next_step.partition("Upload it with: ")[2])
    hub_only = {"HF_ENDPOINT": constants.ENDPOINT, "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_UPDATE_CHECK": "1"}
    subprocess.run([Path(sys.executable).with_name(program), *arguments], env=os.environ | hub_only, check=True)
    assert hub.uploaded.keys() == {"config.json"}


def test_a_public_repository_needs_consent_and_a_failed_upload_keeps_the_export(command, lora, hub, tmp_path):
    hub.private, hub.gated = False, True
    refused = command("export", lora[1], "out", "--push-to-hub", "me/tuned")
    assert refused.code == 2 and "Add --public" in refused.stderr and not (tmp_path / "out").exists()
    failed = command("export", lora[1], "out", "--push-to-hub", "me/tuned", "--public")
    assert failed.code == 1 and "hf upload me/tuned out" in failed.stderr and (tmp_path / "out/README.md").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--push-to-hub", "a/b/c"], "not a valid name"),
        (["--public"], "Add --push-to-hub"),
        (["--gguf"], "git clone"),
        (["--gguf", "q9"], "not a supported GGUF type"),
    ],
)
def test_unusable_options_are_refused_before_the_export(command, lora, hub, tmp_path, monkeypatch, options, message):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("LLAMA_CPP", raising=False)
    ended = command("export", lora[1], "out", *options)
    assert ended.code == 2 and message in ended.stderr and not (tmp_path / "out").exists() and not hub.requests


def test_export_fetches_remaining_base_files_online_and_also_works_offline(command, hub, tmp_path, monkeypatch):
    base = published_model(tmp_path / "base")
    commit = hub.publish(read_files(base))
    run = finetune(mock.NAME, tmp_path)
    with monkeypatch.context() as offline:
        offline.setattr(constants, "HF_HUB_OFFLINE", True)
        assert "Could not check the Hub" in export(command, run, "offline", "--merge")
    assert changed_files(base, tmp_path / "offline") <= {"model.safetensors", "README.md"}
    export(command, run, out := tmp_path / "out", "--merge")
    assert set(read_files(out)) == set(read_files(base)) - set(LEFT_OUT) | {"README.base.md"}
    metadata = yaml.safe_load((out / "README.md").read_text().split("---\n")[1])
    assert (metadata["base_model"], metadata["base_model_revision"]) == (mock.NAME, commit)


CONVERTER = """import shutil, sys
folder, _, file, _, kind, _ = sys.argv[1:]
sys.exit("Model is not supported") if kind == "f32" else shutil.copyfile(folder + "/model.safetensors", file)
"""


def test_gguf_merges_and_calls_the_converter(command, lora, tmp_path):
    """tests/pretrained has the test with llama.cpp itself."""
    (tmp_path / "llama.cpp/.venv/bin").mkdir(parents=True)
    (tmp_path / "llama.cpp/convert_hf_to_gguf.py").write_text(CONVERTER)
    python = tmp_path / "llama.cpp/.venv/bin/python"
    python.write_text(f'#!/bin/sh\n[ "$1" = -c ] || exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    export(command, lora[1], out := tmp_path / "out", "--gguf", "Q8_0", "--llama-cpp", "llama.cpp")
    assert (out / "model-q8_0.gguf").read_bytes() == (out / "model.safetensors").read_bytes()
    first, template, *parameters = (out / "Modelfile").read_text().splitlines()
    assert first == "FROM ./model-q8_0.gguf" and template.startswith('TEMPLATE """{{ if .System }}')
    assert parameters == ['PARAMETER stop "<|im_end|>"', "PARAMETER temperature 0.6", "PARAMETER repeat_penalty 1.0"]
    failed = command("export", lora[1], "kept", "--llama-cpp", "llama.cpp", "--gguf", "f32")
    assert failed.code == 1 and "Model is not supported" in failed.stderr
    assert read_files(tmp_path / "kept").keys() == read_files(out).keys() - {"model-q8_0.gguf", "Modelfile"}


def test_template_text_is_escaped_for_ollama():
    source = '{% for m in messages %}{{ m.role + \'"""{{ .X }}\n\' + m.content }}{% endfor %}!'
    template = ollama_template(tiny_tokenizer([], chat_template=source))
    assert '"""' not in template and r'{{ "assistant\"\"\"{{ .X }}\n" }}{{ .Content }}' in template
    numbered = "{% for m in messages %}{{ loop.index }}: {{ m.content }}{% endfor %}"
    assert ollama_template(tiny_tokenizer([], chat_template=numbered)) is None


def test_ollama_template_supports_a_system_prompt_in_the_last_user_turn():
    source = (
        "{% for m in messages if m.role != 'system' %}{{ m.role[0] }}"
        "{{ messages[0].content if loop.last and messages[0].role == 'system' }}{{ m.content }}{% endfor %}"
    )
    template = ollama_template(tiny_tokenizer([], chat_template=source))
    assert '{{ if le (len .Messages) 2 }}{{ "u" }}{{ .System }}{{ else }}{{ "u" }}{{ end }}' in template
    assert '{{ if eq (len (slice $.Messages $i)) 2 }}{{ "u" }}{{ $.System }}{{ else }}{{ "u" }}{{ end }}' in template
    assert ollama_template(tiny_tokenizer([], chat_template=source.replace("loop.last", "loop.index == 3"))) is None


def quantize_with_bitsandbytes(base):
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    model = transformers.AutoModelForCausalLM.from_pretrained(base, quantization_config=config, device_map="cpu")
    model.save_pretrained(base.with_name("packed"))
    for name in ("config.json", "model.safetensors"):
        (base.with_name("packed") / name).replace(base / name)


NEW_TOKENS = ["data.added_tokens=parcel,shelf", "data.special_tokens.pad_token=<pad>"]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("tied", [*NEW_TOKENS, "lora.dora=true"]),
        ("untied", [*NEW_TOKENS, "lora.rank=0"]),
        ("no template", ["data.chat_template=chatml"]),
        ("vision", NEW_TOKENS),
        ("4-bit", []),
    ],
)
def test_new_tokens_templates_and_quantized_bases_reach_the_export(command, tmp_path, kind, settings):
    base = tmp_path / "base"
    if kind == "vision":
        tiny_checkpoint(base, "qwen3_5", vocab_size=len(tiny_tokenizer(["a1", "a2", "a3"])))
    else:
        sizes = {"hidden_size": 64, "intermediate_size": 64, "tie_word_embeddings": kind == "tied"}
        tiny_chat_model(base, chat_template=None if kind == "no template" else CHATML, **sizes)
    names = tensors_in(base).keys()
    if kind == "4-bit":
        quantize_with_bitsandbytes(base)
    run = finetune(base, tmp_path, *settings)
    export(command, run, out := tmp_path / "out", "--merge", "--dtype", "fp32")
    export(command, run, "adapter")
    assert tensors_in(out).keys() == names and "quantization_config" not in read_json(out / "config.json")
    trained, exported = map(transformers.AutoTokenizer.from_pretrained, (run / "preprocessing", out))
    assert exported.apply_chat_template(chat(3)) == trained.apply_chat_template(chat(3))
    assert read_json(out / "tokenizer.json")["model"] == read_json(base / "tokenizer.json")["model"]
    loader = transformers.AutoModelForImageTextToText if kind == "vision" else transformers.AutoModelForCausalLM
    assert_same_logits(run, out, loader)
    assert loader.from_pretrained(out).get_input_embeddings().num_embeddings == len(exported)
    options = ("Where is the parcel?", "--temperature", 0, "--max-new-tokens", 3, "--base", base)
    answers = [command("chat", folder, *options) for folder in (run, out, "adapter")]
    assert [each.code for each in answers] == [0, 0, 0], [each.stderr for each in answers]
    assert kind == "4-bit" or len({each.stdout for each in answers}) == 1


@pytest.mark.parametrize(
    ("losses", "rounded", "is_notable"),
    [
        ([1.03, 1.0], 1.015, True),  # half of a short fine-tune's gain
        ([2.0, 1.0], 1.015, False),
        ([1.2, 1.0], 1.01, True),  # a twentieth of the gain
        ([1.03, 1.0, 0.5], 1.015, True),  # a later step is not exported
        ([0.9, 1.0], 1.001, False),
        ([], 1.015, False),
        ([], 1.03, True),
    ],
)
def test_rounding_warning_depends_on_the_loss_improvement(tmp_path, losses, rounded, is_notable):
    run = RunFolder(tmp_path)
    run.create()
    common = {"kind": "eval", "attempt": 1, "time_s": 0.0, "samples": 4, "seconds": 1.0}
    rows = [common | {"step": step, "metrics": {"loss": loss}} for step, loss in enumerate(losses)]
    run.metrics(0).write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert is_rounding_notable(run, 1, exact=1.0, rounded=rounded) == is_notable
