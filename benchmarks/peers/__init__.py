"""The order saga on other engines. These modules run in the environment of requirements/bench.txt."""
