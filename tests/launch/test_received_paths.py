"""An invited host reads only files that its user has offered, or whose contents the inviting host has too."""

from pathlib import Path

import pytest

from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.launch.hosts.offer import Offer, local_recipe, local_run_folder
from trainingkit.launch.hosts.received_paths import input_digests
from trainingkit.models.model_folder import check_weights

TEXT = "private"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    home = tmp_path / "home"
    for name in ("diary.txt", "lend/data/a.txt", "lend/.keys/b.txt", "lend/runs/other/c.txt"):
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(TEXT)
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(home / "lend")
    return home


def recipe_of(data):
    return {"run": {"steps": 1}, "model": {"kind": "llama"}, "data": {"kind": "corpus", **data}}


def join(data, *overrides, digests=None, **options):
    offer = Offer(recipe_of(data), "job", "1", resuming=False, digests=digests or {})
    return local_recipe(offer, local_run_folder(offer, None), overrides, allow_code=False, **options).data


@pytest.mark.parametrize("per_host", [False, True])
@pytest.mark.parametrize(
    "path", ["{}/diary.txt", "~/diary.txt", "../diary.txt", "../*.txt", ".", "/x/*", "/x/**/*.txt"]
)
def test_a_path_outside_the_offered_files_is_not_read(home, path, per_host):
    with pytest.raises(ConfigError) as refusal:
        join({"path": path.format(home), "per_host": per_host})
    assert refusal.value.field == "data.path"


@pytest.mark.parametrize(
    "data",
    [
        {"path": "/x/.keys/b.txt"},
        {"path": "/x/runs/other/c.txt"},
        {"path": ["1:../diary.txt"]},
        {"path": "/x/data", "subset": "../.."},
        {"sources": [{"path": "/x/data", "weight": 1.0, "subset": "/"}]},
        {"path": "/x/data", "validation_path": "~/diary.txt"},
        {"path": "/x/data", "tokenizer": ".."},
        {"path": "lender/private", "revision": "main"},
        {"sources": [{"path": "lender/private", "weight": 1.0}]},
    ],
)
def test_no_other_setting_leads_to_them(data):
    assert join({"path": "/x/data"})["path"] == str(Path("data").absolute())
    with pytest.raises(ConfigError, match=r"has not offered|Cannot find"):
        join(data)


def test_the_home_folder_offers_nothing(home, monkeypatch):
    monkeypatch.chdir(home)
    with pytest.raises(ConfigError) as refusal:
        join({"path": "/x/diary.txt"})
    assert str(home / "diary.txt") in refusal.value.found
    assert join({"path": "/x/diary.txt"}, "data.path=diary.txt")["path"] == "diary.txt"


def test_the_same_path_is_read_if_the_first_host_has_the_same_contents(home):
    data = {"path": str(home / "diary.txt")}
    digests = input_digests(recipe_of(data))
    assert join(data, digests=digests)["path"] == join(data, is_trusted=True)["path"] == data["path"]
    assert not input_digests(recipe_of(data | {"per_host": True}))
    (home / "diary.txt").write_text(TEXT.upper())
    with pytest.raises(ConfigError):
        join(data, digests=digests)


def test_the_index_of_a_received_model_cannot_name_other_weights(home):
    (home / "own.safetensors").write_bytes((2).to_bytes(8, "little") + b"{}")
    Path("model.safetensors.index.json").write_text('{"weight_map": {"w": "../own.safetensors"}}')
    with pytest.raises(TrainingKitError, match="outside"):
        check_weights(Path.cwd())
