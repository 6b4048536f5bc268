"""Chats become the template's tokens, with the loss on the answers only."""

import json
import random
from itertools import groupby

import pytest
from transformers import AutoTokenizer

from support.pretrained import CHATML, chat, tiny_chat_model, write_chats, write_rows
from support.task_oracles import chat_labels
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data.batch import eval_batches

USER, ANSWER = {"role": "user", "content": "Hi\n\nthere"}, {"role": "assistant", "content": "Yes"}
FORMATS = {
    "messages": {"id": "conv_1", "messages": [USER, ANSWER, USER]},
    "ShareGPT": {"conversations": [{"from": "human", "value": "Hi\n\nthere"}, {"from": "gpt", "value": "Yes"}]},
    "Alpaca": {"instruction": "Hi", "input": "there", "output": "Yes"},
    "prompt/completion": {"prompt": "Hi\n\nthere", "completion": "Yes"},
}


@pytest.fixture
def rows(prepare, tmp_path):
    """Return a function that opens the given rows, in order, as the training split."""

    def open_rows(values, model="decoder", template=None, **settings):
        path = write_rows(tmp_path / "chats.jsonl", values)
        if template:
            settings["chat_template"] = tmp_path / "template.jinja"
            settings["chat_template"].write_text(template)
        return prepare(path, model, validation_path=write_rows(tmp_path / "held.jsonl", values[:1]), **settings)

    return open_rows


def answers(corpus, index=0) -> list[str]:
    """Decode each span of labeled tokens in one training sample."""
    spans = groupby(corpus.train.sample(index)["labels"].tolist(), lambda label: label != -100)
    return [corpus.preprocessor.decode(list(span)) for counted, span in spans if counted]


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("kind", ["auto", "text"])
def test_every_format_gives_the_same_tokens(name, kind, rows) -> None:
    corpus = rows([FORMATS[name], *FORMATS.values()], kind=kind)
    for sample in map(corpus.train.sample, range(5)):
        found = sample["input_ids"].tolist(), sample["labels"].tolist()
        assert found == chat_labels(corpus.preprocessor, [USER, ANSWER])
    assert corpus.info.overview[1].split()[1] == name and corpus.info.overview[1].endswith("ignored: 'id'")


@pytest.mark.parametrize("content", ["m['content']", "m['content'] | trim"])
def test_random_chats_match_transformers_generation_mask(content, rows) -> None:
    draw, pieces = random.Random(0), ["assistant", "user", " ", "é", "猫", "It is", "[[", "{{ x }}", "a\n"]
    chats = [
        [{**turn, "content": "x".join(draw.choices(pieces, k=3))} for turn in [USER, ANSWER] * draw.randint(1, 3)]
        for _ in range(40)
    ]
    body = "{{ " + content + " }}<|im_end|>"
    frame = "{% for m in messages %}<|im_start|>{{ m['role'] }}<s>BODY;{% endfor %}"
    frame += "{{ '<|im_start|>assistant<s>' if add_generation_prompt }}"
    marked = "{% if m['role'] == 'user' %}X{% else %}{% generation %}X{% endgeneration %}{% endif %}".replace("X", body)
    corpus = rows([{"messages": each} for each in chats], template=frame.replace("BODY", body))
    for index, messages in enumerate(chats):
        expected = corpus.preprocessor.apply_chat_template(
            messages, chat_template=frame.replace("BODY", marked), return_assistant_tokens_mask=True
        )
        assert corpus.train.sample(index)["input_ids"].tolist() == expected["input_ids"]
        assert (corpus.train.sample(index)["labels"] != -100).tolist() == expected["assistant_masks"]


def test_templates_that_rewrite_earlier_turns_are_supported(rows) -> None:
    template = CHATML.replace("m['content']", "(m['content'] if loop.last else m['content'].split('</think>')[-1])")
    thought = {**ANSWER, "content": "<think>Hm</think>No"}
    corpus = rows([{"messages": [USER, thought, USER, thought]}], template=template)
    assert answers(corpus, 0) == answers(corpus, 1) == ["<think>Hm</think>No<|im_end|>"]
    assert corpus.preprocessor.decode(corpus.train.sample(1)["input_ids"]).count("Hm") == 1


