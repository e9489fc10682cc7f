"""The API on a whole node in memory, called in process or over a socket."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, cast

import attrs
import trio.testing
from quart_trio import QuartTrio
from quart_trio.testing import TrioClient

from acme_manager.common.config.model import Flags
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope, Token, encode_bearer_token, hash_secret
from acme_manager.server.http_server.app import ApiLimits
from acme_manager.server.http_server.forwarding.forward import ForwardingTimeouts, open_leader_forwarder
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.services.wiring import Services
from tests.fakes.site import build_site
from tests.support.tokens import with_inferred_provenance
from tests.unit.server.services.harness import Harness, open_harness

ADMIN = {"X-API-Key": "admin"}


@attrs.frozen(kw_only=True)
class Api:
    harness: Harness
    services: Services
    app: QuartTrio

    @property
    def client(self) -> TrioClient:
        return cast("TrioClient", self.app.test_client())

    def token(self, *scopes: Scope, username: str = "alice", **facts: Any) -> dict[str, str]:
        """Headers of a caller whose token has these scopes, or all of them."""
        id = f"t-{username}-{'-'.join(scopes)}".replace(":", "")
        token = Token(id=id, token_hash=hash_secret("s"), username=username, scope=scopes or COMBINABLE_SCOPES, **facts)
        self.harness.state.tokens.put(id, token if "provenance" in facts else with_inferred_provenance(token))
        return {"Authorization": f"Bearer {encode_bearer_token(id, 's')}"}

    async def settle(self) -> None:
        """Wait until all jobs have ended."""
        await trio.testing.wait_all_tasks_blocked()
        assert self.harness.jobs.running_keys() == []

    def served(self, name: str, **labels: str) -> float | None:
        """The value of one metric."""
        return self.services.registry.get_sample_value(name, labels)


def _replace_attribute(instance, path, value):
    """Return a copy of an attrs instance that has `value` at a dotted path."""
    name, _, remaining_path = path.partition(".")
    if remaining_path:
        value = _replace_attribute(getattr(instance, name), remaining_path, value)
    return attrs.evolve(instance, **{name: value})


@asynccontextmanager
async def open_api(
    settings: ApiLimits | None = None,
    *,
    replaced: Mapping[str, Any] | None = None,
    tls: ServerTlsManager | None = None,
    waits: ForwardingTimeouts | None = None,
    **options: Any,
) -> AsyncIterator[Api]:
    """Open the API on an in-memory node.

    `replaced` overrides services by path, such as `access.tokens`. `tls` configures the connections to other nodes.
    """
    async with open_harness(**options) as harness:
        services = harness.services
        for path, service in {"instance_id": "node-1", **(replaced or {})}.items():
            services = _replace_attribute(services, path, service)
        alert_context = attrs.evolve(
            services.monitoring.alerts.context,
            cluster=services.cluster,
            health=services.health.checker,
            node_status=services.activity.node_status,
        )
        services = _replace_attribute(services, "monitoring.alerts.context", alert_context)
        services = _replace_attribute(services, "monitoring.alerts.collector.context", alert_context)
        async with open_leader_forwarder(
            services.cluster, tls or ServerTlsManager(Flags()), lambda: waits or ForwardingTimeouts()
        ) as forwarder:
            app = build_site(services, settings or ApiLimits(), forwarder)
            yield Api(harness=harness, services=services, app=app)
