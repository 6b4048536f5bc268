def test_a_recipe_sets_the_precision_unless_the_option_is_given(command) -> None:
    def planned(*words: str) -> str:
        end = command("plan", "--model", "quickstart", "--cluster", "h100:1x1", "--set=precision.compute=fp32", *words)
        assert end.code == 0, end.stderr
        return end.stdout

    assert planned() == planned("--precision=fp32") != planned("--precision=bf16")
