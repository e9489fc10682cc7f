"""Collects the validation errors of several checks, so that all are reported at once."""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from acme_manager.errors import Complaint, InvalidRequest, raise_if_any

P = ParamSpec("P")
R = TypeVar("R")


class Complaints(list[Complaint]):
    """Runs checks and collects their complaints."""

    def add(self, where: str, message: str) -> None:
        """Add a complaint."""
        self.append(Complaint(where, message))

    def collect(self, check: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R | None:
        """Run a check, and return its result unless it has complaints."""
        try:
            return check(*args, **kwargs)
        except InvalidRequest as error:
            self.extend(error.complaints)
            return None

    def about(self, where: str) -> bool:
        """Return whether there is a complaint about a field."""
        return any(one.where == where for one in self)

    def raise_if_any(self) -> None:
        """Raise InvalidRequest with all complaints, if there are any."""
        raise_if_any(self)
