"""In every layout of chats, LoRA trains the untrained control tokens, and prompts and stops follow the samples."""

import pytest
import torch
import transformers

from support.chat_templates import FOLDER
from support.lora_runs import run_settings
from support.pretrained import reserved_token_model, tiny_chat_model, write_rows
from trainingkit.config.recipe import load_recipe
from trainingkit.models.token_rows import _untrained, describe_token_rows
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model

CALL = "<call>It</call>"
PROMPT = "<|im_start|>user\nWhere<|im_end|>\n<|im_start|>assistant\n"
QUESTION = {"role": "user", "content": "Where"}
MESSAGES = {"messages": [QUESTION, {"role": "assistant", "content": CALL}]}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Return the folder of a tiny model with reserved tokens."""
    return reserved_token_model(tmp_path_factory.mktemp("base"))


def prepare(folder, base, rows, *settings):
    """Write the rows as training data, and return the fine-tuning recipe and its corpus."""
    write_rows(folder / "chats.jsonl", rows * 4)
    recipe = load_recipe("finetune", run_settings(folder, base, *settings))
    return recipe, open_data(recipe)


def trained_tokens(recipe, corpus):
    """Return the tokens whose `lm_head` rows the LoRA model trains."""
    rows = build_initial_model(recipe, corpus.info).peft_config["default"].trainable_token_indices
    return corpus.preprocessor.convert_ids_to_tokens(rows["lm_head"])


def render_prompt(corpus, *messages):
    return corpus.preprocessor.apply_chat_template(list(messages), add_generation_prompt=True, tokenize=False)


@pytest.mark.parametrize("layout", ["messages", "table", "formatted prompt", "text", "ids", "labeled ids"])
def test_all_data_formats_give_the_same_trainable_tokens_prompt_and_stop_token(tmp_path, base, layout):
    text = f"{PROMPT}{CALL}<|im_end|>"
    ids = transformers.AutoTokenizer.from_pretrained(base).encode(text)
    row, *settings = {
        "messages": [MESSAGES],
        "table": [{"question": "Where", "answer": CALL}],
        "formatted prompt": [{"prompt": PROMPT, "completion": f"{CALL}<|im_end|>"}, "data.chat_template='none'"],
        "text": [{"text": text}],
        "ids": [{"input_ids": ids}],
        "labeled ids": [{"input_ids": ids, "labels": [-100] * (len(ids) - 4) + ids[-4:]}],
    }[layout]
    recipe, corpus = prepare(tmp_path, base, [row], *settings)
    assert trained_tokens(recipe, corpus) == ["<|im_end|>", "<call>", "</call>"]
    assert corpus.info.is_chat and corpus.info.end_of_turn_id == ids[-1] and render_prompt(corpus, QUESTION) == PROMPT


def test_added_and_reserved_tokens_are_trained(tmp_path, base):
    prepared = prepare(tmp_path, base, [MESSAGES], "data.added_tokens=['<spare0>']")
    assert trained_tokens(*prepared) == ["<|im_end|>", "<call>", "</call>", "<spare0>"]


def test_warning_lists_tokens_with_frozen_embeddings(tmp_path, base):
    recipe, corpus = prepare(tmp_path, base, [MESSAGES], "lora.train_tokens=false")
    (warning,) = describe_token_rows(build_initial_model(recipe, corpus.info), corpus.preprocessor)
    assert "cannot learn" in warning and "'<call>'" in warning


def test_untrained_token_embeddings_are_detected_among_many_candidates():
    weight = torch.randn(3000, 128)
    weight[2000:2100] = weight[2999] + 1e-3 * torch.randn(100, 128)
    assert _untrained(weight.bfloat16(), set(range(1800, 2300))) == set(range(2000, 2100))


@pytest.mark.parametrize(
    ("start", "question", "answer", "between", "stop"),
    [
        ("", "<start_of_turn>user\n{}<end_of_turn>\n<start_of_turn>model\n", "{}<end_of_turn>", "\n", "<end_of_turn>"),
        ("", "[INST] {} [/INST]", " {} </s>", "", "</s>"),
        ("", "### Human: {}### Assistant:", " {}", "", "</s>"),
        ('Say "{{ 7 }}" %}.\n\n', "### Instruction:\n{}\n\n### Response:\n", "{}", "\n\n", "</s>"),
    ],
)
def test_chat_template_is_inferred_from_preformatted_text(tmp_path, base, start, question, answer, between, stop):
    turn = question.format("Where") + answer.format("It is")
    _, corpus = prepare(tmp_path, base, [{"text": start + turn + between + turn}])
    tokenizer, ids = corpus.preprocessor, corpus.train.sample(0)["input_ids"].tolist()
    assert tokenizer.decode(corpus.info.end_of_turn_id) == stop and ids.count(corpus.info.end_of_turn_id) >= 2
    for messages in ([QUESTION], [QUESTION, {"role": "assistant", "content": "It is"}, QUESTION]):
        prompt = tokenizer.encode(render_prompt(corpus, *messages))
        assert ids[: len(prompt)] == prompt and tokenizer.decode(ids[len(prompt) :]).lstrip().startswith("It is")
    assert any("set data.chat_template = 'none'" in warning for warning in corpus.info.warnings)
    _, plain = prepare(tmp_path, base, [{"text": start + turn}], "data.chat_template='none'")
    assert not plain.info.is_chat and render_prompt(plain, QUESTION) == PROMPT


@pytest.mark.parametrize(("second", "shared"), [("Be brief.", "Be brief."), ("Be kind.", None)])
@pytest.mark.parametrize("rendered", [False, True])
def test_system_prompt_is_saved_only_if_shared_by_all_rows(tmp_path, base, second, shared, rendered):
    texts = {each: f"<|im_start|>system\n{each}<|im_end|>\n{PROMPT}It" for each in ("Be brief.", second)}
    rows = [{"text": text} if rendered else MESSAGES | {"system": system} for system, text in texts.items()]
    info = prepare(tmp_path, base, rows)[1].info
    assert info.system_prompt == shared and "Be brief" not in str(info.summary())


def test_generation_prompt_defaults_to_the_thinking_mode_of_the_training_data(tmp_path):
    base = tiny_chat_model(tmp_path / "base", chat_template=(FOLDER / "qwen3_5_nothink.jinja").read_text("utf-8"))
    answer = {"role": "assistant", "content": "It is", "reasoning_content": "Odd."}
    _, corpus = prepare(tmp_path, base, [{"messages": [QUESTION, answer]}])
    assert corpus.preprocessor.decode(corpus.train.sample(0)["input_ids"]).startswith(
        f"{render_prompt(corpus, QUESTION)}Odd."
    )
