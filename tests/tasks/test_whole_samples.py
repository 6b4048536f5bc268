"""A run trains on all rows and images whole, or it stops and names the cause."""

import pytest
import transformers
from PIL import Image

from support.pretrained import tiny_chat_model, tiny_encoder, write_rows
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError, DataError, ModelError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.workload import RecipeWorkload
from trainingkit.trainer.memory.sample_length import with_fitting_length
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.worker_memory import PROCESS_BYTES

LONG = "The parcel left the depot on time. " * 50
CONTEXT = 32_768


def finetune(model, data, *settings):
    return load_recipe("finetune", [f"model.path={model}", f"data.path={data}", "run.device=cpu", *settings])


def all_samples(corpus):
    return [split.sample(index) for split in (corpus.train, corpus.validation) for index in range(len(split))]


def write_pairs(folder, *, special, count=100, answer=LONG):
    """Write `count` rows, of which the first `special` have this answer."""
    rows = [{"prompt": f"Where is {n}?", "completion": answer if n < special else "Here."} for n in range(count)]
    return write_rows(folder / "rows.jsonl", rows)


@pytest.fixture(scope="module")
def long_model(tmp_path_factory):
    return tiny_chat_model(tmp_path_factory.mktemp("long"), max_position_embeddings=CONTEXT)


@pytest.mark.parametrize(
    ("row", "settings"),
    [
        ({"prompt": LONG, "completion": "On shelf 3."}, ()),
        ({"prompt": "Explain.", "completion": LONG}, ()),
        ({"prompt": "Explain.", "completion": LONG}, ("data.kind=text",)),
        ({"text": f"<|im_start|>user\n{LONG}<|im_end|>"}, ()),
        ({"text": LONG, "label": "a"}, ("data.label_column=label",)),
    ],
    ids=["question", "answer", "kind-text", "preformatted", "classification"],
)
def test_rows_that_fit_the_context_stay_whole(long_model, tmp_path, row, settings):
    rows = [row | ({"label": "ab"[n % 2]} if "label" in row else {}) for n in range(6)]
    corpus = open_data(finetune(long_model, write_rows(tmp_path / "rows.jsonl", rows), *settings))
    tokenizer = transformers.AutoTokenizer.from_pretrained(long_model)
    samples = all_samples(corpus)
    assert len(samples) == 6 and all(LONG.strip() in tokenizer.decode(each["input_ids"]) for each in samples)
    assert 1024 < corpus.info.seq_len == max(len(each["input_ids"]) for each in samples)


def test_running_text_keeps_short_windows_in_a_long_context(long_model, tmp_path):
    data = write_rows(tmp_path / "rows.jsonl", [{"text": LONG}] * 6)
    assert open_data(finetune(long_model, data)).info.seq_len == 1024
    assert open_data(finetune(long_model, data, "data.kind=text")).info.seq_len == 256


@pytest.mark.parametrize(
    ("family", "settings"),
    [("decoder", ()), ("decoder", ("data.seq_len=100",)), ("encoder-decoder", ("data.seq_len=64",))],
)
def test_cutting_over_two_percent_needs_consent(models, tmp_path, family, settings):
    few = open_data(finetune(models[family], write_pairs(tmp_path, special=2), *settings))
    assert few.info.loss.too_long == 2 and any("Truncated 2 rows" in each for each in few.info.warnings)
    data = write_pairs(tmp_path, special=3)
    for unrelated in ((), ("data.skip_unusable=true",)):
        with pytest.raises(DataError, match="3 of 100 rows") as caught:
            open_data(finetune(models[family], data, *settings, *unrelated))
        assert caught.value.field == "data.seq_len" and "data.truncate=true" in caught.value.next_step
    assert len(all_samples(open_data(finetune(models[family], data, *settings, "data.truncate=true")))) == 100


@pytest.mark.parametrize(
    "row",
    [{"prompt": LONG, "completion": "Here."}, {"input_ids": [5] * 300, "labels": [-100] * 299 + [5]}],
    ids=["chat", "tokens"],
)
def test_rows_whose_answer_lies_beyond_the_context_count_as_too_long(models, tmp_path, row):
    short = {"prompt": "Where?", "completion": "Here."} if "prompt" in row else {"input_ids": [5, 6], "labels": [5, 6]}
    with pytest.raises(DataError, match="2 of 10 rows are longer than 256 tokens"):
        open_data(finetune(models["decoder"], write_rows(tmp_path / "rows.jsonl", [short] * 8 + [row] * 2)))


