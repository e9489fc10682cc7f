from __future__ import annotations

import re
from collections.abc import Mapping

import attrs
import pytest

from acme_manager.agent.flags import AgentFlags
from acme_manager.common.cli.goflags import (
    UsageError,
    format_flags_help,
    parse_flags,
    parse_flags_or_exit,
    split_arguments_and_flags,
)
from acme_manager.common.config.flag_types import Flag, FlagValue, flag, flag_group, list_declared_flags
from acme_manager.common.config.flags import Flags

GROUP = (
    Flag(name="g.seed", default=(), help="Seeds."),
    Flag(name="g.wait", default=0.2, help="Wait."),
)


@attrs.frozen(kw_only=True)
class Example:
    name: str = flag("name", "", "A name.")
    count: int = flag("count", 3, "A count.", low=1, high=20)
    every: float = flag("every", 1800.0, "A period.", low=0.001)
    on: bool = flag("on", False, "A switch.")
    kept: bool = flag("kept", True, "Another switch.", common=False)
    group: Mapping[str, FlagValue] = flag_group("g.", GROUP)


FLAGS = list_declared_flags(Example)


def read(*arguments: str) -> Example:
    return parse_flags_or_exit(Example, "example", arguments)


@pytest.mark.parametrize(
    "arguments",
    [["-name", "x"], ["--name", "x"], ["-name=x"], ["--name=x"], ["-name=y", "-name=x"], ["-name", "x", "--"]],
)
def test_a_value_follows_after_an_equals_sign_or_as_the_next_word(arguments: list[str]) -> None:
    assert parse_flags(FLAGS, arguments) == {"name": "x"}


@pytest.mark.parametrize("value", ["-x", "--", "-", "a=b", "=", ""])
def test_the_next_word_is_the_value_whatever_it_looks_like(value: str) -> None:
    assert parse_flags(FLAGS, ["-name", value, "-on"]) == {"name": value, "on": True}


@pytest.mark.parametrize("word", ["1", "t", "T", "true", "TRUE", "True"])
def test_a_boolean_may_be_set_after_an_equals_sign(word: str) -> None:
    assert parse_flags(FLAGS, [f"-on={word}"]) == {"on": True}


@pytest.mark.parametrize("word", ["0", "f", "F", "false", "FALSE", "False"])
def test_a_boolean_may_be_unset_after_an_equals_sign(word: str) -> None:
    assert parse_flags(FLAGS, [f"-kept={word}"]) == {"kept": False}


@pytest.mark.parametrize(
    ("text", "value"), [("10", 10), ("0x0a", 10), ("0o12", 10), ("012", 10), ("0b1_0", 2), ("1_0", 10), ("+5", 5)]
)
def test_integers_have_their_base_from_their_prefix(text: str, value: int) -> None:
    assert parse_flags(FLAGS, ["-count", text]) == {"count": value}


def test_a_repeatable_flag_collects_its_values() -> None:
    assert read("-g.seed", "a", "-on", "-g.seed=b").group == {"seed": ("a", "b"), "wait": 0.2}


def test_omitted_flags_have_their_defaults() -> None:
    assert read() == Example()
    assert Example().group == {"seed": (), "wait": 0.2}


LEFT_OVER = "a flag starts with '--' and takes at most one value"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["-nmae=x"], "flag provided but not defined: --nmae, did you mean --name?"),
        (["-zzz"], "flag provided but not defined: --zzz; --help-all lists all flags"),
        (["-name"], "flag needs an argument: --name, write --name=… (string)"),
        (["---name"], "bad flag syntax: ---name; write --name or --name=value"),
        (["-=x"], "bad flag syntax: -=x; write --name or --name=value"),
        (["-on=yes"], 'invalid boolean value "yes" for flag --on: must be true or false'),
        (["-count=ten"], 'invalid value "ten" for flag --count: must be a whole number'),
        (["-count="], 'invalid value "" for flag --count: must be a whole number'),
        (["-count= 1"], 'invalid value " 1" for flag --count: must be a whole number'),
        (["-count=\u0661"], 'invalid value "\u0661" for flag --count: must be a whole number'),
        (["-count=9223372036854775808"], 'invalid value "9223372036854775808" for flag --count: is out of range'),
        (["-count=0"], 'invalid value "0" for flag --count: must be between 1 and 20'),
        (["-every=5"], "invalid value \"5\" for flag --every: '5' has no unit: use 5s for seconds or 5m for minutes"),
        (["-every=0"], 'invalid value "0" for flag --every: must be at least 1ms'),
        (["-on", "true", "-name=x"], "unexpected argument 'true': write --on=true"),
        (["-name", "x", "y"], f"unexpected argument 'y': {LEFT_OVER}"),
        (["-", "-on"], f"unexpected argument '-': {LEFT_OVER}"),
        (["--", "x"], f"unexpected argument 'x': {LEFT_OVER}"),
    ],
)
def test_invalid_command_line_error_shows_the_correct_usage(arguments: list[str], message: str) -> None:
    with pytest.raises(UsageError, match=f"^{re.escape(message)}$"):
        parse_flags(FLAGS, arguments)


def test_empty_value_of_an_action_flag_does_not_start_the_service() -> None:
    action_flags = [
        declared
        for declared in (*list_declared_flags(Flags), *list_declared_flags(AgentFlags))
        if declared.help.count("then exit")
    ]
    for action_flag in action_flags:
        with pytest.raises(UsageError, match="must"):
            parse_flags(action_flags, [f"-{action_flag.name}="])


def test_a_wrong_command_line_exits_with_status_2_and_one_line_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        read("-on", "true")
    assert ended.value.code == 2
    assert capsys.readouterr() == ("", "example: unexpected argument 'true': write --on=true\n")


@pytest.mark.parametrize(
    ("words", "arguments", "flags"),
    [
        ("a -name b c", "a c", "-name b"),
        ("--name=a b -on c", "b c", "--name=a -on"),
        ("-name -on a", "a", "-name -on"),
        ("-on true a", "a", "-on true"),
        ("-name -- a", "a", "-name --"),
        ("a -- -on", "a -on", "--"),
    ],
)
def test_arguments_and_flags_may_be_mixed(words, arguments, flags):
    assert split_arguments_and_flags(Example, words.split()) == (arguments.split(), flags.split())


def test_flag_help_has_type_and_default():
    assert format_flags_help(FLAGS) == (
        '  --count int\n\tA count. (default "3")\n'
        '  --every duration\n\tA period. (default "30m")\n'
        "  --g.seed string\n\tSeeds.\n"
        '  --g.wait duration\n\tWait. (default "200ms")\n'
        '  --kept\n\tAnother switch. (default "true")\n'
        "  --name string\n\tA name.\n"
        "  --on\n\tA switch.\n"
    )
