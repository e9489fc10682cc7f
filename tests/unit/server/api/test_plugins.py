from __future__ import annotations

from pathlib import Path

from acme_manager.common.config.model import CommonConfig
from tests.fakes.plugins import plugin
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import NOW

PATH = "/api/v1/plugins"


async def test_admin_sees_plugin_runs_without_environment_values(tmp_path: Path) -> None:
    quiet = plugin(tmp_path, "true", "quiet", type="hook", checksum="", env={"TOKEN": "planted-1", "KEY": "planted-2"})
    refusing = plugin(tmp_path, "echo planted-output; exit 3", "refusing", type="hook")
    async with open_api(common=CommonConfig(plugins=(quiet, refusing))) as api:
        response = await api.client.post(
            "/api/v1/certificate", headers=api.token(), json={"domain": "example.com", "issuer": "test"}
        )
        assert response.status_code == 500
        problem = await response.get_json()
        assert problem["type"] == "/problems/order-refused"
        assert "hook 'refusing' rejected the order with exit code 3" in problem["detail"]
        assert "planted" not in str(problem)

        response = await api.client.get(PATH, headers=ADMIN)
        assert response.status_code == 200
        assert "planted" not in await response.get_data(as_text=True)
        first, second = await response.get_json()
        assert first.pop("last_run")["outcome"] == "0"
        assert first == {
            "name": "quiet",
            "type": "hook",
            "path": str(quiet.path),
            "verified": False,
            "timeout": 30.0,
            "user": "",
            "variables": ["KEY", "TOKEN"],
            "summary": "",
        }
        assert second["verified"] is True
        run = second["last_run"]
        assert (run["action"], run["outcome"], run["at"][:10]) == ("hook", "3", NOW.date().isoformat())


async def test_unused_plugin_has_no_run(tmp_path: Path) -> None:
    async with open_api(common=CommonConfig(plugins=(plugin(tmp_path, "true"),))) as api:
        (plugin_status,) = await (await api.client.get(PATH, headers=ADMIN)).get_json()
        assert "last_run" not in plugin_status


async def test_plugin_list_requires_admin() -> None:
    async with open_api() as api:
        assert (await api.client.get(PATH, headers=api.token())).status_code == 401
