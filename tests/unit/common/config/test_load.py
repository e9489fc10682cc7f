from __future__ import annotations

import copy
import hashlib
from datetime import date
from pathlib import Path
from typing import Any

import attrs
import pytest
import yaml

from acme_manager.common.config.flags import Flags
from acme_manager.common.config.load import ConfigSources, load_config
from acme_manager.common.config.model import CommonConfig, Config, IssuerConfig, Plugin, VaultConfig
from acme_manager.common.errors import ConfigInvalid
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS, RenewalExemption, TokenBucketLimit
from tests.data.go_guide import GUIDE_CONFIG

MINIMAL: dict[str, Any] = {
    "common": {"rootpath_account": "/accounts"},
    "issuer": {"le": {"ca_dir_url": "https://ca.example/dir"}},
    "storage": {
        "vault": {
            "url": "https://vault.example",
            "role_id": "r",
            "secret_id": "s",
            "secret_engine": "secret",
            "certificate_prefix": "certificates",
        }
    },
}


class File:
    """A configuration file that a test changes before it is read."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "config.yml"
        self.content = copy.deepcopy(MINIMAL)

    @property
    def common(self) -> Any:
        return self.content["common"]

    @property
    def issuer(self) -> Any:
        return self.content["issuer"]["le"]

    @property
    def vault(self) -> Any:
        return self.content["storage"]["vault"]

    def load(self, text: str | None = None, environ: dict[str, str] | None = None, **how: bool) -> Config:
        self.path.write_text(yaml.safe_dump(self.content, sort_keys=False) if text is None else text)
        return load_config(self.path, environ or {}, **how)

    def validation_errors(
        self, text: str | None = None, environ: dict[str, str] | None = None, **how: bool
    ) -> dict[str, str]:
        with pytest.raises(ConfigInvalid) as caught:
            self.load(text, environ, **{"strict": True, **how})
        return {error.where: error.message for error in caught.value.validation_errors}


@pytest.fixture
def file(tmp_path: Path) -> File:
    return File(tmp_path)


@pytest.fixture
def plugin(tmp_path: Path) -> Path:
    path = tmp_path / "plugin"
    path.write_bytes(b"#!/bin/sh\n")
    path.chmod(0o755)
    return path


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


# --- valid configurations ---------------------------------------------------------------------------------------


def test_the_guide_s_example_loads_as_it_stands(file: File, plugin: Path) -> None:
    config = file.load(GUIDE_CONFIG % {"path": plugin, "checksum": sha256(plugin)})
    assert list(config.issuers) == ["letsencrypt", "letsencrypt-staging", "sectigo"]
    assert config.issuers["letsencrypt"].certificate_timeout == 300
    assert config.issuers["letsencrypt"].overall_request_limit == 20
    assert config.issuers["sectigo"].eab
    assert config.common.http_client_retry_status_code == (429, 500, 502, 503, 504)
    assert config.common.plugins == (
        Plugin(
            name="acme-manager-custom-plugin",
            path=plugin,
            checksum=sha256(plugin),
            timeout=30,
            env={"MY_VAR_KEY": "your-var-key"},
        ),
    )
    assert config.vault.token_prefix == "tokens"


def test_omitted_settings_have_the_model_defaults(file: File) -> None:
    config = file.load()
    assert config.common == CommonConfig(rootpath_account=Path("/accounts"))
    assert config.issuers == {"le": IssuerConfig(name="le", ca_dir_url="https://ca.example/dir")}
    assert config.vault == VaultConfig(
        url="https://vault.example",
        role_id="r",
        secret_id="s",
        secret_engine="secret",
        certificate_prefix="certificates",
    )


def test_zero_and_null_mean_the_default(file: File) -> None:
    file.common.update(http_client_retry_max=0, cert_timeout=0, cert_days_renewal="", plugins=None, api_key_hash="")
    file.issuer.update(certificate_timeout=0, overall_request_limit=0, kid="", hmac=None)
    file.vault.update(retry_max=0, retry_wait_min=0, token_prefix="", mount_path=None)
    config = file.load()
    assert config.common == CommonConfig(rootpath_account=Path("/accounts"))
    assert config.issuers["le"] == IssuerConfig(name="le", ca_dir_url="https://ca.example/dir")
    assert (config.vault.retry_max, config.vault.token_prefix, config.vault.mount_path) == (3, "token", "approle")


def test_false_differs_from_null(file: File) -> None:
    file.common["server_managed_keys"] = False
    assert file.load().common.server_managed_keys is False


@pytest.mark.parametrize("word", ["yes", "on", "true", "True"])
def test_the_booleans_of_yaml_1_1_are_booleans(file: File, word: str) -> None:
    text = yaml.safe_dump(MINIMAL).replace("ca_dir_url:", f"unregister: {word}\n    ca_dir_url:")
    assert file.load(text).issuers["le"].unregister is True


@pytest.mark.parametrize(("written", "read"), [("20", 20), ("020", 20), ("20.0", 20), (20.0, 20), ("0", 3)])
def test_a_number_in_quotes_is_that_number(file: File, written: object, read: int) -> None:
    file.vault.update(retry_max=written, retry_wait_max=written)
    file.common["http_client_retry_status_code"] = ["429"]
    config = file.load()
    assert (config.vault.retry_max, config.vault.retry_wait_max) == (read, 20 if read == 20 else 10)
    assert config.common.http_client_retry_status_code == (429,)


@pytest.mark.parametrize(("written", "read"), [("false", False), ("No", False), ("0", False), (0, False), ("1", True)])
def test_quoted_or_numeric_booleans_are_accepted(file: File, written: object, *, read: bool) -> None:
    file.common["server_managed_keys"] = written
    assert file.load().common.server_managed_keys is read


def test_values_in_quotes_are_checked_against_others_like_any(file: File) -> None:
    file.issuer["eab"] = "true"
    file.common.update(http_client_retry_wait_min="9", http_client_retry_wait_max="8")
    assert {"issuer.le.kid", "issuer.le.hmac", "common.http_client_retry_wait_min"} == set(file.validation_errors())


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "path", ["", "/", "/v1", "/v1/secret/data/x", "/ui", "/ui/", "/ui/vault/secrets?namespace=a#top"]
)
@pytest.mark.parametrize("prefix", ["", "/behind/a-proxy"])
def test_pasted_vault_urls_are_normalized(file: File, prefix: str, path: str) -> None:
    file.vault["url"] = f"https://vault.example:8200{prefix}{path}"
    assert file.load().vault.url == f"https://vault.example:8200{prefix}"


def test_a_contact_is_an_address_however_it_is_written(file: File) -> None:
    file.issuer["contact"] = "MAILTO:a@example.com, Mailto: b@example.com;c@example.com"
    assert file.load().issuers["le"].contacts == ("a@example.com", "b@example.com", "c@example.com")


def test_the_times_of_renewals_are_lists_of_spans_in_a_time_zone(file: File) -> None:
    file.common.update(renewal_windows=["tue 06:00-10:00"], renewal_freezes=["dec"], renewal_timezone="Europe/Berlin")
    common = file.load().common
    assert (common.renewal_windows, common.renewal_freezes) == (("tue 06:00-10:00",), ("dec",))
    assert common.renewal_timezone == "Europe/Berlin"


@pytest.mark.parametrize(("value", "read"), [("20-30", "20-30"), (30, "30"), ("7", "7")])
def test_renewal_days_may_be_a_number(file: File, value: object, read: str) -> None:
    file.common["cert_days_renewal"] = value
    assert file.load().common.cert_days_renewal == read


def test_a_checksum_may_have_a_prefix_and_capitals(file: File, plugin: Path) -> None:
    file.common["plugins"] = [{"name": "p", "path": str(plugin), "checksum": "sha256:" + sha256(plugin).upper()}]
    (read,) = file.load().common.plugins
    assert read.checksum == sha256(plugin)


def test_a_plugin_without_checksum_loads_only_where_that_is_allowed(file: File, plugin: Path) -> None:
    file.common["plugins"] = [{"name": "p", "path": str(plugin)}]
    assert "--allow-unverified-plugins" in file.validation_errors()["common.plugins[0].checksum"]
    assert file.load(allow_unverified_plugins=True).common.plugins[0].timeout == 30


@pytest.mark.parametrize("url", ["http://127.0.0.1:14000/dir", "http://localhost/dir", "http://[::1]:1/", "https://ca"])
def test_plain_http_is_for_a_ca_on_this_machine(file: File, url: str) -> None:
    file.issuer["ca_dir_url"] = url
    assert file.load().issuers["le"].ca_dir_url == url


def test_external_account_binding_takes_the_ca_s_key_in_either_base64(file: File) -> None:
    file.issuer.update(eab=True, kid="k", hmac="ab+/cd==")
    assert file.load().issuers["le"].hmac == "ab-_cd"


def test_second_load_is_independent_of_the_first(file: File) -> None:
    first = file.load()
    file.content["issuer"]["other"] = {"ca_dir_url": "https://other.example"}
    assert set(file.load().issuers) == {"le", "other"}
    assert set(first.issuers) == {"le"}


def test_no_secret_is_in_a_repr(file: File) -> None:
    file.vault.update(role_id="planted-1", secret_id="planted-2")
    file.common["api_key_hash"] = "ab" * 32
    file.issuer.update(eab=True, kid="k", hmac="planted-33")
    text = repr(file.load(environ={"KEY": "planted-4"}))
    assert "planted" not in text
    assert "abab" not in text


# --- invalid configurations -------------------------------------------------------------------------------------


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("section", "key", "value", "remedy"),
    [
        ("common", "cert_timout", 3, "did you mean 'cert_timeout'?"),
        ("common", "entirely_else", 3, "valid keys: api_key_hash, "),
        ("common", "api_key_hash", "abc", "64 hex digits"),
        ("common", "api_keys", "abc", "must be a list"),
        ("common", "cert_days_renewal", "30-20", "'min-days' could not be higher"),
        ("common", "cert_days_renewal", "a-b", "as in '30' or '20-30'"),
        ("common", "cert_days_renewal", "1-2-3", "'days'"),
        ("common", "cert_timeout", -1, "between 1 and 86400 seconds"),
        ("common", "cert_timeout", float("nan"), "between 1 and 86400 seconds"),
        ("common", "cert_timeout", "240s", "a number of seconds without a unit, not text"),
        ("common", "renewal_windows", "tue", "must be a list, not text"),
        ("common", "renewal_windows", ["mon", "9:00-17:00"], "entry 2 has invalid days or hours: use days, hours"),
        ("common", "renewal_windows", ["mon 10:00-25:00"], "must be 00:00 to 23:59, and the end"),
        ("common", "renewal_freezes", ["2026-12-20..2026-12-01"], "correct the year, or the order"),
        ("common", "renewal_freezes", [12], "entry 1 has invalid days"),
        ("common", "renewal_freezes", [date(2026, 12, 24)], "put it in quotes"),
        ("common", "renewal_timezone", "Mars/Olympus", "such as UTC, Europe/Berlin"),
        ("common", "renewal_timezone", 2, "such as UTC, Europe/Berlin"),
        ("common", "rootpath_account", 5, "put it in quotes"),
        ("common", "http_client_retry_max", 1.5, "a whole number"),
        ("common", "http_client_retry_max", True, "a whole number, not true or false"),
        ("common", "http_client_retry_max", -1, "between 1 and 1000"),
        ("common", "http_client_retry_wait_min", 20, "not be above 'http_client_retry_wait_max', which is 10"),
        ("common", "http_client_retry_status_code", 429, "must be a list, not a number"),
        ("common", "http_client_debug", "no thanks", "true or false, not text"),
        ("common", "rate_limit_window", "1day", "such as 30d"),
        ("common", "rate_limit_window", 5, "has no unit: use 5s"),
        ("common", "rate_limit_window", "-1h", "a positive duration"),
        ("common", "rate_limit_max_requests", -1, "between 1 and"),
        ("common", "plugins", {"name": "p"}, "must be a list, not a mapping"),
        ("issuer.le", "name", "x", "unknown key; "),
        (
            "issuer.le",
            "ca_dir_url",
            "http://ca.example/dir",
            "https URL; plain http is only allowed for loopback addresses",
        ),
        ("issuer.le", "ca_dir_url", "https://", "https URL"),
        ("issuer.le", "ca_dir_url", "https://user:hidden@ca", "without spaces, user or password"),
        ("issuer.le", "ca_dir_url", "https://ca:99999/", "must be a URL like"),
        ("issuer.le", "ca_dir_url", "", "is missing: the URL of the CA's ACME directory"),
        ("issuer.le", "eab", "perhaps", "true or false, not text"),
        ("issuer.le", "kid", 12345, "must be text, but YAML reads it as a number: put it in quotes"),
        ("issuer.le", "contact", ["a@b.c"], "must be text, not a list"),
        ("issuer.le", "hmac", "hidden!", "base64url"),
        ("issuer.le", "certificate_timeout", 10**6, "between 1 and 86400 seconds"),
        ("issuer.le", "max_orders", 5000, "between 1 and 1000"),
        ("issuer.le", "ca_bundle", "/nonexistent", "can't be read: No such file or directory"),
        ("issuer.le", "limits", "zerossl", "must be one of letsencrypt, letsencrypt-staging, none"),
        ("issuer.le", "limits", 300, "must be a preset (letsencrypt, letsencrypt-staging, none) or a mapping"),
        ("storage.vault", "url", "vault.example:8200", "begins with https:// or http://"),
        ("storage.vault", "role_id", "", "is missing"),
        ("storage.vault", "secret_id", 12345, "put it in quotes"),
        ("storage.vault", "secret_engine", "/", "a path in Vault"),
        ("storage.vault", "certificate_prefix", "a/../b", "a path in Vault"),
        ("storage.vault", "namespace", "x", "unknown key; "),
        ("storage.vault", "retry_wait_max", 0.5, "not be below 'retry_wait_min', which is 1"),
    ],
)
def test_invalid_value_error_says_what_is_expected(
    file: File, section: str, key: str, value: object, remedy: str
) -> None:
    place = {"common": file.common, "issuer.le": file.issuer, "storage.vault": file.vault}[section]
    place[key] = value
    errors = file.validation_errors()
    assert remedy in errors[f"{section}.{key}"]
    assert "hidden" not in str(errors)
    assert len(errors) == 1


def test_each_api_key_has_a_purpose_and_a_hash_of_its_own(file: File) -> None:
    hashed = "ab" * 32
    file.common["api_keys"] = [{"hash": hashed, "purpose": "Anna, laptop"}]
    assert [(key.hash, key.purpose) for key in file.load().common.administrators] == [(hashed, "Anna, laptop")]
    file.common["api_keys"] += [{"hash": "abc", "purpose": "Bob"}, {"hash": hashed.upper()}]
    errors = file.validation_errors()
    assert "64 hex digits" in errors["common.api_keys[1].hash"]
    assert "the holder or purpose of the API key" in errors["common.api_keys[2].purpose"]
    assert "is the same as in entry 1" in errors["common.api_keys[2].hash"]


@pytest.mark.parametrize(
    ("key", "value", "remedy"),
    [
        (
            "preset",
            None,
            (
                "is missing: the preset whose rate limits you want to adjust, "
                "one of letsencrypt, letsencrypt-staging, none"
            ),
        ),
        ("preset", "le", "must be one of letsencrypt"),
        ("new_orders", 300, "COUNT/PERIOD, like 300/3h or 50/7d, or none"),
        ("new_orders", "0/3h", "COUNT/PERIOD"),
        ("new_orders", "300/0", "COUNT/PERIOD"),
        ("new_orders", "300/-3h", "COUNT/PERIOD"),
        ("new_orders", "300/1ns", "COUNT/PERIOD"),
        ("new_orders", "300/3 hours", "COUNT/PERIOD"),
        ("new_order", "300/3h", "did you mean 'new_orders'?"),
        ("renewals_exempt", True, "must be one of none, ari, all"),
        ("renewals_exempt", "some", "must be one of none, ari, all"),
    ],
)
def test_invalid_limit_error_says_what_is_expected(file: File, key: str, value: object, remedy: str) -> None:
    file.issuer["limits"] = {"preset": "none", key: value}
    errors = file.validation_errors()
    assert remedy in errors[f"issuer.le.limits.{key}"]
    assert len(errors) == 1


@pytest.mark.parametrize(
    ("url", "preset"),
    [
        ("https://acme-v02.api.letsencrypt.org/directory", "letsencrypt"),
        ("https://ACME-staging-v02.api.letsencrypt.org/directory", "letsencrypt-staging"),
        ("https://letsencrypt.org.example/directory", "none"),
    ],
)
def test_unconfigured_limits_default_to_the_ca_preset(file: File, url: str, preset: str) -> None:
    file.issuer["ca_dir_url"] = url
    assert file.load().issuers["le"].limits == RATE_LIMIT_PRESETS[preset]


def test_limits_are_a_preset_with_optional_overrides(file: File) -> None:
    file.issuer["limits"] = "letsencrypt"
    assert file.load().issuers["le"].limits == RATE_LIMIT_PRESETS["letsencrypt"]
    own = {"preset": "letsencrypt", "new_orders": "900/1.5h", "certificates_per_set": "none", "renewals_exempt": "ari"}
    file.issuer["limits"] = {**own, "certificates_per_domain": None}
    assert file.load().issuers["le"].limits == attrs.evolve(
        RATE_LIMIT_PRESETS["letsencrypt"],
        new_orders=TokenBucketLimit(900, 5400.0),
        certificates_per_set=None,
        renewals_exempt=RenewalExemption.ARI,
    )


def test_all_errors_are_reported_together_with_line_numbers(file: File) -> None:
    errors = file.validation_errors(
        "comon: {}\n"
        "common:\n"
        "  cert_timeout: fast\n"
        "  plugins:\n"
        "    - name: p\n"
        "      path: relative\n"
        "      checksum: 12\n"
        "      env: {PORT: 53}\n"
        "    - name: p\n"
        "      path: /nonexistent\n"
        "      checksum: none\n"
        "  http_client_retry_status_code: [429, x, 200]\n"
        "issuer:\n"
        "  le: {dns_challenge: a, http_challenge: b, eab: true}\n"
        "  12: {}\n"
        "  a/b: {ca_dir_url: https://ca}\n"
        "storage: {vault: {url: https://v, nested: {}}, memory: {}}\n",
        {"ACME_MANAGER_DNS_TIMEOUT": "10s"},
        strict=True,
    )
    assert {where: message.rpartition("(line ")[2].rstrip(")") for where, message in errors.items()} == {
        "comon": "1",
        "common.cert_timeout": "3",
        "common.plugins[0].path": "6",
        "common.plugins[0].checksum": "7",
        "common.plugins[0].env.PORT": "8",
        "common.plugins[1].name": "9",
        "common.plugins[1].path": "10",
        "common.plugins[1].checksum": "11",
        "common.http_client_retry_status_code[1]": "12",
        "common.http_client_retry_status_code[2]": "12",
        "issuer.le": "14",
        "issuer.le.ca_dir_url": "14",
        "issuer.le.kid": "14",
        "issuer.le.hmac": "14",
        "issuer.12": "15",
        "issuer.a/b": "16",
        "storage.memory": "17",
        "storage.vault.nested": "17",
        "storage.vault.role_id": "17",
        "storage.vault.secret_id": "17",
        "storage.vault.secret_engine": "17",
        "storage.vault.certificate_prefix": "17",
        "ACME_MANAGER_DNS_TIMEOUT": errors["ACME_MANAGER_DNS_TIMEOUT"],
    }


def test_two_challenge_types_are_rejected_with_the_message_of_the_go_implementation(file: File) -> None:
    file.issuer.update(dns_challenge="rfc2136", http_challenge="kvring")
    assert file.validation_errors()["issuer.le"].startswith(
        "invalid config in 'le' issuer, 'dns_challenge' and 'http_challenge' are mutually exclusive: remove one of them"
    )


def test_challenge_store_without_settings_is_rejected(file: File) -> None:
    file.issuer.pop("dns_challenge", None)
    file.issuer.update(http_challenge="s3")
    message = file.validation_errors()["issuer.le.http_challenge_config"]
    assert message.startswith("is missing: http_challenge 's3' requires 'bucket' in this setting")


def test_a_server_starts_although_files_with_cas_are_gone(file: File) -> None:
    file.issuer["ca_bundle"] = "/gone.pem"
    warnings = file.load(environ={"LEGO_CA_CERTIFICATES": "/gone.pem"}).warnings
    assert {warning.where for warning in warnings if "can't be read: No such file" in warning.message} == {
        "issuer.le.ca_bundle",
        "LEGO_CA_CERTIFICATES",
    }


@pytest.mark.parametrize("text", ["", "# nothing\n", "{}", "common:\nissuer:\nstorage:\n"])
def test_an_empty_file_lacks_storage(file: File, text: str) -> None:
    errors = file.validation_errors(text)
    assert "issuer" not in errors
    assert "storage" in errors


def test_an_installation_that_is_restricted_to_the_file_needs_an_issuer(file: File) -> None:
    errors = file.validation_errors("common: {issuers_from_file_only: true}")
    assert errors["issuer"].startswith("is empty: configure at least one CA")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("a: b: c\n", "is not valid YAML: mapping values are not allowed here (line 1, column 5)"),
        ("a: *hidden\n", "a value that begins with *, &, !, % or @ must be in quotes"),
        ("a: !hidden x\n", "(line 1, column 4); a value that begins with"),
        ("a: @hidden\n", "(line 1, column 4); a value that begins with"),
        ("a: [{b: 'hidden' 'hidden'}]\n", "expected ',' or '}', but got '<scalar>'"),
        ("a: \x07\n", "non-printable characters"),
        ("a: 2024-99-99\n", "correct the value, or put it in quotes if it is text (line 1, column 4)"),
        ("a: {{ hidden }}\n", "replace any placeholder {{…}} with the actual value"),
        ("a: [" + "[" * 1000, "is nested too deeply"),
        ("---\na: 1\n---\nb: 2\n", "expected a single document"),
        ("- a\n", "must be a mapping (lines of 'key: value'), not a list"),
    ],
)
def test_non_config_file_is_rejected_without_showing_its_content(file: File, text: str, remedy: str) -> None:
    errors = file.validation_errors(text)
    assert remedy in errors[str(file.path)]
    assert "hidden" not in str(errors)


def test_a_key_given_twice_is_refused_with_both_lines(file: File) -> None:
    text = yaml.safe_dump(MINIMAL, sort_keys=False) + "common:\n  cert_timeout: fast\n"
    errors = file.validation_errors(text)
    assert errors["common"] == "is set twice: first on line 1, again on line 13. Remove one of the two"
    assert "common.cert_timeout" in errors  # of the one that YAML has kept


def test_a_merge_key_is_no_key_given_twice(file: File) -> None:
    text = yaml.safe_dump(MINIMAL) + "  \n"
    text = text.replace("issuer:\n  le:\n", "issuer:\n  le: &le\n").replace(
        "storage:", "  b:\n    <<: *le\n    max_orders: 2\nstorage:"
    )
    assert file.load(text).issuers["b"].max_orders == 2


def test_exponential_yaml_aliases_are_cheap(file: File) -> None:
    levels = "".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 30))
    assert "a29" in file.validation_errors(f"a0: &a0 [x]\n{levels}loop: &loop [*loop]\n")


def test_a_missing_file_is_named_with_the_flag_that_names_it(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigInvalid, match=r"nope\.yml: can't be read: No such file or directory; set the path with --config-path"
    ):
        load_config(tmp_path / "nope.yml", {})


def test_a_file_in_another_encoding_is_refused_with_the_line(tmp_path: Path) -> None:
    path = tmp_path / "config.yml"
    path.write_bytes(b"common:\n  a: \xe9\n")
    with pytest.raises(ConfigInvalid, match=r"is not valid UTF-8 \(line 2\)"):
        load_config(path, {})


def test_a_fallback_has_to_be_another_issuer_of_the_file(file: File) -> None:
    file.content["issuer"]["other"] = {"ca_dir_url": "https://other.example/dir"}
    file.content["issuer"]["le"]["fallback"] = ["other"]
    assert file.load().issuers["le"].fallback == ("other",)
    file.content["issuer"]["le"]["fallback"] = ["othre"]
    assert file.validation_errors()["issuer.le.fallback[0]"].count("; did you mean 'other'?")
    file.content["issuer"]["le"]["fallback"] = ["other", "le", "nobody"]
    errors = file.validation_errors()
    assert sorted(errors) == ["issuer.le.fallback[1]", "issuer.le.fallback[2]"]
    assert errors["issuer.le.fallback[1]"].startswith("must be a different issuer")
    assert errors["issuer.le.fallback[2]"].startswith("'nobody' is not an issuer in this file; choose one of: other")
    del file.content["issuer"]["other"]
    assert "choose" not in file.validation_errors()["issuer.le.fallback[2]"]


def test_restricted_issuer_is_a_fallback_only_for_restricted_issuers(file):
    file.content["issuer"]["private"] = {"type": "vault-pki", "role": "servers", "restricted": True}
    file.content["issuer"]["le"]["fallback"] = ["private"]
    assert "set 'restricted: true' for 'le' too" in file.validation_errors()["issuer.le.fallback[0]"]
    file.content["issuer"]["le"]["restricted"] = True
    assert file.load().issuers["le"].fallback == ("private",)


@pytest.mark.parametrize(("setting", "is_restricted"), [({}, True), ({"restricted": False}, False)])
def test_private_issuer_is_restricted_by_default_and_then_no_fallback_of_an_open_issuer(file, setting, is_restricted):
    file.content["issuer"]["private"] = {"type": "vault-pki", "role": "servers", **setting}
    file.content["issuer"]["le"]["fallback"] = ["private"]
    issuers = file.load().issuers
    assert issuers["private"].restricted is is_restricted
    assert not issuers["le"].restricted
    assert issuers["le"].fallback == (() if is_restricted else ("private",))
    assert issuers["le"].blocked_fallbacks == (("private",) if is_restricted else ())


def test_private_issuer_keeps_a_private_fallback(file):
    file.content["issuer"]["second"] = {"type": "vault-pki", "role": "servers", "restricted": True}
    file.content["issuer"]["first"] = {"type": "vault-pki", "role": "servers", "fallback": ["second"]}
    assert file.load().issuers["first"].fallback == ("second",)


def test_invalid_issuer_still_counts_as_defined(file: File) -> None:
    file.content["issuer"]["other"] = {}
    file.content["tls"] = {"issuer": "other"}
    assert list(file.validation_errors()) == ["issuer.other.ca_dir_url"]


CONFIG = """
common: {rootpath_account: /var/lib/acme-manager}
issuer: {le: {ca_dir_url: "https://ca.example/dir"}}
storage: {vault: {url: "https://vault", role_id: r, secret_id: s, secret_engine: e, certificate_prefix: c}}
"""


@pytest.fixture
def sources(tmp_path: Path) -> ConfigSources:
    (tmp_path / "config.yml").write_text(CONFIG)
    flags = Flags(config_path=str(tmp_path / "config.yml"), env_config_path=str(tmp_path / ".env"))
    return ConfigSources.from_flags(flags, {"FROM_BOTH": "process"})


def test_env_file_is_reread_and_process_variables_win(sources: ConfigSources, tmp_path: Path) -> None:
    first = sources.load_config()
    assert first.environ == {"FROM_BOTH": "process"}
    (tmp_path / ".env").write_text("FROM_FILE=1\nFROM_BOTH=file\n")
    second = sources.load_config()
    assert second.environ == {"FROM_FILE": "1", "FROM_BOTH": "process"}
    assert (second != first, second.digest) == (True, first.digest)
    (tmp_path / "config.yml").write_text(CONFIG + "# a comment\n")
    third = sources.load_config()
    assert (third, third.digest != first.digest) == (second, True)


def test_files_that_differ_in_the_secret_id_count_as_the_same(sources: ConfigSources, tmp_path: Path) -> None:
    digests = []
    for setting in ("secret_id: 0f1e-2d3c", "secret_id: 4b5a-6978", "retry_max: 5, secret_id: 4b5a-6978"):
        (tmp_path / "config.yml").write_text(CONFIG.replace("secret_id: s", setting))
        digests.append(sources.load_config().digest)
    assert digests[0] == digests[1] != digests[2]


def test_files_that_differ_in_their_own_folder_count_as_the_same(tmp_path: Path) -> None:
    digests = set()
    for folder in (tmp_path / "first", tmp_path / "joined"):
        folder.mkdir()
        (folder / "config.yml").write_text(f"{CONFIG}# {folder}/storage\n")
        digests.add(load_config(folder / "config.yml", {}).digest)
    assert len(digests) == 1


def test_unparsable_env_file_is_an_error_without_values(sources: ConfigSources, tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("GOOD=1\nSECRET='open\n")
    with pytest.raises(ConfigInvalid) as caught:
        sources.load_config()
    (error,) = caught.value.validation_errors
    assert error.where == str(tmp_path / ".env")
    assert error.message.startswith("line 2: the value of SECRET is missing its closing '")
    assert "open" not in str(caught.value)
    (tmp_path / ".env").unlink()
    (tmp_path / ".env").mkdir()
    with pytest.raises(ConfigInvalid, match="can't be read"):
        sources.load_config()
