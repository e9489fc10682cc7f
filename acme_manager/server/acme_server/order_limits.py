"""Refuses the new orders of ACME clients that exceed a quota or a rate limit. See also renewal_loops.py."""

from __future__ import annotations

from acme_manager.common.errors import RateLimited
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.server.acme_server.orders import AcmeOrderTable
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.acme_server.records import AcmeOrderStatus
from acme_manager.server.services.wiring import Services

MAX_RATE_LIMIT_WAIT_SECONDS = 60.0  # an order that would wait longer is rejected
_MAX_OPEN_ORDERS_PER_ACCOUNT = 300
_MAX_OPEN_NAMES_PER_OWNER = 50_000  # every node holds the orders in memory, and a token can have thousands of accounts
_OPEN_STATUSES = (AcmeOrderStatus.READY, AcmeOrderStatus.PROCESSING)


def check_open_orders(orders: AcmeOrderTable, account_id: str) -> None:
    """Raise AcmeProblem if an account may open no further order."""
    open_orders = [order for order in orders.list_account_orders(account_id) if order.status in _OPEN_STATUSES]
    if len(open_orders) >= _MAX_OPEN_ORDERS_PER_ACCOUNT:
        raise AcmeProblem(
            "rateLimited",
            f"this account has reached the limit of {_MAX_OPEN_ORDERS_PER_ACCOUNT} open orders: finalize orders "
            "or let them expire, then try again",
            retry_after=600,
        )


def check_open_names(orders: AcmeOrderTable, owner: str, added_names: int) -> None:
    """Raise AcmeProblem if a new order would exceed the limit that all accounts of an owner share."""
    key_prefix = f"{owner}/"
    open_names = sum(
        len(order.names)
        for order in orders.records()
        if order.status in _OPEN_STATUSES and order.certificate.startswith(key_prefix)
    )
    if open_names + added_names > _MAX_OPEN_NAMES_PER_OWNER:
        raise AcmeProblem(
            "rateLimited",
            f"the owner '{owner}' has reached the limit of {_MAX_OPEN_NAMES_PER_OWNER} names in open orders: "
            "finalize orders or let them expire, then try again",
            retry_after=600,
        )


def check_server_rate_limit(
    services: Services, caller: Token, requested: Certificate, existing: Certificate | None
) -> None:
    """Raise AcmeProblem if this server's own rate limit would delay an order for too long."""
    fetched = existing is None or any(
        fetch.at >= existing.issued_at for fetch in services.activity.fetches.latest_fetches(existing.id)
    )
    try:
        services.features.client_orders.check_rate_limits(caller, requested, fetched=fetched)
    except RateLimited as error:
        if error.retry_after > MAX_RATE_LIMIT_WAIT_SECONDS:
            message = f"this server's own order limit is reached: {error}"
            raise AcmeProblem("rateLimited", message, retry_after=error.retry_after) from error


def check_ca_rate_limits(services: Services, issuer: str, order: PlannedOrder) -> None:
    """Raise AcmeProblem if a configured limit or the CA's retry time would delay an order for too long."""
    wait_seconds, reason = services.limits.budgets.enforced_delay(issuer, order)
    if wait_seconds > MAX_RATE_LIMIT_WAIT_SECONDS:
        raise AcmeProblem(
            "rateLimited",
            f"the order would exceed a rate limit of the CA '{issuer}', try again later: {reason}",
            retry_after=wait_seconds,
        )