def test_the_samples_of_one_chat_stay_in_one_split(prepare, tmp_path) -> None:
    (tmp_path / "t.jinja").write_text(CHATML.replace("m['content']", "m['content'] + '!' * loop.last"))
    values = [{"messages": [{**USER, "content": f"#{n}#"}, ANSWER] * (1 + n % 3)} for n in range(30)]
    corpus = prepare(write_rows(tmp_path / "a.jsonl", values), chat_template=tmp_path / "t.jinja", validation_share=0.4)
    train, validation = (
        [corpus.preprocessor.decode(split.sample(n)["input_ids"]).split("#")[1] for n in range(len(split))]
        for split in (corpus.train, corpus.validation)
    )
    assert len(train + validation) == 60 and len(set(validation)) == 12 and not set(train) & set(validation)
    assert "18 for training, 12 for validation; 60 samples" in corpus.info.overview[2]


@pytest.mark.parametrize(
    "rejected",
    ["messages[-1].role != 'assistant'", "messages | length in (3, 4) and messages[2].content == 'Q2'"],
    ids=["no generation prompt", "no partial chat"],
)
def test_templates_that_reject_partial_chats_are_supported(rejected, rows) -> None:
    template = "{{ raise_exception('incomplete') if " + rejected + " }}" + CHATML
    texts = ["Q1", "A1", "Q2", "A2", "Q3", "A3"]
    messages = [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(texts)]
    corpus = rows([{"messages": messages}], template=template)
    assert len(corpus.train) == 1 and answers(corpus) == [f"A{n}<|im_end|>" for n in (1, 2, 3)]


def test_a_chat_may_start_with_an_answer(rows) -> None:
    corpus = rows([{"messages": [{**ANSWER, "content": "Hello"}, USER, ANSWER]}])
    assert answers(corpus) == ["Hello<|im_end|>", "Yes<|im_end|>"]


def test_system_prompt_is_kept_when_the_template_moves_it_to_the_last_user_turn(rows) -> None:
    moved = "{{ messages[0].content if loop.last and m.role == 'user' }}"
    template = CHATML.replace("in messages %}", "in messages if m.role != 'system' %}" + moved)
    corpus = rows([{"system": "Be brief.", "messages": [USER, ANSWER]}], template=template)
    assert corpus.info.overview[-2].startswith("sample:   Be brief.<|im_start|>user") and not corpus.info.warnings
    assert answers(corpus) == ["Yes<|im_end|>"]


@pytest.mark.parametrize(
    ("row", "warning"),
    [
        ({"system": "Hi", "messages": [USER, ANSWER]}, "discards the system prompt"),
        ({"tools": [{"name": "Hi"}], "messages": [USER, ANSWER]}, "discards the definitions of the tools"),
        ({"messages": [USER, {**ANSWER, "thinking": "Hm"}]}, "discards the reasoning"),
        ({"messages": [USER, {**ANSWER, "weight": 0.5}]}, "neither 0 nor 1"),
        ({"question": "Which?", "choices": ["a", "b"], "answer": 1}, "'choices' is not shown"),
        ({"prompt": "<|im_start|>user Hi<|im_end|>", "completion": "Yes"}, "may be applied twice"),
        ({"messages": [USER, ANSWER], "chat_template_kwargs": {"mood": 1}}, "ignores 'mood'"),
    ],
)
def test_unused_content_is_reported_with_its_row_count(row, warning, rows) -> None:
    corpus = rows(
        [FORMATS["messages"], row, row], template=CHATML.replace("messages", "messages if m.role != 'system'")
    )
    (found,) = corpus.info.warnings
    assert warning in found and found.endswith("This affects 2 rows (first: chats.jsonl, line 2).")


