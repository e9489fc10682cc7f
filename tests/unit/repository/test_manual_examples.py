"""The runner of the manual's examples notices output and exit statuses that differ from the page."""

import pytest

from scripts.support.markdown_pages import Block
from tests.support.manual import output_matches, run_blocks


def block(language, text):
    return Block("page.md", "Heading", language, "dev", text)


@pytest.mark.parametrize(
    ("documented", "actual", "matches"),
    [
        ("a\nb\n", "a  \r\nb", True),
        ("a\n", "a\nb\n", False),
        ("", "a\n", False),
        ("a.c\n", "abc\n", False),
        ("serial=...\n", "serial=01\n", True),
        ("a\n  ...\nd\n", "a\nb\nc\nd\n", True),
        ("a\n...\nd\n", "a\nd\n", True),
        ("a\n...\nd\n", "a\nb\n", False),
    ],
)
def test_output_is_compared_literally_except_for_ellipses(documented, actual, matches):
    assert output_matches(documented, actual) == matches


async def test_blocks_share_a_shell_and_commands_span_lines(tmp_path):
    console = "$ echo $NAME \\\n  team\nshop team\n$ echo refused >&2; false\nrefused\n"
    await run_blocks([block("bash", "NAME=shop\n"), block("console", console)], tmp_path, {})


@pytest.mark.parametrize(
    ("language", "text", "message"),
    [
        ("console", "$ echo a\nb\n", "the page shows:\nb\n--- the output is:\na"),
        ("console", "$ false\n...\n", "exited with status 1"),
        ("bash", "false\ntrue\n", "failed: false"),
    ],
)
async def test_a_difference_is_reported(tmp_path, language, text, message):
    with pytest.raises(AssertionError, match=message):
        await run_blocks([block(language, text)], tmp_path, {})
