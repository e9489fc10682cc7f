"""http-01 responses in external stores: nginx serves them, and Pebble validates them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from acme_manager.common.config.http_stores import HttpStoreConfig, MemcachedConfig, S3Config, WebrootConfig
from acme_manager.domain.certificates.keys import leaf_matches_csr_key
from acme_manager.server.services.issuers.solvers import build_store_solver
from tests.integration.issuance.helpers import SystemClock, issue, make_request, opened
from tests.support.servers.challtestsrv import challtestsrv
from tests.support.servers.memcached import memcached
from tests.support.servers.nginx import nginx
from tests.support.servers.pebble import pebble
from tests.support.servers.s3 import BUCKET, s3

LOCATION = "location /.well-known/acme-challenge/"


@pytest.fixture
def root() -> Iterator[Path]:
    """A document root that nginx's worker can read as nobody: each start of pytest closes the parents of `tmp_path`."""
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)
        assert [path for path in Path(folder).rglob("*") if path.is_file()] == []


async def test_pebble_validates_responses_from_webroot_memcached_and_s3(tmp_path: Path, root: Path) -> None:
    async with challtestsrv(tmp_path) as challenge_server, memcached(tmp_path) as cache, s3(tmp_path) as bucket:
        servers = {
            "file.example.test": f"root {root};",
            "cache.example.test": f"{LOCATION} {{ set $memcached_key $uri; memcached_pass 127.0.0.1:{cache.port}; }}",
            "bucket.example.test": f"{LOCATION} {{ proxy_pass {bucket.url}/{BUCKET}/www$uri; }}",
        }
        async with (
            nginx(tmp_path, servers) as http_port,
            pebble(tmp_path, dns=challenge_server.dns, http_port=http_port, chain_length=1) as ca,
            opened(ca.directory, None, ca=ca.ca_pem) as issuer,
        ):
            stores: dict[str, tuple[str, HttpStoreConfig]] = {
                "file.example.test": ("webroot", WebrootConfig(roots=(root,))),
                "cache.example.test": ("memcached", MemcachedConfig(servers=(cache.server, ("127.0.0.1", 1)))),
                "bucket.example.test": ("s3", S3Config(bucket=BUCKET, endpoint=bucket.url, prefix="www")),
            }
            for host, (name, config) in stores.items():
                request = make_request(host)
                solver = build_store_solver(name, config, bucket.environ, SystemClock())
                assert leaf_matches_csr_key((await issue(issuer, request, solver)).chain, request.csr)
