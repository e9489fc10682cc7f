"""The rule that chooses between two different versions of an entry: the stored version, and the nodes' copy.

The rule is two tables, and reads no state. Storage wins unless there is a reason why the copy is ahead.
A missing entry is a version too, so choosing a missing version deletes the entry.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from acme_manager.common.storage.keys import OnRestore


class Content(enum.Enum):
    """What an entry is."""

    DECISION = "is stored before the nodes get a copy"
    PUBLISHED_DECISION = "may reach the nodes before storage"
    OBSERVATION = "normally reaches the nodes before storage"
    FACT = "stays true, whichever side has the fact"
    EXPIRED_FACT = "is a fact whose copy has outlived its retention"


class Situation(enum.Enum):
    """What the leader knows about the difference. If several situations apply, the first counts.

    UNSAVED precedes ROLLED_BACK, because a rollback can't have undone a change that storage never had.
    ROLLED_BACK precedes DELETED, because a rollback also removes entries that nobody has deleted.
    """

    UNSAVED = "this node has yet to store the copy"
    ROLLED_BACK = "storage has gone back in time"
    DELETED = "storage lacks the entry, and an earlier leader may have deleted the entry"
    NEVER_STORED = "storage lacks the entry, and nothing points to a deletion"
    DIVERGED = "storage has the entry; either gossip or a write of an earlier leader was lost"


class Choice(enum.Enum):
    """The valid version."""

    STORED = "the stored version"
    REVIEWED = "the stored version, which the review of the restore lists"
    COPY = "the nodes' copy"
    MERGED = "the result of the kind's merge function; without such a function, the stored version"


_CHOICES: Mapping[Content, Mapping[Situation, Choice]] = {
    Content.DECISION: {
        Situation.UNSAVED: Choice.COPY,
        Situation.ROLLED_BACK: Choice.STORED,
        Situation.DELETED: Choice.STORED,
        Situation.NEVER_STORED: Choice.STORED,
        Situation.DIVERGED: Choice.STORED,
    },
    Content.PUBLISHED_DECISION: {
        Situation.UNSAVED: Choice.COPY,
        Situation.ROLLED_BACK: Choice.STORED,
        Situation.DELETED: Choice.STORED,
        Situation.NEVER_STORED: Choice.COPY,
        Situation.DIVERGED: Choice.MERGED,
    },
    Content.OBSERVATION: {
        Situation.UNSAVED: Choice.COPY,
        Situation.ROLLED_BACK: Choice.MERGED,  # a rollback doesn't undo what was observed
        Situation.DELETED: Choice.STORED,
        Situation.NEVER_STORED: Choice.COPY,
        Situation.DIVERGED: Choice.MERGED,
    },
    Content.FACT: dict.fromkeys(Situation, Choice.MERGED),
    Content.EXPIRED_FACT: dict.fromkeys(Situation, Choice.STORED),  # a merge would undo the cleanup
}

# These restore rules take precedence in the situation ROLLED_BACK, so that no rollback undoes a change silently.
# The keys are the kind's rule, and whether the copy is reliable.
_ROLLBACK_CHOICES: Mapping[tuple[OnRestore, bool], Choice] = {
    (OnRestore.KEEP, True): Choice.COPY,
    (OnRestore.KEEP, False): Choice.REVIEWED,
    (OnRestore.REVIEW, True): Choice.REVIEWED,
    (OnRestore.REVIEW, False): Choice.REVIEWED,
}


def choose_version(content: Content, situation: Situation, rule: OnRestore, *, is_copy_reliable: bool) -> Choice:
    """Return which version is valid.

    A reliable copy has the latest revision. A missing copy is reliable only if the whole collection was loaded.
    """
    choice = _CHOICES[content][situation]
    if situation is Situation.ROLLED_BACK:
        return _ROLLBACK_CHOICES.get((rule, is_copy_reliable), choice)
    return choice
