"""Keeps metric samples in blocks, so that a scrape renders and compresses only the blocks that have changed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Generic, TypeVar

import attrs

from acme_manager.common.util.gzip_parts import ReusedPart

T = TypeVar("T")

_SAMPLES_PER_BLOCK = 200


@attrs.define(eq=False)
class _Block(Generic[T]):
    """Some samples, and their text unless a sample has changed. `period` is the period in which it was rendered."""

    samples: dict[str, T] = attrs.field(factory=dict)
    text: ReusedPart | None = None
    period: float = 0.0


class SampleBlocks(Generic[T]):
    """The samples of one metric, by key."""

    def __init__(self) -> None:
        self._blocks: list[_Block[T]] = []
        self._blocks_by_key: dict[str, _Block[T]] = {}

    def __len__(self) -> int:
        return len(self._blocks_by_key)

    def __iter__(self) -> Iterator[T]:
        for block in self._blocks:
            yield from block.samples.values()

    def get(self, key: str) -> T | None:
        """Return the sample with a key, if there is one."""
        block = self._blocks_by_key.get(key)
        return None if block is None else block.samples[key]

    def put(self, key: str, sample: T | None) -> None:
        """Add or replace a sample. None removes the sample."""
        if sample == self.get(key):
            return
        block = self._blocks_by_key.get(key) or self._find_block_with_room()
        block.text = None
        if sample is None:
            del block.samples[key]
            del self._blocks_by_key[key]
        else:
            block.samples[key] = sample
            self._blocks_by_key[key] = block

    def render(self, format_samples: Callable[[Iterable[T]], bytes], period: float | None = None) -> list[bytes]:
        """Return the text of each block. Has no checkpoint, or a sample that changes its block could occur twice.

        If the text depends on the time, `period` is the current time divided by the maximum age of the text. The blocks
        expire at evenly spread times within a period, so that each scrape renders only its share.
        """
        texts = list[bytes]()
        for position, block in enumerate(self._blocks):
            block_period = 0.0 if period is None else (period + position / len(self._blocks)) // 1
            if block.text is None or block.period != block_period:
                block.text = ReusedPart(format_samples(block.samples.values()))
                block.period = block_period
            texts.append(block.text)
        return texts

    def _find_block_with_room(self) -> _Block[T]:
        for block in reversed(self._blocks):
            if len(block.samples) < _SAMPLES_PER_BLOCK:
                return block
        self._blocks.append(_Block())
        return self._blocks[-1]
