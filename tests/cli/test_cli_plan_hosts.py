"""`plan` says so when fewer hosts would be faster."""

import pytest


@pytest.mark.parametrize(("link", "is_slower"), [("1mbit", True), ("400gbit", False)])
def test_plan_reports_when_a_single_host_is_faster(command, link, is_slower):
    end = command("plan", "--model", "gpt2", "--cluster", "rtx4090:2x1", "--global-batch", "64", "--link", link)
    assert end.code == 0, end.stderr
    assert ('The alternative "fastest host alone" is' in end.stdout) == is_slower
