"""Templates by name, added tokens, several files, limits and worker processes."""

import json
import os

import pytest
from transformers import AutoTokenizer

from support.mock_hub import NAME, mock_hub
from support.pretrained import CHATML, chat, tiny_chat_model, tiny_tokenizer, write_chats, write_rows
from support.task_oracles import chat_labels
from trainingkit.cli.recipe_options import path_overrides
from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.launch.hosts.offer import Offer, local_recipe, local_run_folder, shared_table
from trainingkit.launch.hosts.received_paths import input_digests
from trainingkit.tasks import encoding, opening
from trainingkit.tasks.chat_template import ChatTemplate
from trainingkit.trainer.session.agreement import settings_fingerprint
from trainingkit.trainer.setup.open_data import open_data

THINKING = CHATML + "{{ '<think></think>' if add_generation_prompt and enable_thinking is false }}"


@pytest.fixture
def chats(tmp_path):
    return write_chats(tmp_path / "chats.jsonl")


def test_chatml_adds_its_tokens_to_a_base_model(prepare, chats, tmp_path) -> None:
    base = tiny_chat_model(tmp_path / "base")
    tokenizer = tiny_tokenizer(["<a>", "<b>", "</s>"], eos_token="</s>")
    (base / "chat_template.jinja").unlink()
    tokenizer.save_pretrained(base)
    corpus, size = prepare(chats, base, chat_template="chatml"), len(tokenizer)
    assert corpus.info.added_token_ids == (size, size + 1) and corpus.info.vocab_size == size + 2
    assert corpus.info.end_of_turn_id == size + 1 == corpus.train.sample(0)["labels"][-2]
    render = corpus.preprocessor.apply_chat_template
    assert render(chat(0), add_generation_prompt=True) == render(
        chat(0), add_generation_prompt=True, chat_template=CHATML
    )
    borrowed = prepare(chats, base, chat_template=tiny_chat_model(tmp_path / "other"))
    assert borrowed.info.sha256 == corpus.info.sha256 and borrowed.info.added_token_ids == (size, size + 1)


def test_a_template_from_the_hub_is_pinned(models, chats, tmp_path, monkeypatch) -> None:
    with mock_hub(monkeypatch, tmp_path / "cache") as hub:
        commit = hub.publish(tiny_chat_model(tmp_path / "other", chat_template=THINKING))
        options = source_overrides("finetune", model=str(models["decoder"]), data=str(chats))
        recipe = load_recipe("finetune", [*options, f"data.chat_template={NAME}"])
        assert recipe.data["chat_template_revision"] == commit
        assert open_data(recipe).preprocessor.chat_template == THINKING


def test_template_arguments_reach_the_samples_and_the_saved_template(prepare, tmp_path) -> None:
    rows = [{"messages": chat(1)}, {"messages": chat(1), "chat_template_kwargs": {"enable_thinking": True}}]
    path, model = write_rows(tmp_path / "a.jsonl", rows), tiny_chat_model(tmp_path / "m", chat_template=THINKING)
    variables = {"enable_thinking": "False", "unknown": 'a"}}\n'}
    corpus = prepare(path, model, validation_path=path, chat_template_kwargs=variables)
    texts = [corpus.preprocessor.decode(corpus.train.sample(n)["input_ids"]) for n in (0, 1)]
    assert ["<think></think>It is" in text for text in texts] == [True, False]
    assert corpus.info.warnings == ("The chat template ignores data.chat_template_kwargs.unknown.",)
    corpus.preprocessor.save_pretrained(tmp_path / "saved")
    saved = AutoTokenizer.from_pretrained(tmp_path / "saved")
    assert texts[0].startswith(
        saved.apply_chat_template(chat(1)[:1], add_generation_prompt=True, tokenize=False) + "It"
    )
    with pytest.raises(ConfigError, match="'tokenize' is not a variable"):
        prepare(path, chat_template_kwargs={"tokenize": True})
    with pytest.raises(DataError, match="'chat_template' is not a variable"):
        prepare(write_rows(path, [rows[0] | {"chat_template_kwargs": {"chat_template": "x"}}]))


def test_added_and_special_tokens_extend_the_vocabulary(prepare, chats) -> None:
    before = prepare(chats)
    corpus = prepare(chats, added_tokens=["shelf 1", "<s>"], special_tokens={"pad_token": "<pad>"})
    size = before.info.vocab_size
    assert corpus.info.added_token_ids == (size, size + 1) and corpus.info.vocab_size == size + 2
    assert corpus.info.pad_token_id == size + 1 and corpus.info.tokenizer_sha256 != before.info.tokenizer_sha256
    assert any(size in corpus.train.sample(n)["labels"] for n in range(len(corpus.train)))


