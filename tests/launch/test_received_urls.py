"""An invited host reads a bucket with its credentials only if its own user has named it."""

import shlex
from pathlib import Path

import pytest

from trainingkit.cli.join_preview import _describe_recipe
from trainingkit.config.recipe import save_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.launch.hosts import offer as offers
from trainingkit.launch.hosts.offer import Offer, local_recipe, local_run_folder

RECIPE = {"run": {"steps": 1}, "model": {"kind": "llama"}, "data": {"kind": "corpus", "path": "/elsewhere/a.txt"}}
URL = "s3://lender/private"
SOURCES = [{"path": URL, "weight": 3.0, "text_column": "body"}, {"path": "/elsewhere/a.txt", "weight": 1.0}]
CASES = {
    "data": {"data": {"kind": "corpus", "path": URL}},
    "further path": {"data": RECIPE["data"] | {"extra_paths": [URL]}},
    "validation": {"data": RECIPE["data"] | {"validation_path": URL}},
    "source": {"data": {"kind": "corpus", "sources": SOURCES}},
    "short form": {"data": {"kind": "corpus", "path": [f"70:{URL}"]}},
    "subset": {"data": {"kind": "corpus", "path": ".", "subset": URL}},
    "scheme alone": {"data": {"kind": "corpus", "path": "s3:", "subset": "lender/private"}},
    "tokenizer": {"data": RECIPE["data"] | {"tokenizer": URL}},
    "model": {"model": {"kind": "hf", "path": URL}},
    "adapter": {"lora": {"adapter": f"./{URL}"}},
    "speeds": {"balance": f"{URL}.toml"},
}


@pytest.fixture(autouse=True)
def in_folder_with_data(tmp_path, monkeypatch, bucket):
    monkeypatch.chdir(tmp_path)
    Path("a.txt").touch()
    yield
    assert not [request for request in bucket.requests if request.method != "PUT"]


def join(tables, *overrides, **options):
    offer = Offer(RECIPE | tables, "job", "1", resuming=True)
    return local_recipe(offer, local_run_folder(offer, None), overrides, allow_code=True, **options)


@pytest.mark.parametrize("case", CASES)
def test_url_of_a_received_recipe_is_refused(case):
    with pytest.raises(ConfigError, match="this host's credentials"):
        join(CASES[case])


@pytest.mark.parametrize("case", ["data", "further path", "validation", "source"])
def test_suggested_options_give_the_offered_data(case):
    with pytest.raises(ConfigError) as refusal:
        join(CASES[case])
    option, value = shlex.split(refusal.value.next_step.partition("with: ")[2])
    named = join(CASES[case], value if option == "--set" else f"data.path={value}")
    assert named.data == join(CASES[case], is_trusted=True).data and URL in str(named.data)


def test_data_option_replaces_the_offered_sources():
    missing = [{"path": "/elsewhere/absent.txt", "weight": 1.0}]
    recipe = join({"data": {"kind": "corpus", "sources": missing}}, f'data.path=["1:{URL}"]')
    assert [source["path"] for source in recipe.data["sources"]] == [URL]


def test_own_data_does_not_allow_the_offered_validation_data():
    with pytest.raises(ConfigError) as refusal:
        join({"data": RECIPE["data"] | {"per_host": True, "validation_path": URL}}, "data.path=a.txt")
    assert refusal.value.field == "data.validation_path"


def test_per_host_data_is_named_in_a_trusted_network_too():
    with pytest.raises(ConfigError, match="its own data"):
        join({"data": {"kind": "corpus", "path": URL, "per_host": True}}, is_trusted=True)


@pytest.mark.parametrize("own", ["s3://lender/chosen", "a.txt"])
def test_resume_keeps_the_data_that_this_host_has_named(own, monkeypatch):
    first = join(CASES["data"], f"data.path={own}")
    run = local_run_folder(Offer(RECIPE, "job", "1", resuming=True), None)
    run.create()
    save_recipe(run, first)
    monkeypatch.setattr(offers, "has_snapshots", lambda _: True)
    assert join(CASES["data"]).data["path"].endswith(own)
    with pytest.raises(ConfigError, match="this host's credentials"):
        join({"data": {"kind": "corpus", "path": URL, "validation_path": URL}})


def test_preview_names_a_bucket_without_reading_it():
    rows = dict(_describe_recipe(Offer(RECIPE | CASES["model"], "job", "1", resuming=False), [], max_bytes=1))
    assert URL in rows["Buckets"] and rows["Download"] == "nothing"
