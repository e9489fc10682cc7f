from __future__ import annotations

import pytest

from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.common.storage.errors import (
    RequiredPermission,
    VaultNoResponseError,
    VaultResponseError,
    build_record_too_large_error,
    compute_retry_delay,
    is_transient_error,
    translate_vault_error,
)

PERMISSION = RequiredPermission("list", "secret/metadata/certificates")


@pytest.mark.parametrize(
    ("status", "transient"),
    [(400, False), (403, False), (404, False), (412, True), (429, True), (500, True), (501, False), (503, True)],
)
def test_transient_statuses_are_recognized(status: int, transient: bool) -> None:
    assert is_transient_error(VaultResponseError(status, [], {})) is transient


def test_engine_upgrade_is_transient() -> None:
    message = "Upgrading from non-versioned to versioned data. This backend will be unavailable for a brief period"
    assert is_transient_error(VaultResponseError(400, [message], {}))


def test_dr_secondary_error_is_transient() -> None:
    assert is_transient_error(VaultResponseError(400, ["path disabled in replication DR secondary mode"], {}))


def test_missing_response_is_transient() -> None:
    assert is_transient_error(VaultNoResponseError("gone"))


def test_only_the_log_names_the_server_that_does_not_answer() -> None:
    error = VaultNoResponseError("can't be reached (Connection refused)", "vault.internal:8200")
    assert str(error) == "vault.internal:8200 can't be reached (Connection refused)"
    assert (
        str(translate_vault_error(error, PERMISSION))
        == "Vault is unavailable: it can't be reached (Connection refused)"
    )


def test_retry_after_only_lengthens_delay_up_to_limit() -> None:
    assert compute_retry_delay(VaultNoResponseError("gone"), 2.0) == 2.0
    assert compute_retry_delay(VaultResponseError(429, [], {}), 2.0) == 2.0
    assert compute_retry_delay(VaultResponseError(429, [], {}, retry_after=7), 2.0) == 7.0
    assert compute_retry_delay(VaultResponseError(429, [], {}, retry_after=99999), 2.0) == 30.0
    assert compute_retry_delay(VaultResponseError(429, [], {}, retry_after=0), 2.0) == 2.0


def test_only_a_mismatch_of_check_and_set_is_a_stale_version() -> None:
    assert VaultResponseError(
        400, ["check-and-set parameter did not match the current version"], {}
    ).is_version_conflict
    assert not VaultResponseError(400, ["check-and-set parameter required for this call"], {}).is_version_conflict
    assert not VaultResponseError(
        500, ["check-and-set parameter did not match the current version"], {}
    ).is_version_conflict


def test_a_404_with_a_reason_is_not_a_missing_secret() -> None:
    assert VaultResponseError(404, [], {}).is_secret_missing
    assert not VaultResponseError(404, ["no handler for route"], {}).is_secret_missing


def test_a_denial_names_capability_path_and_remedy() -> None:
    error = translate_vault_error(VaultResponseError(403, ["permission denied"], {}), PERMISSION)
    assert isinstance(error, StorageDenied)
    assert "list on secret/metadata/certificates" in str(error)
    assert "config/vault-policy.hcl" in str(error)


def test_a_sealed_vault_is_called_sealed() -> None:
    error = translate_vault_error(VaultResponseError(503, ["Vault is sealed"], {}), PERMISSION)
    assert isinstance(error, StorageUnavailable)
    assert "sealed" in str(error)


@pytest.mark.parametrize("message", ["internal error", "1 error occurred:\n\t* internal error\n\n"])
def test_internal_error_hints_at_audit_log(message: str) -> None:
    assert "often its audit log can't be written" in str(
        translate_vault_error(VaultResponseError(500, [message], {}), PERMISSION)
    )


def test_a_missing_engine_names_the_setting() -> None:
    assert "storage.vault.secret_engine ('secret')" in str(
        translate_vault_error(VaultResponseError(404, ["no handler"], {}), PERMISSION)
    )


def test_retry_after_is_passed_on() -> None:
    assert translate_vault_error(VaultResponseError(429, ["quota"], {}, retry_after=12), PERMISSION).retry_after == 12.0


@pytest.mark.parametrize(
    ("status", "message", "setting"),
    [
        (400, "refused JSON input due to high complexity: exceeded maximum number of strings", "json_strings"),
        (400, "refused JSON input due to high complexity: exceeded maximum estimated memory limits", "json_memory"),
        (413, "failed to decode JSON input: http: request body too large", "max_request_size"),
        (500, "JSON input exceeds allowed nesting depth", "max_json_depth"),
        (500, "JSON string value exceeds allowed length", "max_json_string_value_length"),
        (500, "JSON object exceeds allowed entry count", "max_json_object_entry_count"),
        (500, "JSON array exceeds allowed element count", "max_json_array_element_count"),
        (500, "put failed due to value being too large; got 1742831 bytes, max: 1048576 bytes", "max_entry_size"),
        (413, "the response is not JSON; is this Vault?", "proxy"),
    ],
)
def test_oversized_record_error_is_permanent_and_names_the_limit(status: int, message: str, setting: str) -> None:
    refusal = VaultResponseError(status, [message], {})
    assert not is_transient_error(refusal)
    assert setting in str(build_record_too_large_error(refusal, PERMISSION))
    assert "unavailable" not in str(build_record_too_large_error(refusal, PERMISSION))


def test_denied_request_names_the_prefix_that_the_shipped_policy_expects() -> None:
    response = VaultResponseError(403, ["permission denied"], {})
    error = translate_vault_error(response, RequiredPermission("list", "secret/metadata/token"))
    assert "the file grants 'tokens', but token_prefix defaults to 'token'" in str(error)
