"""Revocation by serial number accepts the notations of the search, and does not guess the base of a number."""

from __future__ import annotations

from datetime import UTC, datetime
from unittest.mock import AsyncMock, MagicMock

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.text.search import parse_pasted_identifiers, parse_pasted_serial
from acme_manager.server.services.features.private_ca.administration import PrivateCaService, parse_serial

SERIAL = "3fa1b2c3d4e5f60718293a4b5c6d7e8f90a1b2c3"
PAIRS = bytes.fromhex(SERIAL).hex(" ")
DIGITS = "12" * 19


@pytest.mark.parametrize(
    "text", [f"serial={SERIAL}", f"Serial Number: {PAIRS}", f"\u200e{PAIRS}", f'"{SERIAL}"', str(int(SERIAL, 16))]
)
def test_revocation_search_and_bulk_operations_accept_the_same_notations(text):
    assert parse_serial(text, "serial") == int(SERIAL, 16)
    assert parse_pasted_serial(text) == SERIAL
    assert SERIAL in parse_pasted_identifiers(text)


@pytest.mark.parametrize("text", ["10", DIGITS, f"0x{DIGITS}"])
def test_digits_that_fit_a_serial_number_are_hexadecimal(text):
    assert parse_serial(text, "serial") == int(text, 16)


@pytest.mark.parametrize("text", ["", "00", "xyz", "f" * 41, f"SHA1 Fingerprint={SERIAL}"])
def test_other_texts_are_refused(text):
    with pytest.raises(InvalidRequest, match="up to 40 hex digits"):
        parse_serial(text, "serial")


def make_service_without_certificates(offline_revocations):
    signer = MagicMock()
    signer.certificate.not_valid_after_utc = datetime(2031, 1, 1, tzinfo=UTC)
    ca = AsyncMock()
    ca.read_published.return_value = MagicMock(crl_signers=[signer], offline_revocations=offline_revocations)
    service = MagicMock(_find_certificate_by_serial=AsyncMock(return_value=None))
    service.configure_mock(**{"_deps.clock.now.return_value": datetime(2030, 1, 1, tzinfo=UTC)})
    service.get.return_value = ca
    return service, ca


@pytest.mark.parametrize(("serial", "force"), [("02", True), ("ff" * 16, True), (SERIAL, False)])
async def test_serial_that_may_be_an_offline_roots_is_referred_to_the_roots_tool(serial, force):
    service, ca = make_service_without_certificates({"root": frozenset()})
    with pytest.raises(InvalidRequest, match=r"own tool.*storage ca-import"):
        await PrivateCaService.revoke_serial(service, "private", serial, force=force)
    ca.revoker.revoke_serials.assert_not_called()


@pytest.mark.parametrize("force", [False, True])
async def test_unknown_number_that_may_be_decimal_is_not_revoked(force):
    service, ca = make_service_without_certificates({})
    with pytest.raises(InvalidRequest, match=f"{int(DIGITS):#x} if the number is decimal, or 0x{DIGITS} if"):
        await PrivateCaService.revoke_serial(service, "private", DIGITS, force=force)
    ca.revoker.revoke_serials.assert_not_called()


async def test_retirement_of_an_offline_root_warns_about_the_roots_own_certificates():
    root = MagicMock(fingerprint="ab")
    service, ca = make_service_without_certificates({root.certificate: frozenset()})
    ca.read_published.return_value.authorities = [root]
    impact = MagicMock()
    service.configure_mock(_find_root_usage=AsyncMock(return_value=([], [])), _impact=impact)
    await PrivateCaService.analyze_retirement(service, "private", "ab")
    [warning] = impact.summarize.call_args.kwargs["records"]
    assert "with its own tool" in warning.sentence