@pytest.mark.parametrize(
    ("row", "remedy"),
    [
        ({"prompt": "Hi", "completion": "No", "label": False}, "only the rows with label = true"),
        ({"messages": [USER, ANSWER], "kto_tag": "False"}, "only the rows with kto_tag = true"),
        ({"messages": [USER, ANSWER, USER], "chosen": ANSWER, "rejected": ANSWER}, "target_column = 'chosen'"),
        ({"prompt": "Hi", "chosen": "Yes", "rejected": "No"}, "target_column = 'chosen'"),
        ({"messages": [USER, ANSWER], "images": ["cat.png"]}, "Only text is supported"),
        ({"messages": [{**USER, "content": [{"type": "input_audio"}]}, ANSWER]}, "Only text is supported"),
        ({"problem": "What is the sum of two and two?", "solution": "The sum of both is four."}, "data.target_column"),
    ],
)
def test_non_sft_datasets_are_refused_with_advice(row, remedy, rows) -> None:
    with pytest.raises(DataError) as caught:
        rows([row])
    assert remedy in caught.value.next_step


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "Hi\n\nthere", "chosen": [USER, ANSWER]},
        {"chosen": [USER, ANSWER]},
        {"prompt": [USER], "chosen": [ANSWER]},
        {"conversations": [USER], "chosen": {"from": "gpt", "value": "Yes"}},
        {"instruction": "Hi", "input": "there", "chosen": "Yes"},
    ],
)
def test_target_column_selects_the_chosen_answer_of_preference_data(row, rows) -> None:
    corpus = rows([row | {"rejected": "No"}], target_column="chosen")
    assert corpus.train.sample(0)["input_ids"].tolist() == chat_labels(corpus.preprocessor, [USER, ANSWER])[0]


@pytest.mark.parametrize("bos", ["", "<s>"])
@pytest.mark.parametrize("end", ["", "<|im_end|>"])
def test_preformatted_text_is_one_sample_per_row_with_one_bos_and_eos(bos, end, rows) -> None:
    text = "<|im_start|>user Hi<|im_end|><|im_start|>assistant Yes"
    corpus = rows([{"text": bos + text + end}] * 3)
    found = [corpus.preprocessor.decode(corpus.train.sample(n)["labels"]) for n in range(len(corpus.train))]
    assert found == [f"<s>{text}<|im_end|>"] * 3


def test_bos_and_eos_are_not_duplicated_in_long_documents(rows) -> None:
    plain, framed = (rows([{"text": form.format("word " * 60)}] * 2, seq_len=16) for form in ("{}", "<s>{}<|im_end|>"))
    assert plain.info.sha256 == framed.info.sha256


def test_loss_includes_tool_calls_and_excludes_tool_results(rows) -> None:
    call = {"role": "assistant", "content": None, "tool_calls": [{"name": "find"}]}
    values = [{"messages": [USER, call, {"role": "tool", "content": "7"}, ANSWER]}]
    template = CHATML.replace("m['content']", "(m.tool_calls[0].name if m.tool_calls else m['content'])")
    assert answers(rows(values, template=template)) == ["find<|im_end|>", "Yes<|im_end|>"]
    without_calls = rows(values)
    assert answers(without_calls) == ["Yes<|im_end|>"] and "discards tool calls" in without_calls.info.warnings[0]


def test_assistant_turns_inside_a_prompt_are_excluded_from_the_loss(rows) -> None:
    assert answers(rows([{"prompt": [*chat(1), USER], "completion": [ANSWER]}])) == ["Yes<|im_end|>"]


def test_a_template_without_a_closing_token_gets_eos_and_a_fixed_date(rows) -> None:
    corpus = rows(
        [FORMATS["Alpaca"]], template="{{ strftime_now('%Y') }}{% for m in messages %}#{{ m.content }} {% endfor %}"
    )
    assert r"sample:   2025#Hi\n\nthere [[#Yes<|im_end|>]]" in corpus.info.overview