def test_long_texts_stop_a_classifier(tmp_path):
    data = write_rows(tmp_path / "rows.jsonl", [{"text": LONG[: 9 + 300 * (n % 2)], "label": n % 2} for n in range(8)])
    with pytest.raises(DataError, match="4 of 8 rows are longer than 64 tokens"):
        open_data(finetune(tiny_encoder(tmp_path / "base"), data))


@pytest.mark.parametrize("family", ["decoder", "encoder-decoder"])
def test_missing_answers_need_consent_but_blank_rows_do_not(models, tmp_path, family):
    data = write_pairs(tmp_path, special=3, answer="")
    with pytest.raises(DataError, match="3 of 100 rows cannot be used") as caught:
        open_data(finetune(models[family], data, "data.truncate=true"))
    assert "rows.jsonl" in caught.value.found
    assert len(all_samples(open_data(finetune(models[family], data, "data.skip_unusable=true")))) == 97

    rows = [{"id": n, "prompt": "Where?" * (n % 2), "completion": "Here." * (n % 2)} for n in range(1, 21)]
    loss = open_data(finetune(models[family], write_rows(tmp_path / "gaps.jsonl", rows))).info.loss
    assert (loss.total, loss.unusable) == (10, 0)


def test_a_template_that_discards_the_system_prompt_needs_consent(tmp_path):
    template = "{% for m in messages if m.role != 'system' %}{{ m.content }}<|im_end|>{% endfor %}"
    model = tiny_chat_model(tmp_path / "base", chat_template=template)
    data = write_rows(tmp_path / "rows.jsonl", [{"system": "Be brief.", "prompt": "Where?", "completion": "Here."}] * 4)
    with pytest.raises(DataError) as caught:
        open_data(finetune(model, data))
    assert "discards the system prompt" in caught.value.found


def test_a_pretrained_model_without_its_tokenizer_reads_bytes_only_on_request(tmp_path):
    model = tiny_chat_model(tmp_path / "base", vocab_size=1000)
    for path in model.glob("tokenizer*"):
        path.unlink()
    (data := tmp_path / "book.txt").write_text(LONG * 10)
    with pytest.raises(ModelError, match="no tokenizer"):
        open_data(finetune(model, data, "data.kind=text"))
    assert open_data(finetune(model, data, "data.kind=text", "data.preprocessing=plain")).info.bytes_per_token == 1


@pytest.mark.parametrize("name", ["cat/cut.png", "cat/photo.heic", "loose.png"])
def test_skipping_over_two_percent_of_the_images_needs_consent(models, tmp_path, name):
    folder = tmp_path / "pets"
    for number in range(20):
        (folder / ("cat", "dog")[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (8, 8), number).save(folder / ("cat", "dog")[number % 2] / f"{number}.png")
    (folder / "cat/notes.txt").write_text("These are cats.")
    assert len(all_samples(open_data(finetune(models["vision"], folder)))) == 20
    (folder / name).write_bytes(b"\x89PNG cut off")
    with pytest.raises(DataError, match="1 of 21 images") as caught:
        open_data(finetune(models["vision"], folder))
    assert name in caught.value.found
    assert len(all_samples(open_data(finetune(models["vision"], folder, "data.skip_unusable=true")))) == 20


def test_only_a_few_rows_are_cut_for_memory_without_consent(long_model, tmp_path, monkeypatch):
    def fitted(special, *settings):
        data = write_pairs(tmp_path, special=special, answer=LONG * 15)
        return with_fitting_length(finetune(long_model, data, *settings))

    assert fitted(2).data_section().seq_len is None
    monkeypatch.setattr("trainingkit.trainer.memory.check.available_memory", lambda: PROCESS_BYTES + 20_000_000)
    corpus = open_data(fitted(2))
    assert corpus.info.loss.too_long == 2 and 256 <= corpus.info.seq_len < len(LONG * 15) / 2
    with pytest.raises(ConfigError, match="3 of 100 rows are too long for the memory"):
        fitted(3)
    assert open_data(fitted(3, "data.truncate=true")).info.seq_len == corpus.info.seq_len


def test_the_first_host_of_an_open_run_chooses_a_length_that_fits(long_model, tmp_path, monkeypatch):
    monkeypatch.setattr("trainingkit.trainer.memory.check.available_memory", lambda: PROCESS_BYTES + 20_000_000)
    recipe = finetune(long_model, write_pairs(tmp_path, special=2, answer=LONG * 15))
    workload = RecipeWorkload(recipe, chooses_length=True)
    workload.check(RunFolder(tmp_path / "run"), resuming=False)
    assert 256 <= workload.recipe.data_section().seq_len < len(LONG * 15) / 2
