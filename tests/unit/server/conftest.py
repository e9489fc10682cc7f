"""Fixtures of the server's unit tests."""

import itertools
from collections.abc import Callable, Sequence
from typing import Any

import pytest


@pytest.fixture
def take_turns(pytestconfig: pytest.Config) -> Callable[[Sequence[Any]], Sequence[Any]]:
    """A function that selects the next of some inputs at each call, or all inputs in a long run.

    The routes share the code that parses forms and parameters, so most combinations of route and input are redundant.
    All calls share one counter, so the number of calls per route must have no common factor with the number of inputs.
    """
    turns = itertools.count()

    def select_inputs(inputs: Sequence[Any]) -> Sequence[Any]:
        if pytestconfig.getoption("--long"):
            return inputs
        return [inputs[next(turns) % len(inputs)]]

    return select_inputs
