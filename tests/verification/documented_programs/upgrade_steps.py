"""Checks that `upgrade.patch` holds only upgrade steps.

The patch may edit the code of examples, and the programs that a test holds as text. It may edit no test, assertion or
shown output. Each hunk's header ends with words from the changelog that name its step, as in
`@@ -7,3 +7,3 @@ Declare the guarantee of a gRPC method`.
"""

import re

from tests.support.docs.pages import BLOCK

EXAMPLES = re.compile(r"README\.md|docs/.+\.md|participants/.+")
PROGRAM = re.compile(r'^[A-Z_]+ = """\n(import|from) .*?^"""$', re.MULTILINE | re.DOTALL)
HUNK_HEADER = re.compile(r"^@@ [^@]+ @@(.*)$", re.MULTILINE)
ASSERTION = re.compile(r"^[+-].*\b(assert|pytest)\b.*$", re.MULTILINE)
OUTPUT_LANGUAGES = {"console", "text"}


def hunk_problems(patch, changelog):
    """Yield each hunk that names no step of the changelog's first section, and each edit of an assertion."""
    newest_section = " ".join(changelog.split("\n## ")[1].split())

    for header in HUNK_HEADER.finditer(patch):
        step = header[1].strip()
        if len(step.split()) < 3:
            yield f"the hunk `{header[0]}` must end with three or more words from its upgrade step in the changelog"
        elif step not in newest_section:
            yield f"the first section of the changelog lacks the upgrade step '{step}'"

    for line in ASSERTION.finditer(patch):
        yield f"an upgrade step may not edit a test's assertion or marker: {line[0]}"


def file_problems(path, before, after):
    """Yield why an upgrade step may not make this edit of a file."""
    if not EXAMPLES.fullmatch(path) and PROGRAM.sub("", before) != PROGRAM.sub("", after):
        yield f"an upgrade step may edit only examples, and {path} is none"
    elif shown_output(before) != shown_output(after):
        yield f"an upgrade step may not edit the output that {path} shows"


def shown_output(page):
    blocks = [text for _, language, text in BLOCK.findall(page) if language in OUTPUT_LANGUAGES]
    return [line for text in blocks for line in text.splitlines() if not line.startswith("$ ")]
