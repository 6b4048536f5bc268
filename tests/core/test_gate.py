"""What the gate lets out, and how received files are written. All credentials are made up."""

import pickle

import pytest

from support.shared_files import TOKEN, read, write
from trainingkit.core.errors import ConfigError
from trainingkit.core.gate import SEARCHED_BYTES, Gate, apply_masks
from trainingkit.core.received_files import extend_record, receiving

KEY = "-----BEGIN PRIVATE KEY-----\n" + "A" * 64


@pytest.fixture
def gate(tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_API_KEY", "0123456789abcdef")
    monkeypatch.setenv("PAD_TOKEN", "<|end_of_text|>")
    write(tmp_path, {".env": "export DB_PASSWORD='from-the-dotenv'\nMODEL=an-ordinary-value"})
    return Gate(tmp_path / "subfolder")


@pytest.mark.parametrize(
    ("name", "text", "is_sent"),
    [
        ("run.sh", f"T={TOKEN}", False),
        ("rows.jsonl", "0123456789abcdef", False),
        ("config.yaml", "password: from-the-dotenv", False),
        ("key.pem", KEY, False),
        ("secrets.yaml", "", False),
        (".env.local", "", False),
        ("scraped.jsonl", KEY, True),
        (".env.example", "HF_TOKEN=hf_" + "x" * 34, True),
        ("tokenizer.json", "<|end_of_text|> an-ordinary-value", True),
    ],
)
def test_file_with_a_credential_is_withheld_and_named(gate, tmp_path, capsys, name, text, is_sent):
    write(tmp_path, {name: text})
    assert gate.admits(tmp_path / name) == is_sent
    assert (name in capsys.readouterr().out) != is_sent


@pytest.mark.parametrize("text", [f"--token {TOKEN}", "--db postgresql://me:hunter22@db.invalid/runs"])
def test_arguments_with_a_credential_are_refused(gate, text):
    gate.require_text("--db postgresql://db.invalid:5432/runs --eos_token </s>", "the arguments")
    with pytest.raises(ConfigError, match="in the arguments"):
        gate.require_text(text, "the arguments")


def test_file_is_searched_again_after_a_change_and_at_its_end(gate, tmp_path):
    write(tmp_path, {"log": ""})
    assert gate.admits(tmp_path / "log")
    write(tmp_path, {"log": " " * 3 * SEARCHED_BYTES + TOKEN})
    assert not gate.admits(tmp_path / "log")


@pytest.mark.parametrize("protocol", [2, 5])
def test_masked_pickle_still_loads(gate, tmp_path, protocol):
    content = pickle.dumps([TOKEN, f"--token {TOKEN} --lr 1", 7], protocol)
    (tmp_path / "state.pkl").write_bytes(content)
    assert gate.admits(tmp_path / "state.pkl")
    masks = gate.masks(tmp_path / "state.pkl")
    blocks = [apply_masks(content[start : start + 9], start, masks) for start in range(0, len(content), 9)]
    stars = "*" * len(TOKEN)
    assert pickle.loads(b"".join(blocks)) == [stars, f"--token {stars} --lr 1", 7]


def test_redacted_record_keeps_its_length(gate):
    assert gate.redact(b'{"key": "0123456789abcdef"}') == b'{"key": "****************"}'


@pytest.mark.parametrize(("link", "target"), [("data", "mine"), ("data/rows", "mine/rows")])
def test_received_file_never_passes_through_a_link(tmp_path, link, target):
    write(tmp_path, {"mine/rows": "own"})
    root = tmp_path / "work"
    (root / link).parent.mkdir(parents=True)
    (root / link).symlink_to(tmp_path / target)
    with pytest.raises(OSError, match="symbolic links"):
        extend_record(root / link, [b"new"])
    with receiving(root, "data/rows", aside=tmp_path / "aside") as partial:
        partial.write_text("new")
    assert read(tmp_path / "mine") == {"rows": "own"}
    assert read(root) == {"data/rows": "new"}
    assert (tmp_path / "aside" / link).is_symlink()


def test_failed_transfer_leaves_the_old_file(tmp_path):
    def receive(name):
        with receiving(tmp_path, name) as partial:
            partial.write_text("half")
            assert read(tmp_path)["rows"] == "old"
            raise ConnectionError

    write(tmp_path, {"rows": "old"})
    with pytest.raises(ConnectionError):
        receive("rows")
    with pytest.raises(ConfigError, match="below"):
        receive("../rows")
    assert read(tmp_path) == {"rows": "old"}


RANDOM = "a1B2c3D4" * 5


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("aws.ini", f"aws_secret_access_key = {RANDOM}"),
        ("s3.yaml", "id: AKIA" + "Q7" * 8),
        ("trainer_accessKeys.csv", ""),
        ("client_secret_1.json", ""),
        ("token.json", f'{{"refresh_token": "1//{RANDOM}"}}'),
        ("rclone.conf", ""),
        ("db.yaml", f"url: postgresql://trainer:{RANDOM[:10]}@db.invalid/runs"),
        ("judge.py", f"Client('sk-{RANDOM}')"),
        ("run.sh", f"export WANDB_API_KEY={RANDOM}"),
    ],
)
def test_ordinary_credential_files_stay_behind(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert not Gate(tmp_path).admits(tmp_path / name)


@pytest.mark.parametrize(
    "text",
    [
        "BATCH_SIZE=8",
        "export WANDB_API_KEY=$KEY",
        "api_key = settings.s3_v2_api_key",
        "password = read_utf8b64_password(path)",
        "postgresql://user:password@db.invalid/runs and http://host.invalid:8080/a@b",
        f"task-{RANDOM}",
    ],
)
def test_settings_without_a_credential_are_sent(tmp_path, text):
    (tmp_path / "defaults.env").write_text(text)
    assert Gate(tmp_path).admits(tmp_path / "defaults.env")
