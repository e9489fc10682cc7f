"""The steps that a seed deals: the agent's commands, their kills, and a user's changes to the site files."""

from __future__ import annotations

import enum
from random import Random

import attrs

from tests.integration.commands.sites import SITES


class Action(enum.Enum):
    INSTALL = enum.auto()
    INSTALL_WITH_REPLACE = enum.auto()
    MIGRATE = enum.auto()
    STOP_OLD_CLIENT = enum.auto()
    CHANGE_SERVICE = enum.auto()
    REMOVE_SERVICE = enum.auto()
    RETRY = enum.auto()
    UNDO = enum.auto()
    UNDO_ALL = enum.auto()
    RENEW = enum.auto()
    RENAME_FILE = enum.auto()
    COPY_FILE = enum.auto()
    EDIT_FILE = enum.auto()
    RESTORE_FILE = enum.auto()


# About the number of effects that each command has. A command with fewer effects than its kill point just finishes.
_KILL_POINT_LIMITS = {
    Action.INSTALL: 38,
    Action.INSTALL_WITH_REPLACE: 38,
    Action.MIGRATE: 55,
    Action.STOP_OLD_CLIENT: 10,
    Action.CHANGE_SERVICE: 15,
    Action.REMOVE_SERVICE: 22,
    Action.RETRY: 20,
    Action.UNDO: 20,
    Action.UNDO_ALL: 25,
}
_SETUPS = (Action.INSTALL, Action.INSTALL_WITH_REPLACE, Action.MIGRATE)
_KILL_PROBABILITY = 0.4
_RETRY_PROBABILITY = 0.5  # after a killed setup


@attrs.frozen
class Step:
    """An action for some of the `SITES`. `key_type` is that of an install command's certificate."""

    action: Action
    sites: tuple[str, ...] = ("blog",)
    key_type: str = "ec256"
    kill_point: int | None = None

    def __str__(self) -> str:
        kill = "" if self.kill_point is None else f", kill_point={self.kill_point}"
        return f"Step({self.action}, {self.sites}, {self.key_type!r}{kill})"


def deal_steps(seed: int) -> list[Step]:
    """Return every action, in random order. A setup comes first, and follows the undo of everything."""
    rng = Random(seed)
    actions = rng.sample(list(Action), len(Action))
    actions.insert(actions.index(Action.UNDO_ALL) + 1, rng.choice(_SETUPS))
    steps = [Step(rng.choice(_SETUPS), ("blog", "shop"))]
    for action in actions:
        sites = tuple(rng.sample(list(SITES), rng.choice([1, 2])))
        is_killed = action in _KILL_POINT_LIMITS and rng.random() < _KILL_PROBABILITY
        kill_point = rng.randrange(_KILL_POINT_LIMITS[action]) if is_killed else None
        steps.append(Step(action, sites, rng.choice(["ec256", "rsa2048"]), kill_point))
        if is_killed and action in _SETUPS and rng.random() < _RETRY_PROBABILITY:
            steps.append(Step(Action.RETRY))
    return steps
