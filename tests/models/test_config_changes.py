"""transformers must read the RoPE settings that a user has set, before and after an export adds its older keys."""

import json

import pytest
from transformers import AutoConfig

from trainingkit.core.errors import ConfigError
from trainingkit.launch.phases.model_config import with_context
from trainingkit.models.config_changes import check_rope_base, updated_config
from trainingkit.models.export_files import add_version_4_keys

PLAIN = {"rope_type": "default", "rope_theta": 1e5}
LINEAR = {"rope_type": "linear", "factor": 2.0, "rope_theta": 1e5}
OLD = {"model_type": "llama", "rope_theta": 1e5, "rope_scaling": {"rope_type": "linear", "factor": 2.0}}
NEW = {"model_type": "llama", "rope_parameters": LINEAR}
NEOX = NEW | {"model_type": "gpt_neox"}
OLD_NEOX = {"model_type": "gpt_neox", "rotary_emb_base": 1e5}
UNSCALED = {"model_type": "llama", "rope_parameters": PLAIN}
NESTED = {"model_type": "llava", "text_config": NEW}
BY_LAYER = {"model_type": "gemma3_text", "rope_parameters": {"full_attention": LINEAR, "sliding_attention": PLAIN}}


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def load_rope(folder):
    return AutoConfig.from_pretrained(folder).get_text_config().rope_parameters


@pytest.mark.parametrize(
    ("config", "changes", "expected"),
    [
        (NEW, {}, LINEAR),
        (NEOX, {}, LINEAR),
        (NEW, {"rope_theta": 5e5}, LINEAR | {"rope_theta": 5e5}),
        (OLD, {"rope_theta": 5e5}, LINEAR | {"rope_theta": 5e5}),
        (NEOX, {"rope_theta": 5e5}, LINEAR | {"rope_theta": 5e5}),
        (OLD | NEW, {"rope_parameters": {"factor": 8.0}}, LINEAR | {"factor": 8.0}),
        (UNSCALED, {"rope_scaling": {"type": "linear", "factor": 2.0}}, LINEAR),
        (NESTED, {"text_config": {"rope_theta": 5e5}}, LINEAR | {"rope_theta": 5e5}),
    ],
)
def test_both_formats_have_the_changed_settings(tmp_path, config, changes, expected):
    updated = updated_config(config, changes)
    check_rope_base(updated, changes)
    path = tmp_path / "config.json"
    path.write_text(json.dumps(updated))
    trained = load_rope(tmp_path)
    assert trained.items() >= expected.items()

    add_version_4_keys(path)

    assert load_rope(tmp_path) == trained
    exported = json.loads(path.read_text())
    exported = exported.get("text_config", exported)
    assert (exported["rope_theta"], exported["rope_scaling"]["factor"]) == (expected["rope_theta"], expected["factor"])


@pytest.mark.parametrize(
    ("config", "key"),
    [
        (BY_LAYER, "rope_parameters.full_attention.rope_theta"),
        (NESTED, "text_config.rope_parameters.rope_theta"),
    ],
)
def test_an_ignored_base_is_refused_with_a_key_that_works(tmp_path, config, key):
    changes = {"rope_theta": 5e5}
    with pytest.raises(ConfigError) as error:
        check_rope_base(updated_config(config, changes), changes)
    assert f"model.config.{key}" in error.value.next_step

    advised = 5e5
    for name in reversed(key.split(".")):
        advised = {name: advised}
    (tmp_path / "config.json").write_text(json.dumps(updated_config(config, advised)))
    rope = load_rope(tmp_path)
    assert rope.get("full_attention", rope)["rope_theta"] == 5e5


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        # Four times the length, with 16 rotated dimensions.
        ({}, pytest.approx(1e5 * 4 ** (16 / 14), rel=0.01)),
        ({"rope_theta": 2e5}, 2e5),
        ({"rotary_emb_base": 2e5}, 2e5),
    ],
)
@pytest.mark.parametrize("config", [OLD_NEOX, UNSCALED | {"model_type": "gpt_neox"}], ids=["old", "new"])
def test_a_longer_phase_changes_the_base_of_gpt_neox(tmp_path, config, changes, expected):
    shape = {"hidden_size": 128, "num_attention_heads": 2}
    longer = with_context(config | shape, seq_len=256, trained_len=64, changes=changes)
    (tmp_path / "config.json").write_text(json.dumps(longer))
    assert load_rope(tmp_path)["rope_theta"] == expected