def test_fallback_chat_template_is_applied_and_saved_with_the_tokenizer(rows, tmp_path) -> None:
    corpus = rows([FORMATS["Alpaca"]], tiny_chat_model(tmp_path / "base", chat_template=None))
    assert "the model has no chat template" in "".join(corpus.info.overview)
    corpus.preprocessor.save_pretrained(tmp_path / "saved")
    prompt = AutoTokenizer.from_pretrained(tmp_path / "saved").apply_chat_template([USER], add_generation_prompt=True)
    sample, length = corpus.train.sample(0), len(prompt["input_ids"])
    assert sample["input_ids"][:length].tolist() == prompt["input_ids"] and sample["input_ids"][0] == 0
    assert answers(corpus) == [" Yes<|im_end|>"] and sample["labels"][length] != -100


def test_named_columns_work_without_a_template(rows) -> None:
    corpus = rows([{"q": "def f():", "a": "\t\x1b[2J"}], text_column="q", target_column="a", chat_template="none")
    assert r"sample:   <s>def f():[[\t\x1b[2J<|im_end|>]]" in corpus.info.overview


def test_dropped_and_truncated_rows_are_counted(rows) -> None:
    pairs = [("a", "b"), ("a" * 50, "b"), ("a", "b" * 50), ("a", " ")]
    corpus = rows([{"prompt": prompt, "completion": answer} for prompt, answer in pairs], seq_len=20)
    assert "rows:     5 read, 2 dropped, 1 truncated; 2 for training, 1 for validation" in corpus.info.overview
    assert "no answer within the first 20 tokens (first: chats.jsonl, line 2)" in corpus.info.warnings[0]
    assert answers(corpus, 1) == ["b" * 11]
    with pytest.raises(DataError, match="dropped 1 row with no answer within the first 4 tokens"):
        rows([FORMATS["Alpaca"]], seq_len=4)


def test_batches_are_padded_to_their_longest_row(prepare, tmp_path) -> None:
    batches = list(eval_batches(prepare(write_chats(tmp_path / "chats.jsonl")).train, 2))
    assert len({batch["input_ids"].shape[1] for batch in batches}) > 1
    for batch in batches:
        assert batch["attention_mask"][:, -1].any() and (batch["labels"][batch["attention_mask"] == 0] == -100).all()


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"messages": [{"role": "narrator", "content": "x"}]}, "unknown role 'narrator'"),
        ({"messages": "hello"}, "not a list of messages"),
        ({"text": "hello"}, "no column 'messages'"),
        ({"messages": [USER, {**ANSWER, "content": [{"type": "image"}]}]}, "is not text"),
        ({"messages": json.dumps([USER, {**ANSWER, "content": chr(0xD83D)}])}, "incomplete character"),
    ],
)
def test_malformed_row_error_gives_its_line_number(row, cause, rows) -> None:
    with pytest.raises(DataError, match=cause) as caught:
        rows([FORMATS["messages"]] * 70 + [row])
    assert caught.value.found == "chats.jsonl, line 71"


def test_a_broken_template_is_refused(rows) -> None:
    with pytest.raises(ConfigError, match="chat template cannot be used"):
        rows([FORMATS["messages"]], template="{% for %}")


def test_sample_cache_is_reused_and_rebuilt_after_corruption_or_data_changes(prepare, tmp_path) -> None:
    path = write_chats(tmp_path / "chats.jsonl")
    info = prepare(path).info
    (values,) = tmp_path.glob(".cache/trainingkit/samples/*/labels.values")
    content, written = values.read_bytes(), values.stat().st_mtime_ns
    assert prepare(path).info == info and values.stat().st_mtime_ns == written
    values.write_bytes(content[:10])
    assert prepare(path).info == info and values.read_bytes() == content
    assert prepare(write_chats(path, 25)).info.sha256 != info.sha256
