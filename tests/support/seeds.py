"""Divides the seeds of a randomized test among the default selection, CI and long runs."""

from __future__ import annotations

import pytest


def split_seeds(seeds: range, *, in_ci: int) -> list[object]:
    """Return parameters: the first seed runs by default, the first `in_ci` seeds in CI, and all with `--long`."""
    return [
        pytest.param(seeds[0], marks=pytest.mark.guarantee),
        *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in seeds[1:in_ci]),
        *(pytest.param(seed, marks=pytest.mark.long) for seed in seeds[in_ci:]),
    ]
