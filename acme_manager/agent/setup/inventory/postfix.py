"""Reads the settings of Postfix's main.cf whose files Postfix opens.

Postfix never opens the file of an overridden setting. That is no rule for other services: Dovecot, for example, opens
every file while it parses its configuration, and does not start without one of them.
"""

from __future__ import annotations

import re
from pathlib import Path

from acme_manager.agent.setup.web_servers.host_files import read_settings_text

POSTFIX_MAIN_FILE = "etc/postfix/main.cf"
_CONTINUATION = re.compile(r"\n\s*[ \t](?=\S)")
_SEPARATE_FILE_SETTING = re.compile(r"(smtpd?)_tls_(?:ec|d)?(?:cert|key)_file")


def read_effective_postfix_values(main_cf: Path) -> str:
    """Return the values in main.cf, one on each line, without those that no service of Postfix uses."""
    settings = {}
    for line in _CONTINUATION.sub(" ", read_settings_text(main_cf)).splitlines():
        name, _, value = line.partition("=")
        settings[name.strip()] = value.strip()
    services = read_settings_text(main_cf.with_name("master.cf"))
    all_values = "\n".join([*settings.values(), services])

    def is_overridden(name: str) -> bool:
        match = _SEPARATE_FILE_SETTING.fullmatch(name)
        if not match:
            return False
        chain_setting = f"{match[1]}_tls_chain_files"
        is_expanded_elsewhere = re.search(rf"\$[({{]?{name}", all_values)
        is_cleared_for_a_service = re.search(rf"{chain_setting}(?:=(?!\S)|\s*=\s*}})", services)
        return bool(settings.get(chain_setting)) and not (is_expanded_elsewhere or is_cleared_for_a_service)

    return "\n".join(value for name, value in settings.items() if not is_overridden(name))
