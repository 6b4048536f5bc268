"""`plan` reports when fewer hosts would be faster, and follows a recipe's precision."""

import pytest


@pytest.mark.parametrize(("link", "is_slower"), [("1mbit", True), ("400gbit", False)])
def test_plan_reports_when_a_single_host_is_faster(command, link, is_slower):
    end = command("plan", "--model", "gpt2", "--cluster", "rtx4090:2x1", "--global-batch", "64", "--link", link)
    assert end.code == 0, end.stderr
    assert ('The alternative "fastest host alone" is' in end.stdout) == is_slower


def test_a_recipe_sets_the_precision_unless_the_option_is_given(command) -> None:
    def run_plan(*words: str) -> str:
        end = command("plan", "--model", "quickstart", "--cluster", "h100:1x1", "--set=precision.compute=fp32", *words)
        assert end.code == 0, end.stderr
        return end.stdout

    assert run_plan() == run_plan("--precision=fp32") != run_plan("--precision=bf16")
