"""What `help` and an editor show."""

import ast
import inspect
import re
import textwrap

import pytest

import amends
from tools import draw_docstrings


def test_example_of_the_package_runs(terminal, no_inference):
    example = amends.__doc__.partition("`barrier`.\n")[2].partition("Most programs need")[0]
    terminal.write("example.py", textwrap.dedent(example))
    assert terminal.run("python example.py") == "not sold: CARD_DECLINED\n"
    no_inference.check("example.py")


def test_package_lists_a_few_existing_names():
    table = amends.__doc__.partition("only these names:\n\n")[2].partition("\n\n")[0]
    rows = re.findall(r"^    (\w.*?)(?:  |$)", table, re.MULTILINE)
    names = {name for row in rows for name in row.split(", ")}
    assert len(names) == 13
    assert names - set(amends.__all__) == {"amends.http.send"}


@pytest.mark.parametrize("path", draw_docstrings.COPIES)
def test_blocking_classes_have_the_text_of_the_async_ones(path):
    source = (draw_docstrings.SDK / path).read_text("utf-8")
    assert draw_docstrings.regenerate(path) == source, "run tools/draw_docstrings.py"
    blocking = {name: doc for name, _, doc in draw_docstrings.members(source) if name.startswith("Sync")}
    assert blocking
    assert [name for name, doc in blocking.items() if re.search(r"^.See |\bawait |async with", ast.unparse(doc))] == []


def test_help_of_a_blocking_method_has_its_arguments():
    assert "saga_id: A UUID" in inspect.getdoc(amends.SyncSagaClient.start)
    assert "    with client.open(" in inspect.getdoc(amends.SyncSagaClient.open)