def test_several_files_are_combined_under_a_row_limit(prepare, chats, tmp_path) -> None:
    first = write_rows(tmp_path / "z.jsonl", [{"messages": chat(n)} for n in range(10)])
    (tmp_path / "a.json").write_text(json.dumps([{"conversations": chat(n)} for n in range(10, 24)]))
    both = {"extra_paths": [str(tmp_path / "a.json")]}
    assert prepare(first, **both).info.sha256 == prepare(chats).info.sha256
    assert prepare(first, max_rows=12, **both).info.sha256 == prepare(write_chats(chats, 12)).info.sha256
    (tmp_path / "b.txt").write_text("text")
    with pytest.raises(DataError, match="cannot be combined"):
        prepare(first, extra_paths=[str(tmp_path / "b.txt")])


def test_joining_host_resolves_or_overrides_multiple_data_files(models, tmp_path, monkeypatch) -> None:
    for name in ("first/a", "first/b", "second/a", "second/b", "second/x", "second/y"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        write_chats(tmp_path / f"{name}.jsonl")
    monkeypatch.chdir(tmp_path / "first")
    first = load_recipe(
        "finetune", source_overrides("finetune", model=str(models["decoder"]), data=["a.jsonl", "b.jsonl"])
    )
    offer = Offer(shared_table(first), "job", "1", resuming=False, digests=input_digests(shared_table(first)))
    monkeypatch.chdir(tmp_path / "second")
    for given, names in ((None, "ab"), (["x.jsonl", "y.jsonl"], "xy")):
        recipe = local_recipe(
            offer, local_run_folder(offer, None), path_overrides({"data.path": given}), allow_code=False
        )
        data = shared_table(recipe)["data"]
        assert [data["path"], *data["extra_paths"]] == [str(tmp_path / f"second/{name}.jsonl") for name in names]
        assert settings_fingerprint(recipe) == settings_fingerprint(first)


@pytest.mark.parametrize("size", [1001, 100_000])
def test_oversized_row_error_gives_its_line_number(size, prepare, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(opening, "MAX_ROW_CHARS", 1000)
    rows = [{"messages": chat(1)}] * 2 + [{"prompt": "Hi", "completion": "x" * size}]
    with pytest.raises(DataError, match="line 3: the row is too large") as caught:
        prepare(write_rows(tmp_path / "a.jsonl", rows))
    assert caught.value.found == "more than 1,000 characters"


def test_only_the_start_of_a_very_long_chat_is_rendered(prepare, tmp_path, monkeypatch) -> None:
    sizes, render = [], ChatTemplate.render

    def render_and_record_size(self, conversation, messages, **options):
        sizes.append(len(messages))
        return render(self, conversation, messages, **options)

    monkeypatch.setattr(ChatTemplate, "render", render_and_record_size)
    long_answer = [chat(1)[0], {"role": "assistant", "content": "It is very late. " * 10_000}]
    path = write_rows(tmp_path / "a.jsonl", [{"messages": chat(1) * 2000}, {"messages": long_answer}])
    corpus = prepare(path, validation_path=path, seq_len=64)
    assert max(sizes) < 20 and "4 truncated" in corpus.info.overview[2]
    for index, messages in enumerate([chat(1) * 10, long_answer]):
        assert corpus.train.sample(index)["labels"].tolist() == chat_labels(corpus.preprocessor, messages)[1][:64]


def test_worker_processes_give_the_same_samples_and_errors(prepare, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(encoding, "usable_cores", lambda: 2)
    monkeypatch.setattr(encoding, "MAX_SERIAL_S", 1e9)
    expected = prepare(write_chats(tmp_path / "a.jsonl", 600)).info.sha256
    assert set(encoding.map_in_order(lambda _: os.getpid(), range(3))) == {os.getpid()}
    monkeypatch.setattr(encoding, "MAX_SERIAL_S", 0.0)
    assert os.getpid() not in encoding.map_in_order(lambda _: os.getpid(), range(3))
    assert prepare(write_chats(tmp_path / "b.jsonl", 600)).info.sha256 == expected
    with pytest.raises(DataError, match="no role") as caught:
        prepare(write_rows(tmp_path / "c.jsonl", [{"messages": chat(1)}] * 300 + [{"messages": [{"content": "x"}]}]))
    assert caught.value.found == "c.jsonl, line 301"
    with pytest.raises(DataError, match="was killed"):
        list(encoding.map_in_order(os._exit, [1]))


def test_self_instruct_instances_are_trained_like_alpaca_rows(prepare, models, tmp_path) -> None:
    instances = [{"input": "", "output": "Late."}, {"input": "Shelf 3", "output": "Early."}]
    nested = write_rows(tmp_path / "nested.jsonl", [{"instruction": "When?", "instances": instances}] * 4)
    flat = write_rows(tmp_path / "flat.jsonl", [{"instruction": "When?"} | each for each in instances] * 4)

    def samples(path, **settings):
        train = prepare(path, models["decoder"], **settings).train
        return {tuple(train.sample(index)["input_ids"].tolist()) for index in range(len(train))}

    assert samples(nested) == samples(flat) and len(samples(flat)) == 2
