"""Collects the validation errors of several checks, so that all are reported at once."""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from acme_manager.common.errors import InvalidRequest, ValidationError, raise_validation_errors

P = ParamSpec("P")
R = TypeVar("R")


class ValidationErrorCollector(list[ValidationError]):
    """Runs checks and collects their validation errors."""

    def add_error(self, field: str, message: str) -> None:
        """Add a validation error for a field."""
        self.append(ValidationError(field, message))

    def run_and_collect(self, check: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R | None:
        """Run a check and return its result. If it raises InvalidRequest, collect the errors and return None."""
        try:
            return check(*args, **kwargs)
        except InvalidRequest as error:
            self.extend(error.validation_errors)
            return None

    def has_error_for(self, field: str) -> bool:
        """Return True if a field has a validation error."""
        return any(error.where == field for error in self)

    def raise_if_any(self) -> None:
        """Raise InvalidRequest with all collected errors, if there are any."""
        raise_validation_errors(self)
