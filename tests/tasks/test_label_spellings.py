"""Labels that are probably one class in two spellings."""

from support.pretrained import write_rows


def test_labels_that_differ_only_in_spelling_are_named(prepare, models, tmp_path) -> None:
    alike = ["Bad", "bad", "good", "good.", "caf\u00e9", "cafe\u0301", "so_so", "so so"]
    distinct = ["C", "C++", "A-", "A", "-1", "1"]
    rows = [{"text": f"row {number}", "label": label} for number, label in enumerate((alike + distinct) * 8)]

    info = prepare(write_rows(tmp_path / "rows.jsonl", rows), models["encoder"]).info

    (warning,) = (each for each in info.warnings if "spelling" in each)
    assert [label for label in alike + distinct if ascii(label) in warning] == alike
