"""The label that says how far a target or an ACME client's setup is tested."""

from __future__ import annotations

from typing import Literal

import msgspec


class Labelled(msgspec.Struct, frozen=True, kw_only=True):
    """An entry that is `tested` with the real product, with a mock of its interface, or not at all.

    `tested_by` names the test or release check behind the label, as `path::function`.
    """

    tested: Literal["yes", "mock", "no"] = "no"
    tested_by: str = ""
