from __future__ import annotations

import itertools
import random
from datetime import UTC, datetime, timedelta
from pathlib import Path

import attrs
import msgspec
import pytest

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.storage.errors import VaultResponseError
from acme_manager.common.storage.login import LoginRejection, VaultCredentialCache, compute_next_login_time

CONFIG = VaultConfig(url="https://v", role_id="r", secret_id="gone", secret_engine="e", certificate_prefix="c")
INVALID = VaultResponseError(400, ["invalid role or secret ID"], {})
DENIED = VaultResponseError(403, ["permission denied"], {})
NOON = datetime(2026, 7, 1, 12, tzinfo=UTC)


def minute(number: float) -> datetime:
    return NOON + timedelta(minutes=number)


@pytest.mark.parametrize(("refused", "again"), [(0, 60), (0.1, 60), (30, 60), (30.1, 120), (59.9, 120), (60, 120)])
def test_refused_credentials_are_tried_again_on_the_hour(refused: float, again: float) -> None:
    assert compute_next_login_time(minute(refused)) == minute(again)


def test_rejection_applies_to_same_credentials_until_next_attempt() -> None:
    cache = VaultCredentialCache()
    rejection = cache.record_rejection(CONFIG, INVALID, 1000.0, minute(10))
    assert rejection.until == 1000.0 + 50 * 60
    assert "invalid role or secret ID" in rejection.reason
    assert rejection.reason.endswith("tried again at 13:00 UTC, or as soon as they change")
    assert "gone" not in rejection.reason
    assert cache.get_active_rejection(CONFIG, rejection.until - 1) == rejection
    assert cache.get_active_rejection(attrs.evolve(CONFIG, retry_max=7), rejection.until - 1) == rejection
    assert cache.get_active_rejection(attrs.evolve(CONFIG, secret_id="new"), rejection.until - 1) is None
    assert cache.get_active_rejection(CONFIG, rejection.until) is None


def test_uncounted_rejection_is_retried_soon_unless_credentials_were_invalid() -> None:
    cache = VaultCredentialCache()
    rejection = cache.record_rejection(CONFIG, DENIED, 0.0, minute(0))
    assert rejection.until == 60
    assert "may have locked the role ID" in rejection.reason
    assert cache.record_rejection(CONFIG, INVALID, 60.0, minute(1)).until == 3600
    assert cache.record_rejection(CONFIG, DENIED, 3600.0, minute(60)).until == 7200
    cache.clear_rejection(CONFIG)
    for error in (DENIED, VaultResponseError(400, ["source address unauthorized by CIDR restrictions"], {})):
        assert cache.record_rejection(CONFIG, error, 7200.0, minute(120)).until == 7260


def test_counted_rejection_is_persisted_without_the_secret(tmp_path: Path) -> None:
    file = tmp_path / "new folder" / "refused.json"

    def after_restart(config: VaultConfig, at: float) -> LoginRejection | None:
        cache = VaultCredentialCache(file)
        cache.load_saved_rejection(config, 0.0, minute(at))
        return cache.get_active_rejection(config, 0.0)

    other = attrs.evolve(CONFIG, secret_id="right")
    first = VaultCredentialCache(file)
    first.record_rejection(CONFIG, DENIED, 500.0, minute(0))
    assert not file.exists()
    rejection = first.record_rejection(CONFIG, INVALID, 500.0, minute(1))
    assert "after a reload" in rejection.reason
    for secret in (CONFIG.secret_id, CONFIG.role_id):
        assert secret not in msgspec.json.decode(file.read_bytes()).values()
    assert "gone" not in file.read_text()
    assert file.stat().st_mode & 0o077 == 0
    assert after_restart(CONFIG, 11) == LoginRejection(rejection.reason, 49 * 60, counted=True)
    assert after_restart(other, 11) is None
    assert after_restart(CONFIG, 60) is None
    assert after_restart(CONFIG, 0) is None, "the clock was ahead"
    first.clear_rejection(CONFIG)
    assert after_restart(CONFIG, 11) is None
    file.write_text("{}")
    assert after_restart(CONFIG, 11) is None


def test_three_nodes_with_wrong_credentials_never_lock_the_role_id_they_share() -> None:
    """Vault locks a role ID at the fifth failed login. The count resets after 15 minutes without a failure."""
    rng = random.Random(7)
    for _ in range(300):
        times: list[datetime] = []
        for start in (rng.uniform(0, 180) for _ in range(3)):
            attempt = minute(start)
            while attempt < minute(600):
                times.append(attempt)
                attempt = compute_next_login_time(attempt + timedelta(seconds=rng.uniform(0, 1)))
        count = 1
        for before, after in itertools.pairwise(sorted(times)):
            count = count + 1 if after - before <= timedelta(minutes=15) else 1
            assert count < 5


@pytest.mark.parametrize(
    ("changes", "error", "remedy"),
    [
        ({"namespace": "team1"}, INVALID, r"the namespace \(team1, read at each start\)"),
        ({}, INVALID, r"the namespace \(none, read at each start\)"),
        ({"secret_id": "hvs.CAES"}, INVALID, "set secret_id_response_wrapping_path"),
        (
            {"secret_id_response_wrapping_path": "auth/approle/role/r/secret-id"},
            VaultResponseError(400, ["wrapping token is not valid or does not exist"], {}),
            "put a new one in secret_id",
        ),
        ({"mount_path": "/else/"}, DENIED, "auth/else/login: 403.*check mount_path"),
    ],
)
def test_a_refusal_names_the_likely_cause(changes: dict[str, str], error: VaultResponseError, remedy: str) -> None:
    config = attrs.evolve(CONFIG, **changes)
    with pytest.raises(ValueError, match=remedy):
        raise ValueError(VaultCredentialCache().record_rejection(config, error, 0.0, NOON).reason)
