from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.common import build
from acme_manager.common.build import AgentPackageRepository
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.socket_server import open_server

DEB = "acme-manager-client_0.1.0+1335.g5ec7e1c8_amd64.deb"


@pytest.mark.exhaustive
async def test_only_package_folder_is_served_without_token(tmp_path: Path) -> None:
    content = bytes(range(256)) * 4096
    (tmp_path / "agent/repodata").mkdir(parents=True)
    (tmp_path / "agent" / DEB).write_bytes(content)
    (tmp_path / "agent/repodata/repomd.xml").write_text("<repomd/>")
    (tmp_path / "secret").write_text("s3cret")
    packages = AgentPackageRepository(str(tmp_path / "agent"))
    async with open_server(replaced={"agent_packages": packages}) as server, server.client() as client:
        whole = await client.get(f"/install/packages/{DEB}")
        assert (whole.status_code, whole.content) == (200, content)
        assert (await client.get("/install/packages/repodata/repomd.xml")).text == "<repomd/>"
        rest = await client.get(f"/install/packages/{DEB}", headers={"Range": f"bytes={len(content) - 3}-"})
        assert (rest.status_code, rest.content) == (206, content[-3:])
        same = await client.get(f"/install/packages/{DEB}", headers={"If-None-Match": whole.headers["ETag"]})
        assert (same.status_code, same.content) == (304, b"")
        head = await client.head(f"/install/packages/{DEB}")
        assert (head.status_code, head.headers["Content-Length"]) == (200, str(len(content)))
        for outside in ("../secret", "%2e%2e/secret", "..%2fsecret", f"%2f{tmp_path}/secret", "repodata", ""):
            stream = await server.connect()
            await stream.send_all(f"GET /install/packages/{outside} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            assert (await stream.receive_some()).startswith(b"HTTP/1.1 404 "), outside


async def test_a_server_without_packages_says_how_to_get_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "_AGENT_PACKAGE_FOLDERS", (tmp_path / "dist/agent", tmp_path / "share/agent"))
    async with open_api() as api:
        assert not api.services.agent_packages.find_newest_files()
        response = await api.client.get("/install/packages/Packages")
        assert response.status_code == 404
        assert "--server.agent-packages" in (await response.get_json())["detail"]
        (tmp_path / "dist/agent").mkdir(parents=True)
        (tmp_path / "dist/agent" / DEB).touch()
        assert api.services.agent_packages.find_newest_files() == {("deb", "amd64"): DEB}
